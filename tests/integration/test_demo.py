"""The demo on a real Kafka: as it is, sabotaged, interrupted, and killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient

from headwater import __version__
from headwater.local import ExistingKafka, LocalKafka
from tests.support.mutated import mutated
from tests.support.processes import count_down
from tests.support.progress import STARTUP

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.timeout(300)]

ROOT = Path(__file__).resolve().parent.parent.parent
SMALL = ("--agents", "4", "--workers", "2", "--steps", "40", "--json")
Kafka = LocalKafka | ExistingKafka


@contextmanager
def demo(
    kafka: Kafka, tmp_path: Path, *options: str, **variables: str
) -> Iterator[subprocess.Popen[str]]:
    """A running demo on this Kafka; it is killed if it has not ended by then."""
    path = os.pathsep.join([str(ROOT / "src"), str(ROOT), str(STARTUP)])
    given = {"HEADWATER_BOOTSTRAP_SERVERS": kafka.bootstrap_servers, "PYTHONPATH": path}
    with subprocess.Popen(
        [sys.executable, "-m", "headwater", "demo", *SMALL, *options],
        cwd=tmp_path,
        env={**os.environ, **given, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def finish(
    kafka: Kafka, tmp_path: Path, *options: str, **variables: str
) -> tuple[int, dict[str, Any], str]:
    """Run the demo to its end: exit code, result, and what it said."""
    with demo(kafka, tmp_path, *options, **variables) as process:
        out, said = process.communicate(timeout=240)
    assert out, said
    return process.returncode, json.loads(out), said


def demo_topics(kafka: Kafka) -> set[str]:
    """The topics that demos have made and not deleted."""
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap_servers})
    return {name for name in admin.list_topics(timeout=10).topics if "-demo-" in name}


@pytest.mark.long
def test_nothing_is_lost_and_nothing_done_twice(headwater_kafka: Kafka, tmp_path: Path) -> None:
    """A node and a compactor are killed in mid-work, and every state is that of a calm run."""
    before = demo_topics(headwater_kafka)
    status, result, said = finish(headwater_kafka, tmp_path)
    assert result["problems"] == [], said
    assert status == 0
    assert (result["repeated"], result["lost"], result["hash_equal"]) == (0, 0, True)
    assert result["versions"]["headwater"] == __version__ and f"version {__version__}" in said
    kills = {kill["who"]: kill for kill in result["kills"]}
    assert kills.keys() == {"compactor-1", "worker-2"}
    orphans = set(kills["worker-2"]["agents"])
    assert orphans
    for agent in result["agents"]:
        assert agent["steps"] == agent["planned"] >= 10
        assert (agent["recovery_ms"] is not None) == (agent["id"] in orphans)
    begun = {step.partition(" ")[0] for step in kills["worker-2"]["open_steps"]}
    assert result["restarted"] <= len(begun)
    assert result["compactor"]["caught_up"]
    assert result["audit"]["files"] >= result["audit"]["verified"] > 0
    assert demo_topics(headwater_kafka) == before
    failures = {each["component"]: each for each in result["failures"]}
    assert failures["compactor:compactor-1"]["resolved"]
    node = failures["node:worker-2"]
    assert (node["type"], node["status"]) == ("NODE_FAILURE", "SUCCEEDED")
    assert node["description"] in said and node["message"] in said
    assert result["failures_detected"] == len(result["failures"])
    assert result["failures_detected"] >= result["failures_resolved"] >= 2


@pytest.mark.long
def test_the_smallest_demo_kills_both_in_mid_work(headwater_kafka: Kafka, tmp_path: Path) -> None:
    """Nor does it take the options of the user's services, with which these would not start."""
    own = {"HEADWATER_WEBHOOK": "no url", "HEADWATER_SLACK_WEBHOOK": "no url"}
    status, result, said = finish(headwater_kafka, tmp_path, "--agents=1", "--steps=10", **own)
    assert status == 0, said
    assert [kill["agents"] for kill in result["kills"]] == [["auditor-1"], []]
    assert result["recovery_ms"] > 0 and result["compactor"]["resumed_ms"] > 0


@pytest.mark.long
def test_only_the_strategy_moves_agents(headwater_kafka: Kafka, tmp_path: Path) -> None:
    """If it gives up, the demo fails with its reason."""
    before = demo_topics(headwater_kafka)
    with demo(headwater_kafka, tmp_path, **mutated("demo-strategy-idle")) as process:
        _, said = process.communicate(timeout=240)
    assert process.returncode == 1
    assert "ESCALATED for node:worker-2: moves nothing" in said
    assert "continues with step" not in said
    assert demo_topics(headwater_kafka) == before


@pytest.mark.long
def test_sabotage_is_detected(headwater_kafka: Kafka, tmp_path: Path) -> None:
    """One step of each agent is dropped, done twice, or altered: the demo reports it and fails."""
    status, result, _ = finish(headwater_kafka, tmp_path, **mutated("demo-steps-spoiled"))
    assert status == 1
    found = [(agent["lost"], agent["repeated"]) for agent in result["agents"]]
    assert found == [(1, 0), (0, 1), (0, 0), (1, 0)]
    assert not any(agent["hash_equal"] for agent in result["agents"])
    assert result["problems"]


def await_work(process: subprocess.Popen[str]) -> list[int]:
    """Wait until the agents work; the process ids of the nodes and services."""
    assert process.stderr is not None
    pids: list[int] = []
    said = ""
    for line in process.stderr:
        said += line
        pids += map(int, re.findall(r"\[(\d+)\]", line))
        if "nodes -> events" in line:
            assert len(pids) == 5
            return pids
    raise AssertionError(f"the demo ended before it began:\n{said}")


def gone(pid: int) -> bool:
    """Whether no such process runs; one that has ended and was not waited for does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="looks for processes in /proc")
@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 1), (signal.SIGKILL, -9)]
)
def test_no_process_outlives_the_demo(
    headwater_kafka: Kafka, tmp_path: Path, number: int, status: int
) -> None:
    """None of its processes stays behind; unless it is killed, no topic either."""
    before = demo_topics(headwater_kafka)
    with demo(headwater_kafka, tmp_path) as process:
        pids = await_work(process)
        os.kill(process.pid, number)
        _, said = process.communicate(timeout=120)
        assert process.returncode == status, said
        count_down(lambda: sum(not gone(pid) for pid in pids), 15, f"the processes {pids} end")
    assert number == signal.SIGKILL or demo_topics(headwater_kafka) == before


@pytest.mark.long
def test_a_process_that_ends_by_itself_ends_the_demo(
    headwater_kafka: Kafka, tmp_path: Path
) -> None:
    with demo(headwater_kafka, tmp_path) as process:
        os.kill(await_work(process)[0], signal.SIGKILL)
        _, said = process.communicate(timeout=120)
    assert process.returncode == 1
    assert "worker-1 ended by itself, with status -9" in said
