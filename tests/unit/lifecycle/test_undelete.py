"""Undoing a deletion brings back the agent's labels, unread messages, message keys and policy."""

from contextlib import suppress
from datetime import timedelta

import pytest

import headwater
from headwater import AgentNotFound, PointNotFound
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.diagnostics import crash_points
from headwater.lifecycle import delete, restore, undelete
from headwater.log.messages.inboxes import inbox_id
from headwater.producer.messages import inbox_writer
from headwater.recovery.history.time_travel import at
from headwater.testing import Harness

LABELS = {"user": "u1"}
POLICY = CheckpointPolicy(keep=timedelta(days=90))
PLACES = ["life.after_note", "inbox.after_ack", "undelete.after_inbox", "undelete.after_record"]


class Killed(BaseException):
    pass


class Reader(headwater.HostedAgent):
    """Spawns its task, if that is an id, and takes the messages of one topic."""

    def step(self, agent):
        with agent.change() as state:
            if state.task:
                state.spawn(state.task, kind=Reader, labels={"role": "child"})
            state.messages += [each.payload for each in state.inbox.take("wanted")]
        return headwater.Wait("wanted")


@pytest.fixture
def harness():
    with Harness(Reader) as harness:
        yield harness


@pytest.fixture
def hw(harness):
    return harness.hw


def write(hw, agent_id):
    with hw.agent(agent_id) as agent, agent.change() as state:
        state.step += 1
    return agent.version


def furnish(hw, agent_id):
    hw.set_labels(agent_id, LABELS)
    hw.set_checkpoint_policy(agent_id, keep="90d")
    return [hw.send(agent_id, text, key=text) for text in ("first", "second")]


def contents(hw, agent_id):
    return hw.labels(agent_id), [each.payload for each in hw.inbox(agent_id)]


def undo_until(place, hw, agent_id, version, monkeypatch):
    def kill(name):
        if name == place:
            raise Killed

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(crash_points, "hook", kill)
        hw.restore(agent_id, version)


def test_labels_messages_and_keys_return_each_time(hw):
    version, ids = write(hw, "a"), furnish(hw, "a")
    with hw.agent("a") as agent, agent.change() as state:
        assert state.inbox.take(limit=1)[0].payload == "first"
    for _ in range(2):
        hw.delete("a")
        assert not list(hw.agents(labels=LABELS))
        hw.restore("a", version)
        assert contents(hw, "a") == (LABELS, ["second"])
        assert list(hw.agents(labels=LABELS)) == ["a"]
        assert [hw.send("a", text, key=text) for text in ("first", "second")] == ids
    with pytest.raises(headwater.KeyReused):
        hw.send("a", "other content", key="first")
    hw.send("a", "third")
    assert contents(hw, "a") == (LABELS, ["second", "third"])


def test_the_keys_of_taken_messages_return(hw):
    version, first = write(hw, "a"), hw.send("a", "first", key="k")
    with hw.agent("a") as agent, agent.change() as state:
        state.inbox.take()
    hw.delete("a")
    hw.restore("a", version)
    assert (hw.send("a", "first", key="k"), hw.inbox("a")) == (first, [])


@pytest.mark.parametrize("labels", [LABELS, {}])
def test_later_labels_outrank_those_of_the_start(harness, hw, labels):
    harness.start("a", kind=Reader, labels={"user": "before"})
    hw.set_labels("a", labels)
    hw.stop("a")
    version = hw.get("a").version
    hw.send("a", "hello", topic="wanted")
    hw.delete("a")
    hw.restore("a", version)
    harness.start("a", kind=Reader)
    assert (hw.labels("a"), list(hw.get("a").state.messages)) == (labels, ["hello"])


