"""Backups from which an empty cluster could be restored.

``headwater up`` and ``doctor`` check the configured backup, or the newest one in the default
directory, which is beside the local Kafka's data. After a rebuild, ``up`` chooses a new default
location. If a configured location belongs to other topics, it warns and runs without a backup.
"""

from __future__ import annotations

import logging
from contextlib import closing
from glob import escape

from headwater.backup.archive import Archive
from headwater.backup.moment import tail_names
from headwater.config import Config
from headwater.diagnostics.text import shell_word, without_password
from headwater.errors import HeadwaterError, KeyUnavailable
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.topics.binding import identities_in
from headwater.kafka.topics.layout import read_layout
from headwater.local import backup_dir
from headwater.tiers import open_tier

log = logging.getLogger("headwater.backup")


def restore_advice(config: Config, partitions: int) -> str | None:
    """How to restore, if the cluster never had an agent and there is a backup with some: the
    configured one, or else the newest in this machine's default directory. ``partitions`` is 0 if
    the topics do not exist.
    """
    places = [config.backup] if config.backup else _local_places(config.prefix)
    if not places or not _is_empty(config, partitions):
        return None
    place = next((each for each in places if _has_agents(each, config)), None)
    if place is None:
        return None
    return (
        "this cluster is empty, but there is a backup with agents. To get them back, stop the "
        "services and, before any agent starts, run "
        f"`headwater restore-cluster --from {shell_word(without_password(place))}`"
    )


def precedes_rebuild(config: Config, archive: Archive) -> bool:
    """Whether a backup is of this cluster's tables as they were before a rebuild."""
    return archive.manifest().created_at in identities_in(read_layout(config))[:-1]


def why_unreadable(config: Config, address: str) -> str:
    """Why this process finds no backup at an address; empty if it does."""
    try:
        with open_tier(address, config, must_exist=True) as tier:
            Archive(tier).manifest()
    except HeadwaterError as error:
        return str(error)
    return ""


def _local_places(prefix: str) -> list[str]:
    """Newest first: their names end with the time at which the topics were created."""
    places = map(str, backup_dir("").glob(f"{escape(prefix)}*"))
    return sorted(places, key=lambda place: place.rpartition("-")[2], reverse=True)


def _is_empty(config: Config, partitions: int) -> bool:
    with closing(Reader(config, clients.UNDECIDED)) as reader:
        return not any(reader.range(config.topic("events"), p)[1] for p in range(partitions))


def _has_agents(place: str, config: Config) -> bool:
    try:
        with open_tier(place, config, must_exist=True) as tier:
            archive = Archive(tier)
            manifest = archive.manifest()
            ours = place == config.backup or manifest.prefix == config.prefix
            reached = (archive.reach(p).snapshots for p in range(manifest.partitions))
            return ours and (any(reached) or bool(tail_names(archive)))
    except KeyUnavailable:
        return True  # there is one, and the restore will name its key
    except HeadwaterError as error:
        log.debug("no backup to restore: %s", error)
        return False
