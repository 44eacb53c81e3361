"""Runs one instance of a feed until a signal stops it."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from headwater.config import Config
from headwater.errors import ConfigError
from headwater.fleet.records import ProcessRole
from headwater.kafka.topics.feeds import default_feed, feed_spec
from headwater.process.endpoint import Monitor
from headwater.process.program import serve

from .rows import DEFAULT_FIELDS
from .service import Feed


def run(
    config: Config,
    *,
    to: str | None = None,
    fields: Sequence[str] = DEFAULT_FIELDS,
    plaintext: bool = False,
    stop: threading.Event | None = None,
) -> None:
    """Keep the topic ``to`` until SIGTERM or SIGINT. Raises the errors that no retry resolves."""
    to = feed_spec(config, default_feed(config) if to is None else to).name
    if config.encryption_key is not None and not plaintext:
        raise ConfigError(
            f"states are encrypted, and the feed would write them to {to} as plain text. Pass "
            "--plaintext to allow that, with --fields for what may be read, or use hw.states()"
        )
    feed, monitor = Feed(config, to, fields), Monitor(config, "feed")
    monitor.watch(feed)

    def work(stopping: threading.Event) -> None:
        # On the main thread, `with_headers` would start a thread for each record.
        with ThreadPoolExecutor(1, "headwater-feed") as pool:
            pool.submit(feed.run, stopping).result()

    # A role of its own would change the format of heartbeats. Its consumer group shows its health.
    serve(config, ProcessRole.CLIENT, work, monitor, stop)
