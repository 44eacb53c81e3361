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

PAST_HEADER = "past"
"""The name of the header, whose value is :meth:`CausalPast.encode`."""

_OPEN = -1
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[int, int]).decode


@dataclass(frozen=True, slots=True)
class CausalPast:
    """``offsets`` has, for each partition of events, the offset after the records that were seen,
    or that these depend on.

    A state that was recovered from snapshots does not say what it depends on, but all of that was
    acknowledged before the recovery ended. ``until_s`` is the last such moment, on the clock of the
    process that holds this past; ``complete`` are the partitions whose offset includes everything
    acknowledged before it.
    """

    offsets: Mapping[int, int] = field(default_factory=dict)
    until_s: float = -inf
    complete: frozenset[int] = frozenset()

    @property
    def is_open(self) -> bool:
        """Whether it includes records whose offsets are not known."""
        return self.until_s > -inf

    def is_known(self, partition: int) -> bool:
        """Whether the partition's offset says all that a read of this partition must include."""
        return not self.is_open or partition in self.complete

    def merged(self, other: CausalPast) -> CausalPast:
        """The past of who has seen both."""
        offsets = {**self.offsets}
        for partition, offset in other.offsets.items():
            if offset > offsets.get(partition, 0):
                offsets[partition] = offset
        both = self.complete | other.complete
        complete = frozenset(p for p in both if self.is_known(p) and other.is_known(p))
        return CausalPast(offsets, max(self.until_s, other.until_s), complete)

    def after_record(self, partition: int, next_offset: int) -> CausalPast:
        """The same, with a record that depends on nothing else."""
        offset = max(next_offset, self.offsets.get(partition, 0))
        return CausalPast({**self.offsets, partition: offset}, self.until_s, self.complete)

    def after_barrier(self, partition: int, next_offset: int, sent_s: float) -> CausalPast:
        """The same, where ``next_offset`` is behind all that was acknowledged before ``sent_s``."""
        if sent_s < self.until_s:
            return self
        offsets = {**self.offsets, partition: max(next_offset, self.offsets.get(partition, 0))}
        return CausalPast(offsets, self.until_s, self.complete | {partition})

    def within(self, ends: Mapping[int, int], now_s: float) -> CausalPast:
        """The same without offsets beyond ``ends``, which may be those of another log. All that is
        acknowledged by ``now_s`` takes their place.
        """
        if all(offset <= ends.get(p, 0) for p, offset in self.offsets.items()):
            return self
        offsets = {p: at for p, end in ends.items() if (at := self.offsets.get(p, 0)) <= end}
        return CausalPast(offsets, now_s, frozenset(filter(self.is_known, offsets)))

    def since(self, carried: CausalPast, partition: int) -> CausalPast | None:
        """What a record of ``partition`` has to carry if an earlier one there carried ``carried``;
        None for nothing. What a record depends on in its own partition precedes it anyway.
        """
        opened = self.until_s > carried.until_s or not carried.complete <= self.complete
        offsets = {
            p: offset
            for p, offset in self.offsets.items()
            if p != partition
            and (p in self.complete if opened else offset > carried.offsets.get(p, 0))
        }
        if not (opened or offsets):
            return None
        complete = frozenset(offsets) if opened else frozenset[int]()
        return CausalPast(offsets, self.until_s if opened else -inf, complete)

    def encode(self) -> bytes:
        """As bytes, for a process whose clock is another one."""
        if not self.is_open:
            return _encode(self.offsets)
        # The receiver includes everything that is acknowledged by then, which covers the partitions
        # that are not complete here.
        return _encode({_OPEN: 0, **{p: self.offsets.get(p, 0) for p in sorted(self.complete)}})

    @property
    def token(self) -> str:
        """As text, for another process."""
        return urlsafe_b64encode(self.encode()).decode().rstrip("=")


def decode_past(data: bytes, now_s: float, own: Mapping[int, int] | None = None) -> CausalPast:
    """The past in a header that is received now; ``own`` has the partition of its record, and the
    offset after it. Raises :class:`UndecodableRecord`.
    """
    try:
        offsets = _decode(data) | dict(own or {})
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable causal past: {error}") from error
    if offsets.pop(_OPEN, None) is None:
        return CausalPast(offsets)
    return CausalPast(offsets, now_s, frozenset(offsets))


def parse_token(token: str, now_s: float) -> CausalPast:
    """The past in a token that is received now. Raises :class:`ConfigError`."""
    try:
        return decode_past(urlsafe_b64decode(token + "=" * (-len(token) % 4)), now_s)
    except (UndecodableRecord, binascii.Error, TypeError, ValueError) as error:
        problem = f"{describe(token)} is not a token of a read or a connection: {error}"
        raise ConfigError(problem) from error
