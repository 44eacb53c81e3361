"""Which records of routes a backup saves, and how many it reads."""

from contextlib import nullcontext

import pytest
from confluent_kafka import Message

from consumers.backup import routes
from consumers.backup.routes import RouteCopier
from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, Kept
from headwater.backup.hosted_routes import load_hosted
from headwater.config import Config
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import DERIVED_HEADERS, labels_record
from headwater.log.lifecycle.causes import PERSON
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, encode_life
from headwater.tiers import open_tier


class LabelSource:
    """Labels in one partition of routes, and life entries."""

    config = Config(bootstrap_servers="nowhere:9092")

    partitions = 1

    def __init__(self):
        self.id, self.records, self.read_records, self.scans = "first", [], 0, 0
        self.entries = {}

    def label(self, name, user, *, is_derived=False):
        value = labels_record(name, {"user": user}).encode() if user else None
        self.records.append(
            Message(
                partition=0, offset=len(self.records), key=f"!labels/{name}".encode(), value=value,
                headers=DERIVED_HEADERS if is_derived else None, timestamp=(1, 5),
            )
        )  # fmt: skip

    def compact(self, name, user):
        self.entries[name] = LifeEntry(has_start=True, labels={"user": user})

    def reading(self, spans):
        return nullcontext()

    def routes_id(self):
        return self.id

    def ends_of(self, topic, partitions):
        return [len(self.records if topic == "routes" else self.entries), *[0] * (partitions - 1)]

    def routes(self, partition, start, until):
        self.read_records += max(0, until - start)
        return self.records[start:until]

    def lives(self, names):
        return {name: self.entries[name] for name in names if name in self.entries}

    def read(self, topic, partition, start, until):
        self.scans += 1
        for offset, (name, life) in enumerate(self.entries.items()):
            yield Kept(INDEX, offset, 0, LIFE_KEY + name.encode(), encode_life(life))


@pytest.fixture
def source(monkeypatch):
    monkeypatch.setattr(routes, "PROGRESS_STEP", 1)
    source = LabelSource()
    for number in range(500):
        source.label(f"old-{number}", "u")
        source.compact(f"old-{number}", "u")
    return source


def saved(source, archive, copier=None):
    source.read_records = source.scans = 0
    copier = copier or RouteCopier(source, archive)
    copier.read()
    copier.save()
    return {each.agent_id.removeprefix("!labels/"): each.reason for each in load_hosted(archive)}


def test_a_new_process_begins_at_the_oldest_act_that_the_index_lacks(source):
    archive = Archive(open_tier("memory:"))
    assert (saved(source, archive), source.read_records, source.scans) == ({}, 500, 1)
    source.label("new", "v")
    source.label("old-1", None)
    source.label("old-2", None, is_derived=True)
    for _ in range(2):
        assert saved(source, archive) == {"new": '{"user":"v"}', "old-1": "{}"}
        assert (source.read_records, source.scans) == (3, 0)
    source.compact("new", "v")
    assert saved(source, archive) == {"old-1": "{}"}
    assert (saved(source, archive), source.read_records) == ({"old-1": "{}"}, 2)


def test_a_running_process_keeps_an_act_until_the_index_has_it(source):
    archive = Archive(open_tier("memory:"))
    copier = RouteCopier(source, archive)
    source.label("new", "v")
    assert saved(source, archive, copier).keys() == {"new"}
    source.label("newer", "w")
    assert (saved(source, archive, copier).keys(), source.read_records) == ({"new", "newer"}, 1)
    source.compact("new", "v")
    assert (saved(source, archive, copier).keys(), source.read_records) == ({"newer"}, 0)


def test_a_topic_that_was_created_again_is_read_from_its_start(source):
    archive = Archive(open_tier("memory:"))
    assert saved(source, archive) == {}
    source.id, source.records = "second", []
    source.label("new", "v")
    for number in range(500):
        source.label(f"old-{number}", "u", is_derived=True)
    assert saved(source, archive).keys() == {"new"}


def test_an_act_is_saved_with_its_cause():
    source, archive = LabelSource(), Archive(open_tier("memory:"))
    value, headers = Route(
        agent_id="a", kind="K", node_id="n", epoch=1, status=RouteStatus.PAUSED,
        reason="a step failed: UpgradeFailed: x", cause=PERSON,
    ).to_message()  # fmt: skip
    source.records.append(
        Message(partition=0, offset=0, key=b"a", value=value, headers=headers, timestamp=(1, 5))
    )
    saved(source, archive)
    assert [each.route().cause for each in load_hosted(archive)] == [PERSON]
