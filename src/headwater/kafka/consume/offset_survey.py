"""The offsets of many partitions, by one request to each leader."""

from __future__ import annotations

from collections.abc import Collection

from confluent_kafka.admin import OffsetSpec

from headwater.config import Config
from headwater.errors import RetryableError
from headwater.kafka.clients import LastingAdmin
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.offsets import EARLIEST, LATEST, list_offsets, told_offsets


class OffsetSurvey:
    """Returns offsets by partition number. Topics are named without the prefix. Thread-safe.

    An answer lacks the partitions whose leaders take longer than ``soon_s`` and their round trips;
    callers then ask a reader, which waits. With ``soon_s=None`` an answer has every partition, or
    the call raises :class:`Unavailable` after the read timeout.
    """

    def __init__(
        self, config: Config, admin: LastingAdmin | None = None, *, soon_s: float | None = 0.25
    ) -> None:
        self.admin = admin or LastingAdmin(config)
        self._config, self._soon_s = config, soon_s

    def firsts(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The earliest offsets."""
        return self._ask(name, partitions, EARLIEST)

    def ends(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The last stable offsets, below which no transaction is open."""
        return self._ask(name, partitions, LATEST, committed=True)

    def upper_ends(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The end offsets, which include the records of open transactions."""
        return self._ask(name, partitions, LATEST)

    def since(
        self, name: str, partitions: Collection[int], at_ms: int, pruned: TopicReader | None = None
    ) -> dict[int, int]:
        """The offset of the first record since ``at_ms`` (ms since 1970), or else the upper end.
        If the topic's records are deleted by request, pass a reader of it as ``pruned``.
        """
        # The ends first: a later end could lie above a record that arrived between the requests.
        ends = self.upper_ends(name, partitions)
        found = self._ask(name, ends, OffsetSpec.for_timestamp(max(at_ms, 0)))
        for p in [p for p, offset in found.items() if offset < 0]:
            kept = pruned.first_kept_after(p, at_ms - 1) if pruned and ends[p] else None
            found[p] = ends[p] if kept is None else kept
        return found

    def _ask(
        self, name: str, partitions: Collection[int], spec: OffsetSpec, *, committed: bool = False
    ) -> dict[int, int]:
        asked = self.admin.client, self._config.topic(name), partitions, spec
        if self._soon_s is None:
            timeout_s = self._config.read_timeout.total_seconds()
            try:
                return list_offsets(*asked, timeout_s, committed=committed)
            except RetryableError:
                self.admin.replace_if_stranded()
                raise
        found = told_offsets(*asked, self._soon_s, committed=committed)
        if partitions and not found:
            self.admin.replace_if_stranded()
        return found

    def close(self) -> None:
        """Disconnect, until the next request."""
        self.admin.close()
