"""The releases of Apache Kafka that a local cluster can run."""

from __future__ import annotations

import os

from headwater.errors import LocalKafkaError

VERSION = "4.3.1"
"""The release of Kafka that a new local cluster runs."""
VERSIONS = (VERSION, "3.9.2", "3.5.2")
"""The releases on offer. Each has a lock of its jars; the newest comes first."""


def series(version: str) -> str:
    """The first two numbers of a version: ``3.9`` for ``3.9.2``."""
    return ".".join(version.split(".")[:2])


def choose_version(wanted: str | None = None, *, stored: str | None = None) -> str:
    """The release to run: the ``wanted`` one, else that of ``stored`` data, else that of
    ``HEADWATER_LOCAL_KAFKA_VERSION``, else the newest. Raises :class:`LocalKafkaError` for one that
    is not offered.
    """
    offered = {name: each for each in VERSIONS for name in (each, series(each))}
    if not wanted and stored:
        return offered.get(series(stored), VERSION)
    name = str(wanted or os.environ.get("HEADWATER_LOCAL_KAFKA_VERSION") or VERSION)
    if name not in offered:
        choices = ", ".join(map(series, VERSIONS))
        raise LocalKafkaError(f"the version of a local Kafka is one of {choices}, not {name!r}")
    return offered[name]
