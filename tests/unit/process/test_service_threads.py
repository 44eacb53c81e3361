"""Services that share a process fail, start again and stop independently."""

import threading

import pytest

from headwater.errors import ConfigError
from headwater.process.service_threads import hosting
from tests.support.processes import eventually


@pytest.mark.parametrize("error", [KeyError("x"), ConfigError("x"), SystemExit(1), None])
def test_a_service_starts_again_alone(error, monkeypatch, caplog):
    monkeypatch.setattr("headwater.concurrency.loops._RETRY_S", 0.01)
    steady, failing, ended = [], [], []

    def continues(stop):
        steady.append(stop)
        stop.wait()
        ended.append("steady")

    def fails_twice(stop):
        failing.append(stop.is_set())
        if len(failing) > 2:
            stop.wait()
            ended.append("failing")
            return
        stop.set()  # as the backup and the console do
        if error is not None:
            raise error

    with hosting({"steady": continues, "failing": fails_twice}):
        eventually(lambda: steady and len(failing) == 3, 60, "it runs a third time")
        assert failing == [False] * 3
        assert [stop.is_set() for stop in steady] == [False]
    assert sorted(ended) == ["failing", "steady"]
    assert "failing failed, and starts again in 0.02 s" in caplog.text


def test_a_later_service_delays_neither_the_others_nor_the_end(monkeypatch):
    monkeypatch.setattr("headwater.process.service_threads._LATER_S", 3600.0)
    ran = []
    services = {name: lambda stop, name=name: ran.append(name) or stop.wait() for name in "ab"}
    with hosting(services, later=["a"]):
        eventually(lambda: "b" in ran, 60, "the other one runs")
    assert ran == ["b"]


def test_the_end_does_not_wait_for_a_back_off(monkeypatch):
    monkeypatch.setattr("headwater.concurrency.loops.back_off", lambda *_: 3600.0)
    failed = threading.Semaphore(0)

    def fails(stop):
        failed.release()
        raise KeyError("x")

    with hosting({"failing": fails}):
        assert failed.acquire(timeout=60)
    assert not failed.acquire(blocking=False)