def test_the_policy_and_the_checkpoints_return_each_time(hw):
    version, kept = write(hw, "a"), hw.checkpoint("a").checkpoint_id
    hw.delete_checkpoint("a", hw.checkpoint("a").checkpoint_id)
    furnish(hw, "a")
    for _ in range(2):
        hw.delete("a")
        hw.restore("a", version)
        assert hw.checkpoint_policy("a") == POLICY
        assert [each.checkpoint_id for each in hw.checkpoints("a") if each.type == "manual"] == [
            kept
        ]
    hw.set_checkpoint_policy("a")
    hw.restore("a", write(hw, "a") - 1)
    assert hw.checkpoint_policy("a") == CheckpointPolicy()


def test_a_fork_to_a_deleted_id_inherits_no_policy(hw):
    version = write(hw, "original")
    write(hw, "a")
    furnish(hw, "a")
    hw.delete("a")
    hw.fork("original", version, "a")
    assert hw.checkpoint_policy("a") == CheckpointPolicy()


@pytest.mark.parametrize("first", [{}, {"user": "start"}])
@pytest.mark.parametrize("earlier", [None, {"user": "earlier"}])
@pytest.mark.parametrize(
    ("place", "labels"),
    [
        ("delete.before_record", LABELS),
        ("delete.before_record", {}),
        ("session.before_inbox_deleted", LABELS),
    ],
)
def test_labels_that_are_set_during_the_deletion_return(
    harness, hw, first, earlier, place, labels, monkeypatch
):
    harness.start("a", kind=Reader, labels=first)
    hw.stop("a")
    version = hw.get("a").version
    if earlier:
        hw.set_labels("a", earlier)
    with monkeypatch.context() as patch:
        patch.setattr(
            crash_points, "hook", lambda name: name == place and hw.set_labels("a", labels)
        )
        hw.delete("a")
    hw.restore("a", version)
    assert hw.labels("a") == labels
    assert list(hw.agents(labels=LABELS)) == (["a"] if labels else [])


def test_a_deletion_that_has_stalled_is_refused_and_loses_no_labels(harness, hw, monkeypatch):
    def stall(name):
        if name == "delete.before_record":
            hw.set_labels("a", LABELS)
            harness.advance("11m")

    version = write(hw, "a")
    with monkeypatch.context() as patch, pytest.raises(headwater.Unavailable, match="stalled"):
        patch.setattr(crash_points, "hook", stall)
        hw.delete("a")
    hw.delete("a")
    hw.restore("a", version)
    assert hw.labels("a") == LABELS


def test_labels_that_the_start_has_replaced_do_not_return(harness, hw):
    hw.set_labels("a", {"user": "before"})
    harness.start("a", kind=Reader, labels=LABELS)
    hw.stop("a")
    version = hw.get("a").version
    hw.delete("a")
    hw.restore("a", version)
    assert hw.labels("a") == LABELS


def test_children_and_attached_agents_get_theirs_back(harness, hw):
    harness.start("a", kind=Reader, task="child")
    hw.stop("a")
    with hw.agent("a") as agent, agent.change() as state:
        state.attach("notes")
    write(hw, "notes")
    for name in ("child", "notes"):
        furnish(hw, name)
    hw.delete("a")
    hw.restore("a", agent.version)
    harness.advance(60)
    assert contents(hw, "child") == contents(hw, "notes") == (LABELS, ["first", "second"])
    assert hw.checkpoint_policy("child") == hw.checkpoint_policy("notes") == POLICY
    assert contents(hw, "a") == ({}, [])  # nor the report of the child's deletion


def test_a_message_that_was_set_aside_stays_so(hw):
    version = write(hw, "a")
    hw.send("a", "poison")
    while not hw.inbox("a")[0].set_aside:
        with hw.agent("a") as agent, suppress(ValueError), agent.change() as state:
            state.inbox.take()
            raise ValueError
    before = hw.inbox("a")
    hw.delete("a")
    hw.restore("a", version)
    assert hw.inbox("a") == before


@pytest.mark.parametrize("place", PLACES)
def test_the_compactor_completes_an_interrupted_undoing(harness, hw, place, monkeypatch):
    version = write(hw, "a")
    furnish(hw, "a")
    hw.delete("a")
    with hw.agent("a"):  # so that the places are those of the restore, and not of its claim
        pass
    undo_until(place, hw, "a", version, monkeypatch)
    harness.advance(60)
    assert (hw.get("a").state.step, *contents(hw, "a")) == (1, LABELS, ["first", "second"])
    assert hw.checkpoint_policy("a") == POLICY


