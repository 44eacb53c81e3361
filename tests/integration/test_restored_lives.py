"""A restore, an undone deletion and a repair leave a parent one report of each child."""

import uuid
from contextlib import suppress

import pytest

import headwater
from headwater import AgentNotFound, Done, Unavailable
from headwater.producer.steps.cycle import complete_step
from tests.support.clusters import fresh_config
from tests.support.damage import delete_events, spoil_snapshots
from tests.support.fleet import await_compacted
from tests.support.living import Chat, Echo, node_in_process, steps
from tests.support.processes import eventually
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, profile="default", lease="30s", partitions=1)


class Family:
    """A parent with the children a and b, whose steps the test takes."""

    def __init__(self, hw, topic="children"):
        self.hw, self.id, self.topic = hw, uuid.uuid4().hex, topic
        self.a, self.b = f"{self.id}/a", f"{self.id}/b"
        hw.start(self.id, kind="Parent")
        with hw.agent(self.id) as agent, agent.change() as state:
            for child in (self.a, self.b):
                state.spawn(child, kind="Child", topic=topic)
        self.spawned = self.version()

    def version(self, name=None):
        return self.hw.recover(name or self.id).version

    def finish(self, child, value):
        with self.hw.agent(child) as agent:
            with agent.change() as state:
                state.then(Done(value))
            complete_step(agent)

    def take(self):
        """The value or error of each report, sorted."""
        with self.hw.agent(self.id) as agent:
            agent.refresh()
            with agent.change() as state:
                found = [each.payload for each in state.inbox.take(self.topic)]
        return sorted(each["error"] or each["value"] for each in found)


@pytest.fixture(params=["format 4", pytest.param("format 3", marks=pytest.mark.long)])
def family(hw, request, monkeypatch):
    if request.param == "format 3":
        monkeypatch.setattr("headwater.state.drafts.spawn.await_report", lambda *_, **__: None)
        monkeypatch.setattr("headwater.state.runtime.inbox.note_reports", lambda *_: None)
    return Family(hw, "results")


def test_only_the_reports_that_were_taken_since_come_again(hw, family):
    family.finish(family.a, "A")
    assert family.take() == ["A"]
    had_a = family.version()
    hw.restore(family.id, 1)
    hw.restore(family.id, family.spawned)
    assert family.take() == ["A"]
    family.finish(family.b, "B")
    assert family.take() == ["B"]
    hw.restore(family.id, had_a)
    assert family.take() == ["B"]
    assert family.version(family.a) == family.version(family.b)


def test_an_undone_restore_withdraws_its_reports(hw, family):
    family.finish(family.a, "A")
    family.take()
    family.finish(family.b, "B")
    hw.restore(family.id, family.spawned)
    hw.undo_restore(family.id)
    assert [each.sender for each in hw.inbox(family.id)] == [family.b]
    hw.undo_restore(family.id)
    assert family.take() == ["A", "B"]


def test_reports_come_again_after_the_inbox_has_forgotten_them(hw, monkeypatch):
    family = Family(hw)
    family.finish(family.a, "A")
    family.take()
    had_a = family.version()
    family.finish(family.b, "B")
    family.take()
    monkeypatch.setattr("headwater.log.messages.inboxes.MAX_KEYS", 1)
    hw.send(family.id, "", topic="other", key="newer")
    monkeypatch.undo()
    hw.restore(family.id, had_a)
    assert family.take() == ["B"]


def test_an_erased_child_reports_an_error_and_a_restored_one_its_former_outcome(hw):
    family = Family(hw, "results")
    family.finish(family.a, "A")
    family.finish(family.b, "B")
    family.take()
    hw.delete(family.a, erase=True)
    hw.restore(family.b, 1)
    hw.restore(family.id, 1)
    assert family.take() == ["B", "it was deleted"]
    family.finish(family.b, "B again")
    assert family.take() == []


