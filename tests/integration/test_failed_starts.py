"""A service tries again after an outage at its start, so a failed start must leave nothing. A
forgotten member of a group would keep its partitions from the next attempt for five minutes.
"""

import gc
import threading
from contextlib import closing, suppress
from itertools import count

import pytest

import headwater
from headwater.consumers.backup.job import Backup
from headwater.consumers.detectors.service import DetectionService
from headwater.consumers.strategies.app import built_in
from headwater.consumers.strategies.service import RecoveryService
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.groups.membership import GroupMember
from headwater.kafka.topics.setup import connect_fleet
from headwater.node.node import Node, NodeSettings
from headwater.streams.snapshots.compactor import Compactor
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(600)]


def run_node(config, _):
    with closing(Node(config, {}, NodeSettings())) as node:
        node.start()


STARTS = {
    "compactor": lambda config, stop: Compactor(config).run(stop),
    "detector": lambda config, stop: DetectionService(config).run(stop),
    "strategies": lambda config, stop: RecoveryService(config, built_in()).run(stop),
    "backup": lambda config, stop: Backup(config, open_tier(f"memory:{config.prefix}")).run(stop),
    "node": run_node,
}


class Outage:
    """Lets the calling thread make so many clients or surveys, and refuses the next."""

    def __init__(self, monkeypatch):
        self.left, self._thread = 0, threading.current_thread()
        for owner, name in ((clients, "_create"), (OffsetSurvey, "firsts")):
            monkeypatch.setattr(owner, name, self._refusing(getattr(owner, name)))

    def _refusing(self, real):
        def call(*args, **options):
            if threading.current_thread() is self._thread:
                self.left -= 1
                if self.left == -1:
                    raise headwater.Unavailable("an outage")
            return real(*args, **options)

        return call


@pytest.fixture
def members(monkeypatch):
    """The members of groups that have not left."""
    joined, join, close = set(), GroupMember._join, GroupMember.close
    monkeypatch.setattr(GroupMember, "_join", lambda self, how: (join(self, how), joined.add(self)))
    monkeypatch.setattr(GroupMember, "close", lambda self: (close(self), joined.discard(self)))
    return joined


@pytest.mark.parametrize("service", STARTS)
def test_a_start_that_fails_anywhere_leaves_no_member_and_no_thread(
    headwater_kafka, monkeypatch, members, service
):
    config, stop = fresh_config(headwater_kafka, partitions=1), threading.Event()
    connect_fleet(config)
    stop.set()
    outage, before = Outage(monkeypatch), set(threading.enumerate())

    def new_threads():
        return set(threading.enumerate()) - before

    gc.disable()  # a service seldom makes a full collection
    try:
        for allowed in count():
            outage.left = allowed
            with suppress(headwater.Unavailable):
                STARTS[service](config, stop)
            assert not members, f"after {allowed} clients"
            eventually(lambda: not new_threads(), 60, lambda: f"{new_threads()} are left")
            if outage.left >= 0:
                break
    finally:
        gc.enable()
    assert allowed > 1