@pytest.mark.parametrize("how", ["claim", "no claim", "transaction", "start"])
def test_a_new_agent_that_overtakes_the_undoing_inherits_nothing(harness, hw, how, monkeypatch):
    version = write(hw, "a")
    furnish(hw, "a")
    hw.delete("a")
    undo_until("undelete.after_inbox", hw, "a", version, monkeypatch)
    if how == "start":
        hw.start("a", kind=Reader)
    elif how == "transaction":
        with hw.transaction() as tx:
            tx.change("a").step = 7
    else:
        with hw.agent("a", claim="wait" if how == "claim" else None) as agent, agent.change() as s:
            s.step = 7
    harness.advance(60)
    hw.send("a", "new", key="first")
    assert contents(hw, "a") == ({}, ["new"])
    assert hw.checkpoint_policy("a") == CheckpointPolicy()


def test_nor_does_a_session_that_was_opened_before_the_undoing(hw, monkeypatch):
    version = write(hw, "a")
    furnish(hw, "a")
    hw.delete("a")
    with hw.agent("a", claim=None) as agent:
        undo_until("undelete.after_inbox", hw, "a", version, monkeypatch)
        agent.refresh()
        with agent.change() as state:
            state.step = 7
    assert contents(hw, "a") == ({}, [])


@pytest.mark.parametrize("is_older_release", [False, True])
def test_only_the_last_agent_of_an_id_gets_its_messages_back(hw, is_older_release, monkeypatch):
    if is_older_release:
        monkeypatch.setattr(delete, "keep_labels", lambda *_: None)
        monkeypatch.setattr(inbox_writer, "deletion_entries", lambda *_: {})
    version = write(hw, "a")
    furnish(hw, "a")
    hw.delete("a")
    hw.restore("a", version)
    assert contents(hw, "a") == (LABELS, ["first", "second"])
    hw.delete("a")
    version = write(hw, "a")
    assert contents(hw, "a") == ({}, [])
    hw.delete("a")
    hw.restore("a", version)
    assert contents(hw, "a") == ({}, [])


def test_an_erasure_covers_what_a_deletion_has_kept(hw):
    version, name = write(hw, "a"), inbox_id("a", hw.partitions)
    furnish(hw, "a")
    hw.delete("a")
    kept = hw._recovery.recover_or_empty(name).version - 1
    assert "u1" in str(at(hw._recovery, name, kept).agent.document)
    hw.delete("a", erase=True)
    for agent_id, moment in ((name, kept), ("a", version)):
        with pytest.raises((AgentNotFound, PointNotFound)):
            at(hw._recovery, agent_id, moment)


def test_labels_that_are_gone_refuse_the_undoing_of_the_whole_family(hw, monkeypatch):
    with hw.agent("a") as agent, agent.change() as state:
        state.attach("plain")
        state.attach("labelled")
    write(hw, "plain")
    write(hw, "labelled")
    hw.set_labels("labelled", LABELS)
    hw.delete("a")

    def gone(*_):
        raise PointNotFound("it is no longer kept")

    monkeypatch.setattr(undelete, "at", gone)
    with pytest.raises(PointNotFound, match="'labelled' cannot be undone"):
        hw.restore("a", agent.version)
    assert not list(hw.agents())


def test_a_version_that_lacks_later_effects_is_refused_once_the_last_is_gone(hw, monkeypatch):
    with hw.agent("a") as agent:
        for step in (1, 2):
            with agent.change() as state:
                state.step = step
    hw.delete("a")
    monkeypatch.setattr(restore, "last_state", lambda *_: None)
    with pytest.raises(PointNotFound, match="its last version, which lists its effects"):
        hw.restore("a", 1)
    hw.restore("a", 2)
    assert hw.get("a").state.step == 2