def test_whoever_comes_next_sends_what_a_restore_owes(hw, other, monkeypatch):
    family = Family(hw)
    family.finish(family.a, "A")
    family.take()

    def down(*_, **__):
        raise Unavailable("the brokers do not answer")

    with monkeypatch.context() as patched:
        patched.setattr(hw._inboxes, "sending", down)
        hw.restore(family.id, 1)
    assert hw.inbox(family.id) == []
    for client in (other, hw):
        client._life.lives.children.complete(client.recover(family.id))
    assert family.take() == ["A"]


def test_an_undone_deletion_brings_back_the_children_and_their_reports(hw, family):
    family.finish(family.a, "A")
    last = family.version()
    hw.delete(family.id)
    hw.restore(family.id, last)
    assert hw.result(family.a, timeout=10) == "A"
    assert family.take() == ["A"]
    family.finish(family.b, "B")
    assert family.take() == ["B"]


def test_an_undone_deletion_returns_no_child_of_a_predecessor(hw, monkeypatch):
    """The successor is deleted while its child of the same id is still in its outbox."""
    family = Family(hw)
    family.finish(family.a, "the predecessor's")
    hw.delete(family.id)
    hw.start(family.id, kind="Parent")

    def start(_self, _parent, _version, spawns):
        if spawns:
            raise Unavailable("not now")

    with monkeypatch.context() as patch:
        patch.setattr("headwater.lifecycle.family.children.Children.start", start)
        with suppress(Unavailable), hw.agent(family.id) as agent, agent.change() as state:
            state.spawn(family.a, kind="Child")
        last = family.version()
        hw.delete(family.id)
    hw.restore(family.id, last)
    with pytest.raises(AgentNotFound):
        hw.recover(family.a)
    assert family.take() == ["it was deleted"]


def test_a_child_that_was_deleted_by_itself_stays_deleted_and_reports_once(hw):
    family = Family(hw)
    hw.delete(family.a)
    hw.delete(family.id)
    hw.restore(family.id, family.spawned)
    with pytest.raises(AgentNotFound):
        hw.recover(family.a)
    assert family.take() == ["it was deleted"]
    hw.restore(family.a, 1)
    family.finish(family.a, "A")
    assert family.take() == []


def test_an_undone_deletion_keeps_the_result_and_later_effects(hw):
    payments = []
    hw.start("payer", kind="Payer")
    with hw.agent("payer") as agent:
        with agent.effect("pay", key="invoice") as effect:
            effect.run(payments.append, 1)
        with agent.change() as state:
            state.then(Done("once"))
    last = hw.recover("payer")
    hw.delete("payer")
    hw.restore("payer", last.version)
    assert hw.recover("payer").state_hash == last.state_hash
    assert (hw.start("payer", kind="Payer"), hw.result("payer", timeout=10)) == (False, "once")
    with pytest.raises(headwater.InvalidState):
        hw.undo_restore("payer")
    hw.delete("payer")
    hw.restore("payer", 1)
    with hw.agent("payer") as agent, agent.effect("pay", key="invoice") as effect:
        effect.run(payments.append, 1)
    assert payments == [1]


@pytest.mark.long
def test_a_finished_parent_runs_again_on_a_node_without_its_children(hw, config):
    with node_in_process(config, "node"):
        hw.start("chat", kind=Chat, task=1)
        hw.send("chat", {"id": "chat/1", "text": "tea"}, topic="user")
        expected = hw.result("chat", timeout=60)
        hw.restore("chat", 1)
        hw.start("chat", kind=Chat)
        assert hw.result("chat", timeout=60) == expected
    assert steps["chat/1"] == 1


