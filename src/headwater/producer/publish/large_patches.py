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
deletes older parts sooner or later, so parts that took longer are written again.
"""
_TRIES = 3
_PARTS_AT_ONCE = 8


def in_one_record(context: Context, agent_id: str, patch: bytes, block: bool) -> bytes:
    """Return bytes that fit into one record, and stand for ``patch``.

    A small patch is returned as it is. A large one is written in parts, and a map that names the
    parts is returned. Without ``block``, a large patch raises BufferError instead.

    Raises :class:`TooLarge`, and :class:`Unavailable` if the parts cannot be written. The agent is
    then unchanged.
    """
    if len(patch) <= PART_BYTES:
        return patch
    if not block:
        raise BufferError
    if len(patch) > MAX_PATCH_BYTES:
        where = heaviest_change(decode_patch(patch))
        raise TooLarge(f"agent {agent_id!r}: a change", len(patch), MAX_PATCH_BYTES, where)
    # Retention keeps parts for one step of an erasure at most, which may be less than `LONGEST_S`.
    erase_step_s = context.config.erase_step_ms / 1000
    longest_s = min(LONGEST_S, erase_step_s / 2)
    for _ in range(_TRIES):
        began_s = suspended_clock()
        offsets = _write_parts(context, agent_id, cut(patch))
        map_of_parts = encode_large(patch, offsets)
        crash_point("session.parts_written")
        if suspended_clock() - began_s < longest_s:
            return map_of_parts
    raise Unavailable(
        f"agent {agent_id!r}: a change of {len(patch):,} bytes could not be written in "
        f"{longest_s:g} s; nothing was changed: try again with a faster connection"
    )


def _write_parts(context: Context, agent_id: str, pieces: list[bytes]) -> list[int]:
    """Write each piece as one record, and return their offsets."""
    offsets = []
    for start in range(0, len(pieces), _PARTS_AT_ONCE):
        batch = [Sent(agent_id, piece) for piece in pieces[start : start + _PARTS_AT_ONCE]]
        send_notes(context, batch, context.config.send_timeout.total_seconds() + 5)
        for sent in batch:
            if isinstance(sent.error, RetryableError):
                raise Unavailable(
                    f"agent {agent_id!r}: a large change could not be written, and nothing was "
                    f"changed: {sent.error}; try again"
                ) from sent.error
            if sent.error is not None:
                raise sent.error
            offsets.append(sent.offset)
    return offsets
