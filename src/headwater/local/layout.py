"""A local cluster's data directory: what is in it, and whether it can be used.

::

    kafka-1/
      cluster.json       which Kafka made it, its cluster id, its nodes and ports
      running.json       the processes, while there are any
      node-1/            a broker's data
      node-1.properties  its settings, written anew at each start
      node-1.log         what it had to say since its last start

Formatting takes Kafka's own tool over a second, so a directory is laid out by hand: two small files
a node, of which ``bootstrap.checkpoint`` (feature levels, nothing of one cluster) ships with the
package as the tool wrote it; a test compares them. Kafka 3 needs none: without it, a cluster gets
the newest metadata version of its release.
"""

from __future__ import annotations

import base64
import os
import shutil
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.resources import files
from pathlib import Path

from headwater.errors import LocalKafkaError
from headwater.local.settings import render, server_properties
from headwater.local_machine.kafka_clusters import (
    CLUSTER_FILE,
    RUNNING_FILE,
    BrokerNode,
    Cluster,
    read_cluster,
    write_cluster_file,
    write_synced,
)
from headwater.local_machine.kafka_releases import VERSION

_OWNER_ONLY = 0o700
#: Kafka reserves index files and segments; below this it would fail midway, with its data open.
_NEEDED_BYTES = 64 * 1024 * 1024


def make_directory(path: Path) -> None:
    """Makes the directory, or raises :class:`LocalKafkaError`: no permission, a full disk."""
    if path.exists() and not path.is_dir():
        raise LocalKafkaError(f"the data directory {path} is not a directory; give another one")
    try:
        path.mkdir(mode=_OWNER_ONLY, parents=True, exist_ok=True)
        _check_writable(path)
    except OSError as error:
        raise LocalKafkaError(f"the data directory {path} cannot be used: {error}") from error


def open_directory(path: Path, brokers: int, version: str = VERSION) -> Cluster | None:
    """The cluster whose data this directory holds; None when it is empty.

    Raises :class:`LocalKafkaError` when the directory was not made by Headwater, or for another
    number of brokers, or by a newer Kafka than ``version``.
    """
    found = read_cluster(path)
    if found is None:
        if foreign := sorted(child.name for child in path.iterdir() if _is_foreign(child)):
            raise LocalKafkaError(
                f"{path} holds something else ({foreign[0]}); give an empty directory, "
                "or one that a local Kafka was started in before"
            )
        return None
    if len(found.nodes) != brokers:
        raise LocalKafkaError(
            f"{path} is the data of a cluster of {_count(len(found.nodes))}, and cannot become one "
            f"of {_count(brokers)}; use another --data-dir, or delete this one with its agents"
        )
    if _numbers(found.kafka) > _numbers(version):
        remedy = "upgrade Headwater" if version == VERSION else "leave out --version"
        raise LocalKafkaError(
            f"{path} was last used by Kafka {found.kafka}, newer than this one, {version}, which "
            f"cannot read it; {remedy}, or use another --data-dir"
        )
    return found


def _check_writable(path: Path) -> None:
    probe = path / f".probe-{os.getpid()}"
    probe.write_bytes(b"x")
    probe.unlink()
    free = shutil.disk_usage(path).free
    if free < _NEEDED_BYTES:
        raise OSError(
            f"only {free >> 20} MB are free on its disk, {_NEEDED_BYTES >> 20} are needed"
        )


def _is_foreign(child: Path) -> bool:
    return not child.name.startswith(("node-", ".", CLUSTER_FILE, RUNNING_FILE))


def _count(brokers: int) -> str:
    return "1 broker" if brokers == 1 else f"{brokers} brokers"


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".") if part.isdigit())


def write_cluster(path: Path, cluster: Cluster, extra: Mapping[str, str]) -> list[Path]:
    """Writes down the cluster and lays out what its nodes lack; the paths of their settings."""
    # Also one that was there before. Another user's, as a mounted volume, keeps its mode.
    with suppress(PermissionError):
        path.chmod(_OWNER_ONLY)
    write_cluster_file(path, cluster)
    return [
        write_node(
            path,
            node,
            cluster.nodes,
            cluster_id=cluster.cluster_id,
            extra=extra,
            version=cluster.kafka,
        )
        for node in cluster.nodes
    ]


def write_node(
    path: Path,
    node: BrokerNode,
    nodes: Sequence[BrokerNode],
    *,
    cluster_id: str,
    extra: Mapping[str, str],
    version: str = VERSION,
) -> Path:
    """Formats one node's directory where that is still to do; the path of its settings."""
    home = (path / f"node-{node.id}").absolute()
    if "," in str(home):
        raise LocalKafkaError(f"Kafka cannot have a comma in a data directory's name: {home}")
    home.mkdir(mode=_OWNER_ONLY, exist_ok=True)
    if not (home / "meta.properties").exists():
        if version == VERSION:
            checkpoint = files("headwater.local").joinpath("bootstrap.checkpoint").read_bytes()
            write_synced(home / "bootstrap.checkpoint", checkpoint)
        meta = {
            "version": "1",
            "cluster.id": cluster_id,
            "node.id": str(node.id),
            "directory.id": new_id(),
        }
        # Last: this file says that the directory is complete.
        write_synced(home / "meta.properties", render(meta).encode())
    settings = path / f"node-{node.id}.properties"
    write_synced(settings, render(server_properties(node, nodes, str(home), extra)).encode())
    return settings


def new_id() -> str:
    """A random id as Kafka writes them: 22 characters, and none of its tools takes a leading -."""
    while True:
        text = base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")
        if not text.startswith("-"):
            return text


def log_path(path: Path, node: int) -> Path:
    """Where a node's output goes."""
    return path / f"node-{node}.log"
