"""`headwater up` in its own process: the services work, and never outlive it."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

import headwater
from headwater import Config
from headwater.backup.pin import read_pins
from headwater.cli.errors import Exit
from headwater.local import prepare
from headwater.log.chain import partition_of
from headwater.recovery.fallbacks import BACKUP
from tests.support.console import fetch
from tests.support.damage import erase_partition
from tests.support.processes import eventually
from tests.support.progress import STARTUP

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 90


@dataclass
class Up:
    """A running `headwater up`, with its log."""

    process: subprocess.Popen[str]
    config: Config
    log: Path

    @property
    def children(self) -> list[psutil.Process]:
        """All of its descendants."""
        return list(psutil.Process(self.process.pid).children(recursive=True))

    def compactor(self) -> psutil.Process | None:
        """The process of the compactor and the other services, if it is running."""
        for each in self.children:
            if "compactor" in each.cmdline():
                return each
        return None


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Up]:
    """`headwater up` with temporary data, once it has printed the address."""
    prepare()
    log = tmp_path / "stderr"
    environment = {name: value for name, value in os.environ.items() if "HEADWATER" not in name}
    environment |= {
        "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}:{STARTUP}",
        "XDG_DATA_HOME": str(tmp_path),
        "HEADWATER_DISK_SYNC": "false",
    }
    with log.open("wb") as stderr:
        process = subprocess.Popen(
            [sys.executable, "-m", "headwater", "up", "--temporary", "--partitions", "2"],
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            env=environment,
        )
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line.startswith("export HEADWATER_BOOTSTRAP_SERVERS="), log.read_text()
    address = line.strip().partition("=")[2]
    yield Up(process, Config(bootstrap_servers=address, profile="fast"), log)
    process.stdout.close()
    process.kill()
    process.wait()


def gone(processes: list[psutil.Process]) -> Callable[[], bool]:
    """A condition: none of these processes is running."""
    return lambda: (
        not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in processes)
    )


def snapshots(config: Config) -> int:
    """The number of snapshots from which the agent is recovered."""
    with headwater.connect(config) as hw:
        return hw.recover("a").snapshots


def publish(config: Config) -> None:
    """Make one more change of the agent."""
    with headwater.connect(config) as hw, hw.agent("a") as agent, agent.change() as state:
        state.step += 1


def test_up_restarts_services_and_ctrl_c_stops_them(up: Up) -> None:
    """The compactor writes snapshots, and is restarted when it is killed."""
    publish(up.config)
    eventually(lambda: snapshots(up.config) > 0, PATIENCE_S, "no snapshot was taken")
    eventually(
        lambda: "The console is at" in up.log.read_text(),
        PATIENCE_S,
        "the console is not announced",
    )
    console, token = re.search(r"console is at (\S+)/\?token=(\w+)", up.log.read_text()).groups()
    login = f"Bearer {token}"
    assert fetch(f"{console}/agents").status == 401
    eventually(
        lambda: 'href="/agents/a"' in fetch(f"{console}/agents", Authorization=login).text,
        PATIENCE_S,
        "not in the console",
    )
    first = up.compactor()
    assert first is not None
    first.kill()
    eventually(
        lambda: "services: killed by SIGKILL" in up.log.read_text(), PATIENCE_S, "not noticed"
    )
    eventually(
        lambda: (found := up.compactor()) and found.pid != first.pid,
        PATIENCE_S,
        "not started again",
    )
    eventually(
        lambda: 'href="/agents/a"' in fetch(f"{console}/agents", Authorization=login).text,
        PATIENCE_S,
        "no console again",
    )
    children = up.children
    assert len(children) >= 4  # broker, compactor, and a watchdog for each
    up.process.send_signal(signal.SIGINT)
    assert up.process.wait(PATIENCE_S) == Exit.INTERRUPTED
    eventually(gone(children), PATIENCE_S, "something outlived `up`")


@pytest.mark.long
@pytest.mark.faust
def test_a_lost_state_is_recovered_from_the_backup_of_up(up: Up) -> None:
    """`up` runs the whole system, and other processes find its backup without a setting."""
    command = [sys.executable, "-m", "headwater", "recover", "a", "--json"]
    for name in ("retention", "detector", "strategies", "backup", "insights"):
        assert any(name in each.cmdline() for each in up.children), name
    publish(up.config)
    partition = partition_of(b"a", 2)

    def copied() -> bool:
        return any(pin.snapshots for pin in read_pins(up.config, [partition]))

    eventually(copied, PATIENCE_S, "the agent was not backed up")
    erase_partition(up.config, partition)
    environment = os.environ | {"HEADWATER_BOOTSTRAP_SERVERS": up.config.bootstrap_servers}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    (found,) = json.loads(done.stdout)
    assert found["tried"][-1]["layer"] == BACKUP


@pytest.mark.long
def test_no_process_outlives_a_sigkill(up: Up) -> None:
    """Neither broker nor services nor watchdogs."""
    children = up.children
    assert up.compactor() is not None
    up.process.kill()
    eventually(gone(children), PATIENCE_S, "something outlived `up`")


@pytest.mark.long
def test_sigterm_stops_everything_and_exits_with_0(up: Up) -> None:
    """As a supervisor expects."""
    children = up.children
    up.process.terminate()
    assert up.process.wait(PATIENCE_S) == Exit.OK
    eventually(gone(children), PATIENCE_S, "something outlived `up`")
