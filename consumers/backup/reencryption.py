"""Brings what a backup has stored under the current master key, so that a former one is not needed.

The instance that copies a partition does it between its copies. Any other process could save an
object again that a merge or an erasure has just deleted.
"""

from __future__ import annotations

import logging
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from urllib.parse import unquote

from headwater.backup.names import ROOT, folder
from headwater.backup.snapshot_sources import REPLICA, decode_replica
from headwater.errors import CorruptData, KeyNotFound
from headwater.log.chain import partition_of
from headwater.tiers import Tier

from .eraser import progress_key

log = logging.getLogger("headwater.backup")

_MARKERS = "encrypted"
_OF_A_PARTITION = re.compile(rf"{ROOT}/(p\d+/|erased/)")


class Reencryption:
    """Of the objects that ``keys`` lists. An empty object, the ``marker``, is saved after all
    others, so its master key is theirs. Without keys it makes no call.
    """

    def __init__(self, tier: Tier, marker: str, keys: Callable[[], Iterable[str]]) -> None:
        self._tier = tier
        self._marker = marker
        self._keys = keys
        self._master: str | None = None
        self._is_prepared = self._is_due = False
        self._left: deque[str] | None = None

    def prepare(self) -> None:
        """Remove the marker of another key; call it before saving any of the objects."""
        master = self._tier.master_key
        if not self._tier.has_keys or (self._is_prepared and master == self._master):
            return
        is_done = False
        with suppress(KeyNotFound, CorruptData):
            is_done = self._tier.master_key_of(self._marker) == master
        if not is_done:
            self._tier.delete(self._marker)
        self._master, self._is_prepared, self._left = master, True, None
        # A process that only decrypts writes plain text, but turns no ciphertext into it.
        self._is_due = master is not None and not is_done

    def run(self, until_s: float) -> None:
        """Continue until that ``time.monotonic()``, with one object at least."""
        self.prepare()
        if not self._is_due:
            return
        if self._left is None:
            self._left = deque(self._keys())
        while self._left:
            self._left.rotate(-1)  # an object that keeps failing does not hold up the others
            self._reencrypt(self._left[-1])
            self._left.pop()
            if self._left and time.monotonic() > until_s:
                return
        if self._tier.master_key == self._master:
            self._tier.save(self._marker, b"")
            self._is_due = False

    def _reencrypt(self, key: str) -> None:
        try:
            self._tier.reencrypt(key)
        except KeyNotFound:
            return  # merged or erased since it was listed
        except CorruptData as error:
            log.error("not encrypted with the current key: %s", error)


def of_backup(tier: Tier, partition: int) -> Reencryption:
    """For a partition's segments; for partition 0 also what belongs to all partitions."""

    def keys() -> Iterator[str]:
        yield from (entry.key for entry in tier.list(folder(partition)))
        yield progress_key(partition)
        if partition == 0:
            every = (entry.key for entry in tier.list(f"{ROOT}/"))
            yield from (key for key in every if not _OF_A_PARTITION.match(key))

    return Reencryption(tier, f"{_MARKERS}/{folder(partition)}marker", keys)


def of_replicas(tier: Tier, partition: int, partitions: int) -> Reencryption:
    """For the replicas of a partition's agents."""
    keys = partial(_replica_keys, tier, partition, partitions)
    return Reencryption(tier, f"{_MARKERS}/{REPLICA}/p{partition:04}/marker", keys)


def _replica_keys(tier: Tier, partition: int, partitions: int) -> Iterator[str]:
    for entry in tier.list(f"{REPLICA}/"):
        with suppress(KeyNotFound, CorruptData):
            _, has_id, quoted = entry.key.partition("/=")  # the key of a long id is its hash
            agent_id = unquote(quoted) if has_id else decode_replica(tier.load(entry.key)).agent_id
            if partition_of(agent_id.encode(), partitions) == partition:
                yield entry.key
