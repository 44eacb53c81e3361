"""Writes patches that are larger than one record; see :mod:`headwater.log.large_patches`."""

from __future__ import annotations

from headwater.concurrency.clock import suspended_clock
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import RetryableError, TooLarge, Unavailable
from headwater.log.large_patches import MAX_PATCH_BYTES, PART_BYTES, cut, encode_large
from headwater.producer.publish.markers import Sent, send_notes
from headwater.producer.sessions.context import Context
from headwater.state.change_summary import heaviest_change
from headwater.state.patch import decode_patch

LONGEST_S = 600.0
"""The longest time from the first part of a change to the record that names its parts. Retention
keeps parts for longer than this; parts that are named later may have been deleted.
"""
_TRIES = 3
_AT_ONCE = 8


def in_one_record(context: Context, agent_id: str, patch: bytes, block: bool) -> bytes:
    """``patch`` if one record can hold it; otherwise its parts are written, and the map that names
    them is returned.

    Without ``block``, a patch that needs parts raises BufferError. Raises :class:`TooLarge`, and
    :class:`Unavailable` if the parts cannot be written; the agent is then unchanged.
    """
    if len(patch) <= PART_BYTES:
        return patch
    if not block:
        raise BufferError
    if len(patch) > MAX_PATCH_BYTES:
        where = heaviest_change(decode_patch(patch))
        raise TooLarge(f"agent {agent_id!r}: a change", len(patch), MAX_PATCH_BYTES, where)
    longest_s = min(LONGEST_S, context.config.erase_step_ms / 2000)
    for _ in range(_TRIES):
        began_s = suspended_clock()
        named = encode_large(patch, _write(context, agent_id, cut(patch)))
        crash_point("session.parts_written")
        if suspended_clock() - began_s < longest_s:
            return named
    raise Unavailable(
        f"agent {agent_id!r}: a change of {len(patch):,} bytes could not be written in "
        f"{longest_s:g} s; nothing was changed: try again with a faster connection"
    )


def _write(context: Context, agent_id: str, pieces: list[bytes]) -> list[int]:
    """The offsets of the records that hold ``pieces``."""
    offsets = []
    for start in range(0, len(pieces), _AT_ONCE):
        flight = [Sent(agent_id, piece) for piece in pieces[start : start + _AT_ONCE]]
        send_notes(context, flight, context.config.send_timeout.total_seconds() + 5)
        for sent in flight:
            if isinstance(sent.error, RetryableError):
                raise Unavailable(
                    f"agent {agent_id!r}: a large change could not be written, and nothing was "
                    f"changed: {sent.error}; try again"
                ) from sent.error
            if sent.error is not None:
                raise sent.error
            offsets.append(sent.offset)
    return offsets
