"""The smaller parts of a node: kinds, statistics, resource limits, addresses, peers."""

from __future__ import annotations

import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar

import pytest

import headwater
from headwater.concurrency.clock import wall_ms
from headwater.config.convert import as_address
from headwater.errors import ConfigError
from headwater.fleet.latency import bucket_of, quantile_ms
from headwater.node.hosted import HostedAgent, StepStatistics, kind_of, load_kinds
from headwater.node.monitoring.health import PeerHealth
from headwater.node.monitoring.resources import _lowest_memory_limit, cpu_limit, groups


class Writer(HostedAgent):
    deadline = timedelta(seconds=2)
    pause = timedelta(milliseconds=10)
    transitions: ClassVar = {"new": ["working"], "working": ["working", "done"]}

    async def step(self, agent: Any) -> None:
        """Nothing."""


class Reader(HostedAgent):
    kind = "reader-2"

    def step(self, agent: Any) -> None:
        """Nothing."""


class Empty(HostedAgent):
    """Has no step."""


def test_the_settings_of_a_kind_come_from_its_class() -> None:
    writer, reader = kind_of(Writer), kind_of(Reader)
    assert (writer.name, writer.is_async, writer.deadline_s, writer.pause_s) == (
        "Writer", True, 2, 0.01,
    )  # fmt: skip
    assert writer.transitions["working"] == ["working", "done"]
    assert (reader.name, reader.is_async, reader.deadline_s) == ("reader-2", False, 60)


def test_invalid_classes_are_refused() -> None:
    with pytest.raises(ConfigError, match="no step"):
        kind_of(Empty)
    with pytest.raises(ConfigError, match="deadline"):
        kind_of(type("Bad", (Writer,), {"deadline": timedelta(0)}))


def test_classes_are_found_by_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """``module:Class`` names one, ``module`` all that it defines, also in the current directory."""
    (tmp_path / "mine_to_host.py").write_text(
        "from headwater import HostedAgent\n"
        "class A(HostedAgent):\n    def step(self, agent): ...\n"
        "class B(HostedAgent):\n    async def step(self, agent): ...\n"
        "class Other: ...\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert set(load_kinds(["mine_to_host"])) == {"A", "B"}
    assert set(load_kinds(["mine_to_host:B", "mine_to_host:B"])) == {"B"}
    for spec, what in (
        ("no_such_module:A", "cannot import"),
        ("mine_to_host:Other", "no subclass of HostedAgent"),
        ("mine_to_host:C", "no subclass of HostedAgent"),
        ("json", "defines no subclass"),
    ):
        with pytest.raises(ConfigError, match=what):
            load_kinds([spec])


def test_importing_headwater_does_not_import_what_only_nodes_need() -> None:
    """A client may not have aiohttp and psutil."""
    code = (
        "import sys, headwater\nheadwater.HostedAgent, headwater.DONE, headwater.connect\n"
        "print([n for n in ('aiohttp', 'psutil') if n in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
    assert repr(headwater.DONE) == "headwater.DONE"


def test_durations_are_counted_in_buckets_of_nine_percent() -> None:
    assert [bucket_of(ms) for ms in (0.5, 1, 2, 1000)] == [-8, 0, 8, 79]
    assert bucket_of(0) == bucket_of(1e-9)
    statistics = StepStatistics()
    for seconds in (0.001, 0.001, 1):
        statistics.completed(seconds)
    statistics.failed()
    statistics.timed_out()
    assert statistics.latency() == [(0, 2), (79, 1)]
    assert 1 < quantile_ms(dict(statistics.latency()), 0.5) < 1.1
    assert (statistics.steps, statistics.errors, statistics.timeouts) == (3, 1, 1)


def test_the_lowest_limit_counts(tmp_path: Path) -> None:
    (tmp_path / "memory.max").write_text("max\n")
    (tmp_path / "cpu.max").write_text("max 100000\n")
    unbounded, cores = _lowest_memory_limit(tmp_path)[0], cpu_limit(tmp_path)
    assert unbounded > 1 << 20
    (tmp_path / "memory.max").write_text("1048576\n")
    (tmp_path / "cpu.max").write_text("50000 100000\n")
    assert _lowest_memory_limit(tmp_path)[0] == 1 << 20
    assert cpu_limit(tmp_path) == min(cores, 0.5)


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ("0::/a/b\n", ["a/b", "a", "", "", "memory"]),
        ("5:cpu,cpuacct:/x\n7:memory:/y\n", ["memory/y", "memory", "", "memory"]),
    ],
)
def test_control_groups_are_found_for_both_versions(
    tmp_path: Path, own: str, expected: list[str]
) -> None:
    (tmp_path / "self").write_text(own)
    found = list(groups(tmp_path, "memory", tmp_path / "self"))
    assert found == [tmp_path / each if each else tmp_path for each in expected]


def test_addresses() -> None:
    assert as_address("127.0.0.1:0", "listen") == ("127.0.0.1", 0)
    assert as_address("[::1]:8080", "listen") == ("::1", 8080)
    for bad in ("", "8080", "host:", "host:http", ":80", "host:70000"):
        with pytest.raises(ConfigError):
            as_address(bad, "listen")


def test_a_neighbour_is_unreachable_after_three_failures() -> None:
    """One lost answer says nothing yet. Failures are counted since the last answer."""
    peer = PeerHealth("n2")
    peer.failed()
    assert (peer.report().failures, peer.report().answered_at) == (1, 0)
    peer.answered(0.002)
    answered = peer.report()
    assert (answered.rtt_ms, answered.failures) == (2, 0)
    assert abs(answered.answered_at - wall_ms()) < 60_000
    peer.failed()
    peer.failed()
    assert peer.report().reachable
    assert peer.report().rtt_ms == -1
    peer.failed()
    assert not peer.report().reachable
    assert (peer.report().failures, peer.report().answered_at) == (3, answered.answered_at)
    peer.answered(0.001)
    assert peer.report().reachable
