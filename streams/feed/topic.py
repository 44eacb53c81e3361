"""A feed's topic: its creation, and the checks that it may be written."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any

from confluent_kafka.admin import ClusterMetadata

from headwater.config import Config
from headwater.diagnostics.text import suggested
from headwater.errors import AuthenticationFailed, TopicMismatch, Unavailable
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.headers import headers_of
from headwater.kafka.topics.feeds import ERASURE_LIMIT, TOMBSTONE_LIMIT, feed_spec, unprefixed
from headwater.kafka.topics.identity import id_by_full_name
from headwater.kafka.topics.settings import Need
from headwater.kafka.topics.setup import (
    TopicProblem,
    correct_settings,
    create,
    described_settings,
    find_unsynced,
    settings_of,
)
from headwater.recovery.state_stream.history import history_of

_HISTORY, _FIELDS = "headwater.history", "headwater.fields"
"""The headers of each record: the events from which it derives, and the fields of the rows."""
_FIRST_LOOK, _LOOK_GROWTH, _MOST_FOREIGN = 4, 8, 1000


class FeedTopic:
    """The topic ``name``, with one partition for each of the agents'. For one thread."""

    def __init__(self, config: Config, name: str, partitions: int, fields: Sequence[str]) -> None:
        self.name, self.config = name, unprefixed(config)
        self._spec, self._partitions = feed_spec(config, name, partitions), partitions
        self.headers = {_HISTORY: history_of(config).encode(), _FIELDS: ",".join(fields).encode()}
        self._admin = clients.LastingAdmin(self.config)
        # A consumer looks for its group's coordinator, and roles cover only groups with the prefix.
        tuning = clients.UNDECIDED | {"group.id": f"{config.prefix}readers"}
        self._readers = ReaderPool(self.config, tuning)

    def close(self) -> None:
        """Disconnect."""
        self._readers.close()
        self._admin.close()

    def present_id(self) -> str | None:
        """The topic's id; None if it does not exist."""
        try:
            return id_by_full_name(self._admin.client, self.config, self.name)
        except Unavailable:
            self._admin.replace_if_stranded()
            raise

    def prepare(self) -> str:
        """Create the topic or check it, and return its id. Raises :class:`TopicMismatch`."""
        if self.present_id() is None:
            if not self.config.create_topics:
                raise TopicMismatch(f"topic {self.name} does not exist; {self._plan_advice}")
            create(self.config, [self._spec])
        cluster = clients.metadata(self._admin.client, self.config)
        if self.name not in cluster.topics or (topic_id := self.present_id()) is None:
            raise Unavailable(f"a broker does not know topic {self.name} yet")
        found = len(cluster.topics[self.name].partitions)
        if found != self._partitions:
            raise TopicMismatch(
                f"topic {self.name} has {found} partitions and needs {self._partitions}; delete "
                "it, or pass another --to"
            )
        # The records come first, so that another application's topic keeps its settings.
        for partition in range(found):
            self.last_written_ms(partition)
        self._check_settings(cluster)
        return topic_id

    def last_written_ms(self, partition: int) -> int | None:
        """The time of a partition's last record; None if it is empty.

        Raises :class:`TopicMismatch` unless this feed could have written that record.
        """
        topic = self._readers.topic(self.name)
        parts = topic.scan_back(partition, *topic.range(partition), _FIRST_LOOK, _LOOK_GROWTH)
        newest_first = chain.from_iterable(reversed(list(part)) for part in parts)
        is_empty = True
        for record in islice(newest_first, _MOST_FOREIGN):
            is_empty, headers = False, headers_of(record)
            if headers.keys() >= self.headers.keys():
                self._check_headers(headers)
                return record.timestamp()[1]
        if not is_empty:
            raise TopicMismatch(f"topic {self.name} has records of another app; pass another --to")
        return None

    def _check_headers(self, found: Mapping[str, Any]) -> None:
        start_anew = "delete the topic or pass another --to, and reset its consumers"
        if found[_HISTORY] != self.headers[_HISTORY]:
            raise TopicMismatch(
                f"topic {self.name} has rows of another installation, or from before a "
                "restore-cluster or partial rebuild, so versions could fall and lost agents would "
                f"stay; {start_anew}"
            )
        # A forgotten option must not publish further fields, nor two instances mix their rows.
        if found[_FIELDS] != self.headers[_FIELDS]:
            fields = (found[_FIELDS] or b"").decode(errors="replace")
            raise TopicMismatch(
                f"topic {self.name} was written with --fields {fields}, so pass these. For other "
                f"fields, {start_anew}"
            )

    def _check_settings(self, cluster: ClusterMetadata) -> None:
        """Correct the settings without which rows or deletions are lost, or erased agents stay."""
        problems = self._wrong_settings()
        if self.config.disk_sync:
            problems += find_unsynced(self.config, cluster, [self.name], prefers_replicas=True)
        is_compacted = all(each.need is not Need.REQUIRED for each in problems)
        if problems and is_compacted and self.config.create_topics:
            with suppress(AuthenticationFailed):
                refusals = correct_settings(self.config, problems)
                problems = [each for each in problems if refusals.get(each, "") is not None]
        if problems:
            raise TopicMismatch(f"{'; '.join(map(str, problems))}; {self._plan_advice}")

    def _wrong_settings(self) -> list[TopicProblem]:
        described = described_settings(self.config, self.name)
        found = {key: entry.value for key, entry in described.items()}
        wanted = {each.key: each.value for each in settings_of(self.config, self._spec, 1)}
        wrong: dict[str, Need] = {}
        if found.get("cleanup.policy") != "compact":
            wrong["cleanup.policy"] = Need.REQUIRED
        # The user's overrides can remove the limit, and a provider may not report it.
        limit, needed = found.get(ERASURE_LIMIT), wanted.get(ERASURE_LIMIT)
        if limit and needed and int(limit) > int(needed):
            wrong[ERASURE_LIMIT] = Need.SAFEGUARD
        kept, needed = found.get(TOMBSTONE_LIMIT), wanted.get(TOMBSTONE_LIMIT)
        if kept and needed and int(kept) < int(needed):
            wrong[TOMBSTONE_LIMIT] = Need.SAFEGUARD
        return [
            TopicProblem(
                topic=self.name, setting=key, found=found.get(key), needed=wanted[key], need=need
            )
            for key, need in wrong.items()
        ]

    @property
    def _plan_advice(self) -> str:
        return f"{suggested('topics plan', 'feed', feed=self.name)} prints what it must be"
