"""Deltas between byte strings. All comparing and searching is done by methods of ``bytes``."""

from __future__ import annotations

from typing import Literal

type Delta = list[bytes | tuple[int, int]]
"""The parts of a value: new bytes, or start and end of a range of its base."""

_ANCHOR_BYTES = 256  # longer than the boilerplate that serialized messages share
_SCANS = 200  # of the whole base; after them, only the vicinity of the last match is searched
_PARTS_IN_PLACE = 16


def diff(old: bytes, new: bytes) -> Delta:
    """The delta that makes ``new`` from ``old``."""
    search = _AnchorSearch(old, new)
    delta: Delta = []
    done = i = j = 0
    while True:
        before = _equal_bytes(old, i, new, j, min(i, j - done), backwards=True)
        after = _equal_bytes(old, i, new, j, min(len(old) - i, len(new) - j), backwards=False)
        if j - before > done:
            delta.append(new[done : j - before])
        if before or after:
            delta.append((i - before, i + after))
        done = j + after
        if done == len(new):
            return delta
        i, j = search.next_match(i + after, done)


def cost(delta: Delta) -> int:
    """About how many bytes a delta takes."""
    return sum(len(part) if isinstance(part, bytes) else 12 for part in delta)


def apply(buffer: bytearray, delta: Delta) -> None:
    """Turn a base into the value, in place: a chain of small deltas then copies little."""
    edits, kept_until = [], 0
    inserted: list[bytes | bytearray] = []
    for part in delta:
        if isinstance(part, bytes):
            inserted.append(part)
        elif part[0] < kept_until or len(delta) > _PARTS_IN_PLACE:
            inserted.append(buffer[part[0] : part[1]])
        else:
            edits.append((kept_until, part[0], inserted))
            kept_until, inserted = part[1], []
    edits.append((kept_until, len(buffer), inserted))
    for start, end, parts in reversed(edits):
        buffer[start:end] = b"".join(parts)


class _AnchorSearch:
    def __init__(self, old: bytes, new: bytes) -> None:
        self._old, self._new = old, new
        self._budget = _SCANS * len(old)

    def next_match(self, i: int, j: int) -> tuple[int, int]:
        """Positions at which both agree again after they differ at ``i`` and ``j``, or their ends.

        Probes at doubling distances, so it skips at most as many bytes as are new.
        """
        old, new, skip = self._old, self._new, 16
        while j + skip + _ANCHOR_BYTES <= len(new):
            anchor = new[j + skip : j + skip + _ANCHOR_BYTES]
            at = old.find(anchor, i, i + 2 * skip + 4096)
            if at < 0 and skip >= _ANCHOR_BYTES and self._budget > 0:
                at = old.find(anchor)
                self._budget -= len(old) if at < 0 else at
            if at >= 0:
                return at, j + skip
            skip = max(2 * skip, _ANCHOR_BYTES)
        return len(old), len(new)


def _equal_bytes(old: bytes, i: int, new: bytes, j: int, limit: int, *, backwards: bool) -> int:
    """For how many bytes, up to ``limit``, the two agree from ``i`` and ``j`` on."""
    view, done, step = memoryview(new), 0, 1 << 16
    while done < limit:
        size = min(step, limit - done)
        at = -done - size if backwards else done
        part = view[j + at : j + at + size]
        if old.startswith(part, i + at):
            done += size
        elif size > _ANCHOR_BYTES:
            step = size // 4
        else:  # as numbers, their highest differing bit is in the nearest differing byte
            order: Literal["little", "big"] = "little" if backwards else "big"
            bits = int.from_bytes(part, order) ^ int.from_bytes(old[i + at : i + at + size], order)
            return done + size - (bits.bit_length() + 7) // 8
    return done
