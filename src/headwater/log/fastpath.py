"""Fast admission of the most frequent record: the next change by the same owner.

All CHANGE records of a session begin with the same bytes: the Avro header and the fields that are
constant for the session, up to ``prev``. A value that begins like the last admitted CHANGE,
followed by the head's hash, would be admitted by :func:`~headwater.log.fold.admit`. So only its
patch needs to be extracted. All other records are decoded; a test verifies that both ways give the
same head.
"""

from __future__ import annotations

from functools import lru_cache

from headwater.log.chain import HASH_BYTES, record_digest
from headwater.log.fold import Admission, Head, admit, advance
from headwater.log.records import StateChange, encode_long
from headwater.wire import codec

_HAS_PREV = 0x02
_MAP = 0x80
"""The first byte of a patch in parts, see :func:`~headwater.log.fold.is_in_parts`."""
_LONGEST = 9  # bytes of a varint; a longer one might not fit into 64 bits
_TOP_BITS = {n: int.from_bytes(b"\x80" * n, "little") for n in range(1, _LONGEST + 1)}


class MovingHead:
    """An agent's head while its records are read.

    Call :meth:`extend` first, and :meth:`take` if it returns None.
    """

    __slots__ = ("_created", "_head", "_moved", "_prefix", "_prefix_bytes", "hash")

    def __init__(self, head: Head) -> None:
        self._settle(head, None)

    def _settle(self, head: Head, prefix: bytes | None) -> None:
        self._head = head
        self.hash = head.hash
        self._moved = 0
        self._created = b"\0"
        self._prefix = prefix
        self._prefix_bytes = len(prefix) if prefix is not None else 0

    @property
    def head(self) -> Head:
        """The current head."""
        if self._moved:
            old, count = self._head, self._moved
            self._head = Head(
                old.agent_id, old.epoch, old.nonce, old.node_id, old.incarnation, old.lease_ms,
                old.session_id, old.request_id, old.sequence + count, old.version + count,
                self.hash, self.hash, False, _read_long(self._created),
            )  # fmt: skip
            self._moved = 0
        return self._head

    @property
    def version(self) -> int:
        """The head's version."""
        return self._head.version + self._moved

    def refuse_next(self) -> None:
        """Have :meth:`extend` leave the next record to :meth:`take`."""
        self._settle(self.head, None)

    def extend(self, value: bytes) -> bytes | None:
        """Admit ``value`` if it is the same owner's next CHANGE, and return its patch.

        Returns None, and changes nothing, for every other record.
        """
        prefix, start = self._prefix, self._prefix_bytes
        if prefix is None or not value.startswith(prefix) or not value.startswith(self.hash, start):
            return None
        try:
            at = start + HASH_BYTES
            while value[at] & 0x80:
                at += 1
            if at >= start + HASH_BYTES + _LONGEST:
                return None
            body = at + 2
            size = value[at + 1]
            if size & 0x80:
                while value[body] & 0x80:
                    body += 1
                body += 1
                size = _known_size(value[at + 1 : body])
            else:
                size = size >> 1 ^ -(size & 1)
            if value[body] & 0xF0 == _MAP:
                return None
        except IndexError:
            return None
        if size < 0 or body - at > _LONGEST + 1:
            return None
        created = value[body + size :]
        # It must be exactly one varint: the top bit is set in all bytes but the last.
        mask = _TOP_BITS.get(len(created))
        if mask is None or int.from_bytes(created, "little") & mask != mask >> 8:
            return None
        self.hash = record_digest(value)
        self._created = created
        self._moved += 1
        return value[body : body + size]

    def take(self, change: StateChange, value: bytes) -> Admission:
        """Admit any record, or say why not. ``change`` is the decoded ``value``."""
        admission = admit(self.head, change)
        if admission is Admission.ADMITTED:
            prefix = _prefix_of(value, change) if change.kind == "CHANGE" else None
            self._settle(advance(self.head, change), prefix)
        return admission


def _prefix_of(value: bytes, change: StateChange) -> bytes | None:
    """The bytes before ``prev``, or None if the value is not in canonical encoding."""
    if change.prev is None or change.sequence < 0 or change.created_at < 0:
        return None
    tail = b"".join(
        (
            change.prev,
            encode_long(change.sequence),
            encode_long(len(change.patch)),
            change.patch,
            encode_long(change.created_at),
        )
    )
    prefix = value[: -len(tail)]
    # This layout is the current schema's. Only canonical bytes can end with this tail and have the
    # mark of the union's branch before it.
    canonical = (
        value.startswith(codec("StateChange").header)
        and value.endswith(tail)
        and prefix[-1] == _HAS_PREV
    )
    return prefix if canonical else None


def _read_long(data: bytes) -> int:
    raw = 0
    for shift, byte in enumerate(data):
        raw |= (byte & 0x7F) << 7 * shift
    return (raw >> 1) ^ -(raw & 1)


_known_size = lru_cache(8192)(_read_long)
