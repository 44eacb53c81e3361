"""librdkafka's log lines while brokers are away: the first of each kind, the rest counted."""

from __future__ import annotations

import logging

import pytest

from headwater.kafka.health.client_log import ClientLog
from tests.support.processes import eventually

REFUSED = "{0}/1: Connect to ipv4#{0} failed: Connection refused (after {1}ms in state CONNECT)"


@pytest.fixture
def target(caplog: pytest.LogCaptureFixture) -> logging.Logger:
    """A logger as commands leave it."""
    caplog.set_level(logging.INFO, "headwater.test")
    return logging.getLogger("headwater.test")


def refuse(log: ClientLog, address: str, client: int, attempts: int = 1) -> None:
    """A client's attempts to reach a broker that is away."""
    for number in range(attempts):
        text = REFUSED.format(address, number)
        log.log(logging.ERROR, "%s [%s] %s", "FAIL", f"n#producer-{client}", text)


def test_repeated_lines_are_counted(
    target: logging.Logger, caplog: pytest.LogCaptureFixture
) -> None:
    """Of two brokers that are away and 50 clients that try, four lines tell everything."""
    log = ClientLog(target, window_s=3600)
    for client in range(50):
        refuse(log, "127.0.0.1:9092", client, attempts=10)
        refuse(log, "127.0.0.1:9093", client)
    assert [record.levelno for record in caplog.records] == [logging.ERROR] * 2
    log.summarise()
    assert len(caplog.records) == 4
    assert "499 more lines like this one: FAIL [n#producer-49] 127.0.0.1:9092" in caplog.text
    assert "49 more lines like this one: FAIL [n#producer-49] 127.0.0.1:9093" in caplog.text


def test_other_lines_are_passed_on_meanwhile(
    target: logging.Logger, caplog: pytest.LogCaptureFixture
) -> None:
    """A flood of one kind hides no line of another."""
    log = ClientLog(target, window_s=3600)
    refuse(log, "127.0.0.1:9092", 1, attempts=100)
    log.log(logging.ERROR, "%s [%s] %s", "FENCED", "n#producer-1", "Producer was fenced")
    assert [record.getMessage()[:6] for record in caplog.records] == ["FAIL [", "FENCED"]


def test_a_summary_comes_when_the_lines_have_ended(
    target: logging.Logger, caplog: pytest.LogCaptureFixture
) -> None:
    """No further line is needed for it, and the next trouble is reported at once again."""
    log = ClientLog(target, window_s=0.05)
    refuse(log, "127.0.0.1:9092", 1, attempts=3)
    eventually(lambda: "2 more lines like this one" in caplog.text, 10, "the summary")
    eventually(lambda: not log._kinds, 10, "the end of it")
    before = len(caplog.records)
    refuse(log, "127.0.0.1:9092", 2)
    assert "producer-2" in caplog.records[before].getMessage()


def test_everything_is_passed_on_for_debugging(
    target: logging.Logger, caplog: pytest.LogCaptureFixture
) -> None:
    """`-vv` leaves nothing out."""
    target.setLevel(logging.DEBUG)
    refuse(ClientLog(target, window_s=3600), "127.0.0.1:9092", 1, attempts=5)
    assert len(caplog.records) == 5
