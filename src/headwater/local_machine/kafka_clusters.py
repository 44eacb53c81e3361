"""The local Kafka clusters of this user, as the files in their data directories describe them.

`headwater.local` starts the brokers and writes these files. The configuration reads them, to find
a running cluster when no address is set.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from headwater.errors import LocalKafkaError
from headwater.local_machine.kafka_releases import VERSION, VERSIONS
from headwater.local_machine.paths import data_dir
from headwater.local_machine.process import Identity

CLUSTER_FILE = "cluster.json"
RUNNING_FILE = "running.json"
_FORMAT = 1

LOOPBACK = "127.0.0.1"

SIZES = (1, 3)
"""Cluster sizes on offer. Two brokers could not lose one, so there is no such cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerNode:
    """One broker, which is a controller too; ids run from 1.

    It listens on ``host``; clients connect to ``advertised``, if that differs.
    """

    id: int
    port: int
    controller_port: int
    host: str = LOOPBACK
    advertised: str = ""

    @property
    def address(self) -> str:
        """Where clients find it, as host:port."""
        return self.advertised or f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """What a data directory is, which no start changes, except for ports."""

    cluster_id: str
    nodes: tuple[BrokerNode, ...]
    kafka: str = VERSION


def running_bootstrap_servers(sizes: Iterable[int] = SIZES) -> str | None:
    """The address of the user's own local Kafka, if one with so many brokers runs on its default
    data directory. A majority of its brokers is enough.
    """
    for directory in default_directories(sizes):
        cluster = read_cluster(directory)
        if cluster is not None and 2 * len(live_processes(directory)) > len(cluster.nodes):
            return ",".join(node.address for node in cluster.nodes)
    return None


def default_directories(sizes: Iterable[int]) -> list[Path]:
    """The default data directories of the clusters with so many brokers, for each release."""
    return [data_dir(size, version) for size in sizes for version in VERSIONS]


def live_processes(path: Path) -> dict[int, Identity]:
    """The brokers that run on this directory, by node."""
    return {node: process for node, process in read_running(path).items() if process.alive}


def read_cluster(path: Path) -> Cluster | None:
    """The cluster that this directory belongs to; None when it belongs to none."""
    data = _read_json(path / CLUSTER_FILE)
    if data is None:
        return None
    try:
        if data["format"] != _FORMAT:
            raise LocalKafkaError(
                f"{path} is laid out as another version of Headwater does it (format "
                f"{data['format']}, here {_FORMAT}); use another --data-dir"
            )
        nodes = tuple(BrokerNode(**node) for node in data["nodes"])
        return Cluster(kafka=data["kafka"], cluster_id=data["cluster_id"], nodes=nodes)
    except (KeyError, TypeError) as error:
        raise LocalKafkaError(
            f"{path / CLUSTER_FILE} is damaged; use another --data-dir"
        ) from error


def write_cluster_file(path: Path, cluster: Cluster) -> None:
    """Record which cluster this directory belongs to."""
    _write_json(path / CLUSTER_FILE, {"format": _FORMAT, **asdict(cluster)})


def read_running(path: Path) -> dict[int, Identity]:
    """The processes recorded for this directory, by node. They may have ended since."""
    data = _read_json(path / RUNNING_FILE) or {}
    return {
        int(node): Identity(pid=entry["pid"], began=entry["began"])
        for node, entry in data.get("processes", {}).items()
    }


def write_running(path: Path, processes: Mapping[int, Identity]) -> None:
    """Notes down the processes; none removes the note."""
    if not processes:
        (path / RUNNING_FILE).unlink(missing_ok=True)
        return
    entries = {str(node): asdict(identity) for node, identity in processes.items()}
    _write_json(path / RUNNING_FILE, {"processes": entries})


def _read_json(path: Path) -> dict[str, Any] | None:
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError) as error:
        raise LocalKafkaError(f"{path} cannot be read: {error}") from error
    if not isinstance(data, dict):
        raise LocalKafkaError(f"{path} is damaged")
    return data


def _write_json(path: Path, data: Mapping[str, Any]) -> None:
    write_synced(path, (json.dumps(data, indent=2) + "\n").encode())


def write_synced(path: Path, content: bytes) -> None:
    """Synced before the rename: a power cut must not leave an empty file, which no start reads."""
    partial = path.with_name(f".{path.name}-{os.getpid()}")
    partial.touch(mode=0o600)  # settings may hold passwords
    with partial.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)
