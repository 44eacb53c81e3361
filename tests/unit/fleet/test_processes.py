"""The check for processes of an older release."""

from types import SimpleNamespace

import pytest

from headwater.concurrency import threads
from headwater.errors import OutdatedService
from headwater.fleet import processes
from headwater.fleet.processes import ProcessView, check_no_outdated
from headwater.fleet.records import ProcessRole


def older_node(sent_at, silent_ms):
    beat = SimpleNamespace(role=ProcessRole.NODE, sent_at=sent_at, lease_ms=60_000)
    process = SimpleNamespace(node_id="n", incarnation=b"n", format=4, mode=None, beat=beat)
    return [ProcessView("n", process=process, silent_ms=silent_ms)]


def check(monkeypatch, reads):
    pauses = []
    monkeypatch.setattr(threads, "pause", pauses.append)
    monkeypatch.setattr(processes, "read_processes", lambda _: reads.pop(0))
    check_no_outdated(None)
    return pauses


def test_a_killed_process_only_delays_the_check_until_its_lease_expires(monkeypatch):
    reads = [older_node(5, silent_ms) for silent_ms in (100, 200, 20_200, 40_200, 60_200)]
    assert check(monkeypatch, reads) == [20, 20, 20]
    assert not reads


def test_a_running_process_is_refused_at_its_next_heartbeat(monkeypatch):
    with pytest.raises(OutdatedService, match="node 'n'"):
        check(monkeypatch, [older_node(5, 100), older_node(5, 600), older_node(700, 10)])
