"""A partial restore names what it lacks, and leaves nothing that refers to it."""

import pytest

from headwater.backup.restore.cluster import plan_restore
from headwater.backup.restore.life_entries import entry_of, read_index, routes_of
from headwater.backup.restore.losses import LOST_ERROR
from headwater.backup.verify import states_of
from headwater.log.fold import new_agent
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, encode_life
from headwater.log.messages.inboxes import InboxChange, inbox_id, messages_of
from headwater.state.patch import SET
from headwater.state.runtime.entries import RUNTIME
from headwater.state.runtime.inbox import InboxCursor, StoredMessage
from headwater.state.runtime.lifecycle import StartRecord
from headwater.state.values.codec import pack, unpack
from tests.support.backup import Bench
from tests.support.compaction import STARTS, Author
from tests.support.rig import Rig

INBOX = inbox_id("parent", 1)
PARENT = {"children": {"child": "K", "taken": "K"}, "awaited": {"child": 0}}
PARENT |= {"start": StartRecord("K", {})._asdict(), "inbox": [700, [], [], []]}
CHILD = {"start": StartRecord("K", {}, "parent", "results")._asdict(), "reported": True}
CHILD |= {"next": {"value": 7, "at": 1}}


class Family(Bench):
    """Each write is a segment of its own."""

    def __init__(self):
        super().__init__(Rig(), segment_bytes=1 << 20, most_segments=99)
        self.authors, self.segments = {}, {}
        for name, runtime in {"taken": CHILD, "child": CHILD, "parent": PARENT}.items():
            self.write(name, [*STARTS, (SET, ["tool_contexts", RUNTIME], runtime)])
        change = InboxChange("parent", new_agent(INBOX), InboxCursor.of(None))
        change.add(StoredMessage(0, "", pack("old"), None, "", 0), None)
        self.write(INBOX, change.ops(1))
        for step in range(6):
            self.write(INBOX, [(SET, ["status"], str(step))], label="newer inbox")
        self.write("last", STARTS)

    def write(self, name, ops, label=None):
        author = self.authors.setdefault(name, Author(name))
        self.rig.add(author, author.change(*ops))
        self.copy(moment=True)
        self.segments.setdefault(label or name, []).append(self.archive.chain(0)[-1].key)

    def restore_without(self, *labels, is_listed=True):
        for key in (key for label in labels for key in self.segments[label]):
            stored = self.tier._store.get(key)
            self.tier._store.put(key, stored[:-9] + bytes(9) if is_listed else b"")
        plan = plan_restore(self.archive, partial=True)
        encoded, _ = read_index(plan.view, plan.partitions[0])
        entries = [entry_of(name, encoded) for name in encoded]
        self.agents = {e.head.agent_id: agent for e, agent in states_of(plan.view, 0, entries)}
        self.routes = {route.agent_id: route for route in routes_of(plan.view, plan.partitions[0])}
        return plan.contents()

    def unread(self):
        found = messages_of(self.agents[INBOX].document)
        return [(each.topic, unpack(each.payload)) for each in found if each.id > 700]


@pytest.fixture
def family():
    return Family()


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("labels", [("newer inbox",), (INBOX, "newer inbox")])
def test_an_inbox_continues_above_the_cursor_with_the_awaited_reports(family, labels, is_listed):
    found = family.restore_without(*labels, is_listed=is_listed)
    assert (found.lost, found.lost_inboxes) == ((), ("parent",))
    assert family.unread() == [("results", {"agent_id": "child", "value": 7, "error": None})]


@pytest.mark.parametrize("is_listed", [True, False])
def test_lost_children_are_deleted_and_the_awaited_one_reports_that(family, is_listed):
    found = family.restore_without("child", "taken", is_listed=is_listed)
    assert (found.lost, found.lost_children) == (lost := ("child", "taken"), {"parent": lost})
    assert (family.agents["child"].head.deleted, set(family.routes)) == (True, {"parent"})
    assert family.unread() == [
        ("children", {"agent_id": "child", "value": None, "error": LOST_ERROR})
    ]
    assert found.uncertain == (() if is_listed else (0,))


def test_the_inbox_of_a_lost_agent_is_not_left_to_its_successor(family):
    assert family.restore_without("parent", is_listed=False).lost == ("parent",)
    assert family.agents[INBOX].head.deleted


def test_what_only_a_damaged_segment_has_is_named(family):
    family.rig.store.index[LIFE_KEY + b"child"] = encode_life(LifeEntry(labels={"user": "u"}))
    family.write("taken", [(SET, ["step"], 5)], label="newer")
    found = family.restore_without("last", "newer")
    assert (found.lost, found.outdated, found.lost_labels) == (("last",), ("taken",), ("child",))


def test_an_outdated_agent_runs_although_its_life_entry_says_that_it_has_finished(family):
    family.write("parent", [(SET, ["tool_contexts", RUNTIME, "next"], {"at": 1})], label="end")
    finished = LifeEntry(kind="K", status="DONE", outcome="done", has_start=True, epoch=3)
    family.rig.store.index[LIFE_KEY + b"parent"] = encode_life(finished)
    family.write("last", STARTS)
    assert family.restore_without("end").outdated == ("parent",)
    assert family.routes["parent"].pending


def test_what_follows_a_missing_segment_is_named(family):
    family.tier.delete(family.segments[INBOX][0])
    found = family.restore_without()
    assert (found.lost, found.lost_inboxes, found.uncertain) == (("last",), ("parent",), (0,))


def test_an_intact_backup_has_no_losses(family):
    assert family.restore_without() == plan_restore(family.archive).contents()
