"""What lets an agent sleep, what wakes it, and when its route may go."""

from types import SimpleNamespace

import pytest
from confluent_kafka import Message

from headwater.log.lifecycle.entry import (
    LIFE_HEADER,
    LIFE_KEY,
    SLEEPER_KEY,
    LifeNote,
    SleepNote,
    StatusNote,
    decode_life,
    encode_life,
)
from headwater.log.messages.inboxes import inbox_id
from headwater.log.records import RecordType, encode_outside
from headwater.log.snapshots.index_lists import GONE, LifeStage, stage_prefix
from streams.snapshots.index.derivation import rebuilt
from streams.snapshots.routes import spare_routes
from tests.support.compaction import Author
from tests.support.rig import Rig

INBOX = inbox_id("a", 1)
RUNNING = StatusNote(kind="Chat", status="RUNNING", epoch=1)


class ReleasedAgent(Rig):
    """An agent that its node has released, and an inbox with one message."""

    def __init__(self):
        super().__init__()
        self.agent, self.inbox = Author("a"), Author(INBOX)
        records = self.agent.claim(), self.agent.say("1"), self.agent.raw("RELEASE")
        self.take(*((b"a", value) for value in records))
        self.send()

    def send(self):
        self.take((self.inbox.key, self.inbox.say("hello")))

    def note(self, **fields):
        header = encode_life(LifeNote(at=1, **fields))
        value = encode_outside(
            "a", RecordType.BARRIER, b"", node_id="n", incarnation=bytes(16), created_at=1
        )
        place = {"topic": "events", "partition": 0, "offset": len(self.store.events)}
        self.store.events.append(
            Message(**place, key=b"a", value=value, headers=[(LIFE_HEADER, header)])
        )
        self.take()

    def sleep(self, version=1):
        self.note(status=RUNNING, sleep=SleepNote(version=version, epoch=1, inbox_version=1))

    @property
    def life(self):
        return self.accumulator.lives.get(b"a")


@pytest.fixture
def rig():
    return ReleasedAgent()


@pytest.mark.parametrize("due_at", [None, 2**42])
def test_a_due_time_awaits_the_commit_that_lists_it(rig, due_at):
    rig.note(status=RUNNING, sleep=SleepNote(version=1, epoch=1, inbox_version=1, due_at=due_at))
    assert rig.accumulator.is_awaited == (due_at is not None)


@pytest.mark.parametrize(
    "event",
    [
        ReleasedAgent.send,
        lambda rig: rig.take((b"a", rig.agent.claim())),
        lambda rig: rig.take((b"a", rig.agent.say("without a claim"))),
        lambda rig: rig.note(status=StatusNote(kind="Chat", status="PAUSED", epoch=1)),
    ],
    ids=["message", "claim", "change", "pause"],
)
def test_a_record_of_the_agent_or_its_inbox_wakes_it(rig, event):
    rig.sleep()
    rig.commit()
    assert not rig.life.needs_route
    assert stage_prefix(LifeStage.ASLEEP, "Chat") + b"a" in rig.store.rows
    event(rig)
    rig.commit()
    assert rig.life.needs_route
    staged = [row for row, change in rig.store.rows.items() if row[:1] == b"K" and change != GONE]
    assert staged == [stage_prefix(LifeStage.ROUTED, "Chat") + b"a"]


def test_a_message_that_the_node_has_not_seen_wakes_the_agent_at_once(rig):
    rig.send()
    rig.sleep()
    assert rig.life.needs_route
    assert list(rig.accumulator.lives.woken) == [(b"a", 1)]


def test_a_void_note_still_gives_an_entry_the_kind_that_only_its_route_had(rig):
    rig.sleep(version=0)
    assert (rig.life.kind, rig.life.needs_route) == ("Chat", True)


def test_a_sleep_does_not_undo_a_stop(rig):
    rig.note(status=StatusNote(kind="Chat", status="STOPPED", epoch=1))
    rig.sleep()
    assert (rig.life.status, rig.life.sleep) == ("STOPPED", None)


def test_a_rebuild_wakes_an_agent_whose_message_an_older_compactor_has_passed_over(rig):
    rig.sleep()
    rig.commit()
    assert rebuilt(rig.store.index, 1)[1] == {SLEEPER_KEY + INBOX.encode(): b"a"}
    asleep = {LIFE_KEY + b"a": rig.store.index[LIFE_KEY + b"a"]}
    rig.send()
    rig.commit()
    rows, records = rebuilt(rig.store.index | asleep, 1)
    assert decode_life(records[LIFE_KEY + b"a"]).needs_route
    assert rows.keys() == rig.store.rows.keys()


@pytest.mark.parametrize(("committed", "is_removed"), [(5, True), (4, False)])
def test_routes_go_after_the_commit(committed, is_removed):
    written = {}
    spare = spare_routes.SpareRoutes(SimpleNamespace(derive=written.update))
    accumulator = SimpleNamespace(partition=0, next_offset=5, committed_offset=committed)
    spare.add("a", ["a", "!labels/a"], accumulator, 0)
    spare.remove({0: accumulator}, spare_routes.KEEP_S - 1)
    assert not written
    spare.remove({0: accumulator}, spare_routes.KEEP_S)
    assert written == ({"a": None, "!labels/a": None} if is_removed else {})
