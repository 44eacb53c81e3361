"""Where Headwater keeps what it can fetch again (cache) and what it cannot (data), per user."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from headwater.local_machine.kafka_releases import VERSION, choose_version, series


def cache_dir() -> Path:
    """Jars and class archives; may be deleted at any time while no broker runs.

    ``$XDG_CACHE_HOME/headwater``, else ``~/Library/Caches/headwater`` on macOS and
    ``~/.cache/headwater`` elsewhere.
    """
    return _base("XDG_CACHE_HOME", "Library/Caches", ".cache") / "headwater"


def data_dir(brokers: int, version: str | None = None) -> Path:
    """The default data directory of the local cluster with this many brokers.

    ``$XDG_DATA_HOME/headwater/kafka-N``, else under ``~/Library/Application Support`` on macOS and
    ``~/.local/share`` elsewhere. One directory for each size, since a cluster cannot change it,
    and for each older ``version`` (``kafka-N-3.9``), which cannot read a newer one's data.
    """
    version = choose_version(version)
    suffix = "" if version == VERSION else f"-{series(version)}"
    return _data() / f"kafka-{brokers}{suffix}"


def backup_dir(name: str) -> Path:
    """The default directory of a backup: it outlives the brokers' data."""
    return _data() / "backup" / name


def nodes_dir() -> Path:
    """The parent of the nodes' default data directories."""
    return _data() / "nodes"


def retention_dir() -> Path:
    """The directory of retention's caches, which may be deleted at any time."""
    return _data() / "retention"


def _data() -> Path:
    return _base("XDG_DATA_HOME", "Library/Application Support", ".local/share") / "headwater"


def _base(variable: str, mac: str, other: str) -> Path:
    configured = Path(os.environ.get(variable, ""))
    if configured.is_absolute():  # the XDG specification says to ignore relative paths
        return configured
    return Path.home() / (mac if sys.platform == "darwin" else other)
