"""Fast admission of the most frequent record: the next change by the same owner.

All CHANGE records of a session begin with the same bytes: the Avro header and the fields that are
constant for the session, up to ``prev``. Only the fold version varies. A value that begins like the
last admitted CHANGE, followed by the head's hash, would be admitted by
:func:`~headwater.log.fold.admit`. So only its patch needs to be extracted. All other records are
decoded; a test verifies that both ways give the same head.
"""

from __future__ import annotations

from functools import lru_cache

from headwater.log.chain import HASH_BYTES, record_digest
from headwater.log.fold import Admission, Head, admit, advance
from headwater.log.records import FOLD_VERSIONS, StateChange, before_fold, encode_long

_HAS_PREV = 0x02
"""The byte before ``prev``: the branch of Avro's union that is not null."""
_MAP = 0x80
"""The first byte of a patch in parts, see :func:`~headwater.log.fold.is_in_parts`."""
_ENCODED_FOLDS = frozenset(map(encode_long, FOLD_VERSIONS))
"""Each has one byte."""
_MAX_VARINT_BYTES = 9
"""A longer varint might not fit into 64 bits, so its record is left to the full decoder."""
_TOP_BITS = {n: int.from_bytes(b"\x80" * n, "little") for n in range(1, _MAX_VARINT_BYTES + 1)}
"""By the length of a varint, a mask with the top bit of each of its bytes."""


class MovingHead:
    """An agent's head while its records are read.

    Call :meth:`extend` first, and :meth:`take` if it returns None.
    """

    __slots__ = ("_created", "_head", "_moved", "_prefix", "_prefix_bytes", "hash")

    def __init__(self, head: Head) -> None:
        self._reset(head, None)

    def _reset(self, head: Head, prefix: bytes | None) -> None:
        self._head = head
        """The head without the last ``_moved`` changes. A new one is built only on demand."""
        self.hash = head.hash
        """The chain hash. Unlike ``_head``, it is always current."""
        self._moved = 0
        """The number of changes that :meth:`extend` has admitted since ``_head``."""
        self._created = b"\0"
        """The undecoded ``created_at`` of the last of these changes."""
        self._prefix = prefix
        """The bytes before ``prev`` in the last admitted CHANGE. None disables the fast path."""
        self._prefix_bytes = len(prefix) if prefix is not None else 0

    @property
    def head(self) -> Head:
        """The current head."""
        if self._moved:
            old = self._head
            moved = self._moved
            # The arguments are positional for speed.
            self._head = Head(
                old.agent_id,
                old.epoch,
                old.nonce,
                old.node_id,
                old.incarnation,
                old.lease_ms,
                old.session_id,
                old.request_id,
                old.sequence + moved,
                old.version + moved,
                self.hash,
                self.hash,  # record
                False,  # deleted
                _read_long(self._created),  # updated_at
            )
            self._moved = 0
        return self._head

    @property
    def version(self) -> int:
        """The head's version."""
        return self._head.version + self._moved

    def refuse_next(self) -> None:
        """Make :meth:`extend` return None until :meth:`take` has admitted another CHANGE.

        The compactor calls this for inboxes, because each of their records may wake an agent.
        """
        self._reset(self.head, None)

    def extend(self, value: bytes) -> bytes | None:
        """Admit ``value`` if it is the same owner's next CHANGE, and return its patch.

        Returns None, and changes nothing, for every other record.
        """
        # This runs for each event, so the parsing is inlined for speed. A record consists of the
        # prefix, `prev`, the sequence, the patch's size, the patch, and `created_at`. The three
        # numbers are varints.
        prefix = self._prefix
        prev_at = self._prefix_bytes
        if prefix is None or not (value.startswith(prefix) or self._differs_in_fold(value, prefix)):
            return None
        if not value.startswith(self.hash, prev_at):
            return None
        try:
            # Move `at` to the last byte of the sequence. Admission does not need its value.
            at = prev_at + HASH_BYTES
            while value[at] & 0x80:
                at += 1
            if at >= prev_at + HASH_BYTES + _MAX_VARINT_BYTES:
                return None
            size = value[at + 1]
            patch_at = at + 2
            if size & 0x80:  # the size has more than one byte
                while value[patch_at] & 0x80:
                    patch_at += 1
                patch_at += 1
                size = _cached_size(value[at + 1 : patch_at])
            else:
                size = (size >> 1) ^ -(size & 1)  # zig-zag
            if value[patch_at] & 0xF0 == _MAP:
                return None
        except IndexError:  # the record is truncated
            return None
        if size < 0 or patch_at - at > _MAX_VARINT_BYTES + 1:
            return None
        created = value[patch_at + size :]
        # The rest must be exactly one varint: the top bit is set in all bytes but the last.
        mask = _TOP_BITS.get(len(created))
        if mask is None or int.from_bytes(created, "little") & mask != mask >> 8:
            return None
        self.hash = record_digest(value)
        self._created = created
        self._moved += 1
        return value[patch_at : patch_at + size]

    def _differs_in_fold(self, value: bytes, prefix: bytes) -> bool:
        """Whether ``value`` begins with ``prefix``, but for another fold version that is known."""
        start = before_fold(self._head.agent_id)
        at = len(start)
        return (
            value.startswith(prefix[at + 1 :], at + 1)
            and value[at : at + 1] in _ENCODED_FOLDS
            and value.startswith(start)
        )

    def take(self, change: StateChange, value: bytes) -> Admission:
        """Admit any record, or say why not. ``change`` is the decoded ``value``."""
        admission = admit(self.head, change)
        if admission is Admission.ADMITTED:
            prefix = _prefix_of(value, change) if change.kind == "CHANGE" else None
            self._reset(advance(self.head, change), prefix)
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
    # `extend` assumes the current schema's layout. Only canonical bytes can end with this tail and
    # have the mark of the union's branch before it.
    is_canonical = (
        value.startswith(before_fold(change.agent_id) + encode_long(change.fold))
        and value.endswith(tail)
        and prefix[-1] == _HAS_PREV
    )
    return prefix if is_canonical else None


def _read_long(data: bytes) -> int:
    """Decode exactly one of Avro's zig-zag varints."""
    raw = 0
    for index, byte in enumerate(data):
        raw |= (byte & 0x7F) << (7 * index)
    return (raw >> 1) ^ -(raw & 1)


_cached_size = lru_cache(8192)(_read_long)
