"""Copies Headwater's failures and the outcomes of their recoveries to JSON topics."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from typing import Any

import faust
import msgspec

from headwater.consumers.strategies import FailureEvent, RecoveryResult

SERVERS = os.environ.get("HEADWATER_BOOTSTRAP_SERVERS", "localhost:9092")
PREFIX = os.environ.get("HEADWATER_PREFIX", "headwater.")
OUTPUT = os.environ.get("FEED_PREFIX", "feed.")

app = faust.App(
    f"{OUTPUT}copier",
    broker=[f"kafka://{server.strip()}" for server in SERVERS.split(",")],
    broker_session_timeout=10,
    consumer_auto_offset_reset="earliest",
    key_serializer="raw",
    value_serializer="raw",
    topic_allow_declare=False,
    topic_disable_leader=True,
)
failures, outcomes = app.topic(f"{OUTPUT}failures"), app.topic(f"{OUTPUT}outcomes")


@app.agent(app.topic(f"{PREFIX}recovery"))
async def copy_failures(stream: Any) -> None:
    """The start of each failure, and its end."""
    await copy(stream.events(), FailureEvent, failures)


@app.agent(app.topic(f"{PREFIX}outcomes"))
async def copy_outcomes(stream: Any) -> None:
    """Each state of a recovery. The last record of a failure has its outcome."""
    await copy(stream.events(), RecoveryResult, outcomes)


async def copy(events: AsyncIterator[Any], kind: Any, output: Any) -> None:
    """Faust would commit past a record whose agent has raised, so an error ends the process."""
    async for event in events:
        if event.value is None:  # a tombstone
            continue
        try:
            record = kind.decode(event.value, dict(event.headers).get("headwater.fields"))
            sent = await output.send(key=event.key, value=msgspec.json.encode(record))
            await sent
        except Exception:
            app.log.exception("the record %s was not copied; start the feed again", event.key)
            os._exit(1)


if __name__ == "__main__":
    app.main()
