"""The release of format 2 and this one side by side, while agents of both change their states."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import headwater
from headwater.errors import OutdatedService
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.processes import environment, eventually, programs
from tests.support.typed_values import TYPES, VALUES

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(400)]

ROOT = Path(__file__).parents[2]
FORMAT_2 = "78f022e"
PROCESSES = {
    "compactor": ["compact"],
    "detector": ["detect", "--audit-after", "1s"],
    "strategies": ["heal"],
    "node": ["node", "run", "counting:Counter"],
}
COUNTING = """
import dataclasses, datetime, headwater

@dataclasses.dataclass
class Total:
    count: int

class Counter(headwater.HostedAgent):
    pause = datetime.timedelta(milliseconds=20)
    types = [Total]

    def step(self, agent):
        with agent.change() as state:
            state.messages.append(state.step)
            state.step += 1
            if hasattr(headwater, "StoredObject"):
                state.metadata.setdefault("total", Total(0)).count += 1
"""


@pytest.fixture
def old_tree(tmp_path):
    command = ["git", "archive", FORMAT_2, "src", "streams", "consumers", "schemas"]
    try:
        archive = subprocess.check_output(command, cwd=ROOT)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and commit {FORMAT_2}")
    (tree := tmp_path / "old").mkdir()
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    return tree


@contextmanager
def load(hw):
    """Changes of plain values, of which none may fail or be lost."""
    stop = threading.Event()

    def write():
        count = 0
        with hw.agent("plain") as agent:
            while not stop.wait(0.01):
                with agent.change() as state:
                    state.messages.append(count)
                count += 1
        return count

    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
    assert hw.recover("plain").state.messages == list(range(written.result()))


def refusal(hw):
    """Why format 3 cannot be written; empty once it was."""
    try:
        with hw.agent("typed") as agent, agent.change() as state:
            state.task = VALUES
    except OutdatedService as error:
        return str(error)
    return ""


def test_a_rolling_upgrade_under_load(headwater_kafka, old_tree, tmp_path):
    config = fresh_config(headwater_kafka, partitions=2, lease="20s", profile="default")
    (tmp_path / "counting.py").write_text(COUNTING)
    old, new = (
        {
            "PYTHONPATH": f"{tree / 'src'}:{tree}:{tmp_path}",
            "PYTHONSAFEPATH": "1",
            "XDG_DATA_HOME": str(tmp_path),
        }
        for tree in (old_tree, ROOT)
    )

    def cli(release, *arguments):
        command = [sys.executable, "-m", "headwater", *arguments]
        return subprocess.check_output(command, env=environment(config) | release)

    def hosted():
        return hw.recover("hosted").state

    with headwater.connect(config, types=TYPES) as hw, programs(config, tmp_path) as started:
        # The older processes meet format 3 all the same, as after a downgrade.
        with hw.agent("hosted") as agent, agent.change() as state:
            state.data = VALUES
        running = {n: started.start(n, "headwater", task, **old) for n, task in PROCESSES.items()}
        with load(hw):
            eventually(lambda: all(n in refusal(hw) for n in running), 90, "all are named", 1)
            cli(old, "start", "hosted", "--kind", "Counter")
            eventually(lambda: hosted().step > 200, 90, "the older node runs the agent", 1)
            for name, task in PROCESSES.items():
                assert f"'{name}'" in refusal(hw)
                running[name].end()
                running[name] = started.start(name, "headwater", task, **new)
                assert f"'{name}'" not in refusal(hw)
            assert not refusal(hw)
            eventually(lambda: "total" in hosted().metadata, 90, "the new node continues", 1)
        running["node"].end()
        await_compacted(config, hw.partitions)

        found = hw.recover("hosted")
        assert found.state.data == VALUES
        assert found.state.messages == list(range(found.state.step))
        assert found.version == found.state.step + 1  # it was never restored
        assert found.state.metadata["total"].fields["count"] > 0
        shown = json.loads(cli(old, "show", "hosted", "--json"))
        assert (shown["state_hash"], shown["inapplicable"]) == (found.state_hash.hex(), 0)
        for release in (old, new):
            cli(release, "verify")
        assert b"STATE_CORRUPTION" not in cli(new, "failures", "--all", "--json")
