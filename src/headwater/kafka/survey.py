"""The offsets of many partitions, by one request to each leader."""

from __future__ import annotations

from collections.abc import Collection

from confluent_kafka.admin import AdminClient, OffsetSpec

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.offsets import EARLIEST, LATEST, told_offsets

_SOON_S = 0.25


class OffsetSurvey:
    """Its answers lack the partitions whose leaders do not answer soon; callers then ask a reader,
    which waits. Topics are named without the prefix.
    """

    def __init__(self, config: Config, admin: AdminClient | None = None) -> None:
        self._config = config
        self._stranded = clients.stranded_check(config)
        self._admin = admin

    @property
    def admin(self) -> AdminClient:
        """Its client, which connects at the first use."""
        if self._admin is None:
            self._admin = clients.admin(self._config)
        return self._admin

    def firsts(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The earliest offsets."""
        return self._ask(name, partitions, EARLIEST, committed=False)

    def ends(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The last stable offsets."""
        return self._ask(name, partitions, LATEST, committed=True)

    def upper_ends(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The ends with open transactions."""
        return self._ask(name, partitions, LATEST, committed=False)

    def _ask(
        self, name: str, partitions: Collection[int], spec: OffsetSpec, *, committed: bool
    ) -> dict[int, int]:
        admin, topic = self.admin, self._config.topic(name)
        found = told_offsets(admin, topic, partitions, spec, _SOON_S, committed=committed)
        if partitions and not found and self._stranded.finds(admin):
            self._admin = None
        return found

    def close(self) -> None:
        """Disconnect."""
        self._stranded.reset()
        self._admin = None
