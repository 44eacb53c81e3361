"""What a read must include so that it contradicts nothing that was seen before it.

A causal past travels between processes in two forms: as a header of changes, and as a token.
"""

from __future__ import annotations

import binascii
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

import msgspec

from headwater.errors import ConfigError, UndecodableRecord, describe
from headwater.state.input_limits import check_length

PAST_HEADER = "past"
"""The name of the header, whose value is :meth:`CausalPast.encode`."""

_OPEN = -1
"""A key that is no partition. It marks an encoded past as open."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[int, int]).decode


@dataclass(frozen=True, slots=True)
class CausalPast:
    """The records that a process has seen, together with the records that they depend on.

    A state that was recovered from snapshots does not say which records it depends on. However, all
    of them were acknowledged before the recovery ended. So a past can also include "everything that
    was acknowledged before a moment", and is then called *open*.
    """

    offsets: Mapping[int, int] = field(default_factory=dict)
    """For each partition of events, the offset after the last included record."""
    until_s: float = -inf
    """Every record that was acknowledged before this moment is included. The time is on the clock
    of the process that holds this past.
    """
    complete: frozenset[int] = frozenset()
    """The partitions whose offset covers every record that was acknowledged before ``until_s``."""

    @property
    def is_open(self) -> bool:
        """Whether it includes records whose offsets are not known."""
        return self.until_s > -inf

    def is_known(self, partition: int) -> bool:
        """Whether the partition's offset covers all that a read of the partition must include."""
        return not self.is_open or partition in self.complete

    def merged(self, other: CausalPast) -> CausalPast:
        """The past that includes both this one and ``other``."""
        offsets = {**self.offsets}
        for partition, offset in other.offsets.items():
            if offset > offsets.get(partition, 0):
                offsets[partition] = offset
        candidates = self.complete | other.complete
        complete = frozenset(p for p in candidates if self.is_known(p) and other.is_known(p))
        return CausalPast(offsets, max(self.until_s, other.until_s), complete)

    def after_record(self, partition: int, next_offset: int) -> CausalPast:
        """This past plus one record, which depends on nothing else."""
        offset = max(next_offset, self.offsets.get(partition, 0))
        return CausalPast({**self.offsets, partition: offset}, self.until_s, self.complete)

    def after_barrier(self, partition: int, next_offset: int, sent_s: float) -> CausalPast:
        """This past with a partition completed by a barrier that was sent at ``sent_s``. Every
        record that was acknowledged before that moment is below ``next_offset``.
        """
        if sent_s < self.until_s:  # records of this past may follow the barrier
            return self
        offsets = {**self.offsets, partition: max(next_offset, self.offsets.get(partition, 0))}
        return CausalPast(offsets, self.until_s, self.complete | {partition})

    def within(self, ends: Mapping[int, int], now_s: float) -> CausalPast:
        """This past without the offsets beyond ``ends``, which may come from another log. In their
        place, it includes every record that was acknowledged before ``now_s``.
        """
        if all(offset <= ends.get(p, 0) for p, offset in self.offsets.items()):
            return self
        offsets = {}
        for partition, end in ends.items():
            offset = self.offsets.get(partition, 0)
            if offset <= end:
                offsets[partition] = offset
        complete = frozenset(filter(self.is_known, offsets))
        return CausalPast(offsets, now_s, complete)

    def since(self, carried: CausalPast, partition: int) -> CausalPast | None:
        """The part of this past that a record of ``partition`` must carry, if an earlier record
        there has carried ``carried``. None if the record need not carry anything.

        The record's own partition is left out, since its dependencies there precede it anyway.
        """
        must_be_open = self.until_s > carried.until_s or not carried.complete <= self.complete
        if must_be_open:
            complete_offsets = {
                p: offset
                for p, offset in self.offsets.items()
                if p != partition and p in self.complete
            }
            return CausalPast(complete_offsets, self.until_s, frozenset(complete_offsets))
        higher_offsets = {
            p: offset
            for p, offset in self.offsets.items()
            if p != partition and offset > carried.offsets.get(p, 0)
        }
        return CausalPast(higher_offsets) if higher_offsets else None

    def encode(self) -> bytes:
        """Encode it for another process. ``until_s`` is left out, since the clocks differ."""
        if not self.is_open:
            return _encode(self.offsets)
        # The receiver includes everything that was acknowledged before it received these bytes.
        # That covers the partitions that are not complete here.
        complete_offsets = {p: self.offsets.get(p, 0) for p in sorted(self.complete)}
        return _encode({_OPEN: 0, **complete_offsets})

    @property
    def token(self) -> str:
        """The encoded past as URL-safe text."""
        return urlsafe_b64encode(self.encode()).decode().rstrip("=")


def decode_past(data: bytes, now_s: float, own: Mapping[int, int] | None = None) -> CausalPast:
    """Decode the past in a header that is received at ``now_s``.

    ``own`` maps the partition of the header's record to the offset after that record. Raises
    :class:`UndecodableRecord`.
    """
    try:
        offsets = _decode(data) | dict(own or {})
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable causal past: {error}") from error
    is_open = offsets.pop(_OPEN, None) is not None
    if not is_open:
        return CausalPast(offsets)
    return CausalPast(offsets, now_s, frozenset(offsets))


def parse_token(token: str, now_s: float) -> CausalPast:
    """Decode the past in a token that is received at ``now_s``. Raises :class:`ConfigError`."""
    try:
        # `CausalPast.token` leaves out the padding, which the decoder requires.
        padded = check_length(token, "after") + "=" * (-len(token) % 4)
        return decode_past(urlsafe_b64decode(padded), now_s)
    except (UndecodableRecord, binascii.Error, TypeError, ValueError) as error:
        problem = f"{describe(token)} is not a token of a read or a connection: {error}"
        raise ConfigError(problem) from error
