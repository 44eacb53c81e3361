"""Foreign and unreadable records in events, against a real broker: set aside, listed, skipped."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result
from confluent_kafka import Producer

import headwater
from headwater.cli import cli
from headwater.errors import UnsupportedFormat
from headwater.fleet.failures.audit import read_audit
from headwater.recovery.replay import history
from headwater.recovery.verify import Verified, verify
from headwater.wire import MARKER
from streams.snapshots import Timing
from tests.support.clusters import Kafka, fresh_config
from tests.support.processes import await_logged, environment, eventually
from tests.support.sessions import append
from tests.support.stage import PATIENCE_S, Stage, compacting

pytestmark = pytest.mark.kafka

QUICK = Timing(commit_s=0.05, parked_s=0.1, fenced_s=0.1)
LARGE = 1_047_000
"""A broker takes little more in one message."""


@pytest.fixture
def stage(headwater_kafka: Kafka) -> Iterator[Stage]:
    """One partition of agents."""
    made = Stage(fresh_config(headwater_kafka, partitions=1))
    yield made
    made.close()


def produce(stage: Stage, key: bytes, value: bytes) -> int:
    """Write a record to events with another application's producer; its offset."""
    offsets: list[int] = []
    producer = Producer(
        {"bootstrap.servers": stage.config.bootstrap_servers, "message.max.bytes": LARGE + 1000}
    )
    producer.produce(
        stage.config.topic("events"), value, key, 0,
        lambda _, message: offsets.append(message.offset() or 0),
    )  # fmt: skip
    producer.flush(30)
    return offsets[0]


def run(stage: Stage, *arguments: str, code: int = 0) -> Result:
    """A command that must exit with ``code``."""
    result = CliRunner().invoke(cli, arguments, env=environment(stage.config))
    assert result.exit_code == code, result.output
    return result


def run_json(stage: Stage, *arguments: str) -> Any:
    """What a command prints as JSON."""
    return json.loads(run(stage, *arguments, "--json").stdout)


def test_a_foreign_record_of_any_size_stops_no_compactor(stage: Stage) -> None:
    """The dead letter keeps the beginning of it, and no terminal is steered by what it holds."""
    with compacting(stage.config, timing=QUICK):
        stage.say("a", "1")
        offset = produce(stage, b"\x1b[31moops", b"\x1b" * LARGE)
        stage.say("a", "2")
        stage.await_end()
    (letter,) = run_json(stage, "dead-letters")
    assert (letter["offset"], letter["value_bytes"], letter["whole"]) == (offset, LARGE, False)
    for arguments in (["dead-letters"], ["dead-letters", "show", f"events[0]@{offset}"]):
        shown = run(stage, *arguments).stdout
        assert "oops" in shown and "\x1b" not in shown
    run(stage, "dead-letters", "show", "0@999", code=3)
    stage.check()


def test_a_parked_partition_goes_on_behind_skipped_records(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    """An agent's own record of a newer schema, as large as can be, and a foreign one."""
    author, body = stage.author("a"), os.urandom(LARGE - 100)
    stage.say("a", "1")
    newer = author.newer(body)
    with compacting(stage.config, timing=QUICK) as compactor, headwater.connect(stage.config) as hw:
        offset = produce(stage, b"a", newer)
        stage.write("order-17", MARKER + b"notours!" + b"\x02\x04hi")
        stage.say("a", "2")
        eventually(
            lambda: any(each.parked for each in compactor.stats().partitions.values()),
            PATIENCE_S,
            "the partition is parked",
        )
        command = f"headwater skip-record 0@{offset}"
        assert command in run(stage, "doctor", code=1).output
        await_logged(caplog, command)
        with pytest.raises(UnsupportedFormat):
            hw.recover("a")

        dry = run_json(stage, "skip-record", f"0@{offset}", "--all", "--dry-run")
        assert [record["key"] for record in dry["records"]] == ["a", "order-17"]
        run(stage, "skip-record", f"0@{offset}", "--yes", code=2)
        run(stage, "skip-record", "0@0", "--yes", "--reason", "readable", code=3)
        run(stage, "skip-record", f"0@{offset}", "--all", "--yes", "--reason", "rolled back")

        recovered = hw.recover("a")
        assert (recovered.head.hash, recovered.version) == (author.hash, 3)
        outcomes = [entry.outcome for entry in history(hw._recovery, "a")]
        assert outcomes[-2:] == ["not applicable", "admitted"]
        with hw.agent("a") as agent:
            append(agent, "3")
        stage.await_end()
        for each in verify(hw._recovery):
            assert isinstance(each, Verified) and each.ok, each
    stage.check()
    (kept,) = read_audit(stage.config)
    assert (kept.action, kept.reason) == ("records.skipped", "rolled back")
    shown = run_json(stage, "dead-letters", "show", f"0@{offset}")
    assert base64.b64decode(shown["value_base64"]) == newer
    assert "rolled back" in shown["reason"]