@pytest.mark.long
def test_a_family_finishes_on_a_node_after_its_deletion_was_undone(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", lease="30s", partitions=1)
    with headwater.connect(config) as hw, compacting(config), node_in_process(config, "node"):
        with hw.agent("chat") as agent, agent.change() as state:
            state.spawn("chat/echo", kind=Echo)
        hw.start("chat", kind=Chat, task=1)
        hw.stop("chat")
        last = hw.recover("chat").version
        hw.delete("chat")
        hw.restore("chat", last)
        hw.start("chat", kind=Chat)
        hw.send("chat/echo", "bye")
        assert [each["value"] for each in hw.result("chat", timeout=60)] == [["bye"]]


@pytest.mark.long
@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_overtaken_undoing_of_a_deletion_is_taken_back(hw, config, monkeypatch, is_deleted):
    def fail(*_):
        raise Unavailable("interrupted")

    def tasks():
        names = [name for name in hw.agents() if name.startswith(family.id)]
        with suppress(AgentNotFound):
            return {name: hw.get(name).state.task for name in names}

    family = Family(hw)
    hw.delete(family.id)
    with monkeypatch.context() as patched, pytest.raises(Unavailable):
        patched.setattr("headwater.lifecycle.restore.crash_point", fail)
        hw.restore(family.id, family.spawned)
    assert family.a in tasks()
    if is_deleted:
        hw.delete(family.id)
    else:
        with hw.agent(family.id) as agent, agent.change() as state:
            state.spawn(family.a, kind="Child", task="new")
    expected = {} if is_deleted else {family.id: None, family.a: "new"}
    with compacting(config):
        eventually(lambda: tasks() == expected, 60, "the children are deleted again", 0.2)
    assert is_deleted or hw.inbox(family.id) == []


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.long
def test_an_erasure_reaches_what_an_overtaken_undoing_has_returned(hw, monkeypatch, is_deleted):
    def fail(*_):
        raise Unavailable("interrupted")

    family = Family(hw)
    hw.delete(family.id)
    with monkeypatch.context() as patched, pytest.raises(Unavailable):
        patched.setattr("headwater.lifecycle.restore.crash_point", fail)
        hw.restore(family.id, family.spawned)
    assert family.a in hw.agents()
    with hw.agent(family.id) as agent, agent.change() as state:
        state.task = "a successor"
    if is_deleted:
        hw.delete(family.id)
    hw.delete(family.id, erase=True)
    assert [name for name in hw.agents() if name.startswith(family.id)] == []


@pytest.mark.long
def test_the_compactor_sends_what_a_restore_owes(hw, config, monkeypatch):
    family = Family(hw)
    family.finish(family.a, "A")
    family.take()
    monkeypatch.setattr("headwater.lifecycle.restore.try_owed_reports", lambda *_: None)
    hw.restore(family.id, 1)
    assert hw.inbox(family.id) == []
    with compacting(config):
        eventually(lambda: hw.inbox(family.id), 60, "the report is repeated", 0.2)
    assert family.take() == ["A"]


@pytest.mark.long
def test_a_repair_repeats_the_reports_of_the_changes_that_it_leaves_out(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", lease="30s", partitions=1)
    with headwater.connect(config) as hw:
        family = Family(hw)
        family.finish(family.a, "A")
        with compacting(config):
            await_compacted(config, 1)
            sound = {each.snapshot_id for each in hw.snapshots(family.id)}
        with hw.agent(family.id) as agent, agent.change() as state:
            state.step += 1
        lost_until = hw._recovery.events_range(0)[1]
        assert family.take() == ["A"]
        hw.send(family.id, 30, topic="refund", key="order-17")
        with hw.agent(family.id) as agent, agent.change() as state:
            state.data["call"] = state.inbox.defer(*state.inbox.take("refund"))
        with compacting(config):  # one commit, which replaces no snapshot of these changes
            await_compacted(config, 1)
        later = {each.snapshot_id for each in hw.snapshots(family.id)} - sound
    delete_events(config, 0, lost_until)
    spoil_snapshots(config, 0, [f"{family.id}\0{each}".encode() for each in later], lambda _: None)
    with headwater.connect(config) as family.hw:
        assert family.hw.repair(family.id).dropped
        assert family.take() == ["A"]
        with pytest.raises(headwater.CallFailed, match="without the call"):
            family.hw.call(family.id, 30, topic="refund", key="order-17", timeout=10)


def test_a_quarantined_child_is_reported_again(hw):
    family = Family(hw)
    hw._life.lives.report(family.a, hw.recover(family.a).agent.document, "it is quarantined")
    family.take()
    hw.restore(family.id, 1)
    assert family.take() == ["it was quarantined"]
