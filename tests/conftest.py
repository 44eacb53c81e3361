"""What all tests share."""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from headwater import Config
from headwater.client import lifetime
from headwater.kafka import clients
from headwater.local import kafka_or_existing
from headwater.local.settings import running_properties
from headwater.process import startup
from tests.support.clusters import delete_fresh_topics

pytest_plugins = [
    "tests.suite.plugin",
    "tests.support.ci",
    "tests.support.scheduling",
    "tests.support.stalls",
]

# Machines are shared: how long an example takes says nothing about the code.
EXAMPLES = 100 if os.environ.get("HEADWATER_TEST_ALL") else 40
settings.register_profile(
    "headwater",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
    max_examples=EXAMPLES,
)
settings.load_profile("headwater")


# A shell ignores SIGINT for its background jobs, and so would every process that tests start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    with contextlib.suppress(ValueError):  # not in the main thread
        signal.signal(signal.SIGINT, signal.default_int_handler)

# An HTTPServer looks its own name up when it binds, which takes 35 s or more on macOS runners.
socket.getfqdn = lambda name="": name or "localhost"

# Test data need not survive a power cut. `Config(...)` reads no variable, so its default changes.
os.environ["HEADWATER_DISK_SYNC"] = "false"
Config.__init__.__kwdefaults__["disk_sync"] = False

QUIET_BROKER = running_properties(1) | {
    "log.cleaner.backoff.ms": "500",
    "broker.session.timeout.ms": "60000",  # or a starved broker is fenced by its own controller
}


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector off what is imported: a pass over it can outlast a lease."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_runtest_logreport(report):
    """Name a failure at once: a run that is killed prints no summary."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        print(
            f"\nFAILED {report.nodeid}\n{report.longreprtext[-1500:]}",
            file=sys.__stdout__,
            flush=True,
        )


def pytest_runtest_setup(item):
    if sys.version_info >= (3, 15) and item.get_closest_marker("faust"):
        pytest.skip("the extra `streams` has no build for this Python")


@pytest.fixture(scope="session")
def shared_broker():
    """The broker, at a higher priority than the tests and the processes that they start. With an
    equal share of a busy machine, it can stall for longer than a lease.
    """
    with kafka_or_existing(properties=QUIET_BROKER) as kafka:
        os.nice(5)
        yield kafka


@pytest.fixture(scope="module")
def headwater_kafka(shared_broker):
    """The shared broker, on which a module's topics are deleted after its last test."""
    yield shared_broker
    delete_fresh_topics(shared_broker)


def _restored_levels() -> Iterator[None]:
    """Commands that run in this process set levels; they are for their own time only."""
    before = {name: logging.getLogger(name).level for name in _ours()}
    yield
    for name in _ours():
        logging.getLogger(name).setLevel(before.get(name, logging.NOTSET))


loggers = pytest.fixture(_restored_levels, autouse=True, name="loggers")
module_loggers = pytest.fixture(
    _restored_levels, autouse=True, name="module_loggers", scope="module"
)


@pytest.fixture(autouse=True, scope="session")
def _near_on_a_busy_machine():
    """Or the load would decide how many clients and records a test counts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("headwater.kafka.health.round_trips._DISTANT_S", 0.03)
        yield


@pytest.fixture(params=["near", "distant"])
def either_distance(request, monkeypatch):
    """Reads are made in turn, or overlap, however fast the broker answers."""
    monkeypatch.setattr("headwater.kafka.health.round_trips._clusters", {})
    limit_s = 0 if request.param == "distant" else float("inf")
    monkeypatch.setattr("headwater.kafka.health.round_trips._DISTANT_S", limit_s)


@pytest.fixture(autouse=True)
def client_log():
    """What librdkafka repeated during a test's outage belongs to the log of that test."""
    yield
    clients._client_log.summarise()


@pytest.fixture(autouse=True, scope="module")
def closed_connections():
    """A connection that stays open keeps logging once its brokers are gone."""
    yield
    left = [each for each in list(lifetime._connections) if each._blocked is None]
    for each in left:
        each.close()
    assert not left, "this module did not close its connections"


def _ours() -> list[str]:
    return [name for name in logging.root.manager.loggerDict if name.startswith("headwater")]


@pytest.fixture(scope="session")
def postgres_url() -> Iterator[str]:
    """A real, empty PostgreSQL, shared by the whole session."""
    from tests.support.postgres import NoPostgres, postgres

    with contextlib.ExitStack() as stack:
        try:
            url = stack.enter_context(postgres())
        except NoPostgres as error:
            pytest.skip(f"no PostgreSQL can be had: {error}")
        yield url


@pytest.fixture(autouse=True)
def _not_a_program_of_headwater() -> None:
    """An earlier test may have called a program's ``main`` in this process."""
    startup.is_own_program.clear()
