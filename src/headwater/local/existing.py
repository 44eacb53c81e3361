"""The cluster to work with: the one that the environment names, else a local one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from headwater.local.cluster import LocalKafka


@dataclass(frozen=True, slots=True, kw_only=True)
class ExistingKafka:
    """A cluster that is not ours: its address, and None where a local one has its fault methods."""

    bootstrap_servers: str
    kill: None = None
    start_node: None = None
    pause: None = None
    resume: None = None
    pid: None = None


@contextmanager
def kafka_or_existing(
    brokers: int = 1,
    *,
    data_dir: Path | str | None = None,
    properties: Mapping[str, str] | None = None,
    timeout: timedelta = timedelta(seconds=60),
) -> Iterator[LocalKafka | ExistingKafka]:
    """The cluster that ``HEADWATER_BOOTSTRAP_SERVERS`` or the configuration file names, else a
    local one that ends with the block.

    It is not checked whether the existing one can be reached. The arguments are passed to
    :class:`LocalKafka`, if one is started.
    """
    # Not above: the image's build fetches Kafka without the configuration.
    from headwater.config import named_servers

    if address := named_servers():
        yield ExistingKafka(bootstrap_servers=address)
        return
    with LocalKafka(brokers, data_dir=data_dir, properties=properties, timeout=timeout) as kafka:
        yield kafka
