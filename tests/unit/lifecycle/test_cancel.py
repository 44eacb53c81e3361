"""Cancellations and retries of children, in memory."""

from collections import Counter
from datetime import timedelta

import pytest
from msgspec.structs import replace

from headwater import (
    AgentCancelled,
    AgentFailed,
    AgentNotFound,
    ChangeRejected,
    ConfigError,
    Done,
    Failed,
    HostedAgent,
    Wait,
)
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.lifecycle.cancel import Cancellation
from headwater.log.fold import genesis
from headwater.log.lifecycle.entry import NO_LIFE, CancelNote, Duty, LifeNote, after_note
from headwater.testing import Harness, crash_at_every_point

calls = Counter()


@pytest.fixture(autouse=True)
def _no_calls():
    calls.clear()


class Tree(HostedAgent):
    """Its task has the tasks of its children by name, and "done" if it finishes at once."""

    def step(self, agent):
        task = agent.state.task or {}
        with agent.change() as state:
            for name in task.keys() - {"done"}:
                state.spawn(f"{agent.agent_id}/{name}", kind=type(self), task=task[name])
            state.messages.extend(each.payload for each in state.inbox.take("children"))
        return Done("early") if "done" in task else Wait(topics=["children"])


class Booking(Tree):
    def on_cancel(self, agent):
        with agent.effect("refund", idempotent=True) as effect:
            effect.run(calls.update, [agent.agent_id])
        with agent.change() as state:
            state.data["refunded"] = True


def statuses(harness):
    return {name: harness.status(name) for name in harness.agents()}


def test_descendants_end_also_below_a_finished_child_and_the_parent_gets_one_message():
    with Harness(Tree) as harness:
        harness.start("r", kind=Tree, task={"a": {"b": {"done": 1, "c": {}}}, "other": {}})
        for _ in range(2):
            assert harness.cancel("r/a", reason="withdrawn") == ["r/a"]
        assert statuses(harness) == {
            "r": "waiting", "r/other": "waiting",
            "r/a": "cancelled", "r/a/b": "done", "r/a/b/c": "cancelled",
        }  # fmt: skip
        error = "it was cancelled: withdrawn"
        assert harness.state("r").messages == [{"agent_id": "r/a", "value": None, "error": error}]
        with pytest.raises(AgentCancelled, match="'r/a/b/c' was cancelled: withdrawn") as raised:
            harness.result("r/a/b/c")
        assert raised.value.reason == "withdrawn"
        assert harness.agents(status="failed") == harness.agents(status="cancelled") != []


def test_nothing_revives_a_cancelled_agent_and_a_later_one_with_its_id_runs():
    with Harness(Tree) as harness:
        harness.start("a", kind=Tree, run=False)
        harness.cancel("a")
        assert not harness.start("a", kind=Tree)
        with pytest.raises(AgentCancelled):
            harness.send("a", "more", start=Tree)

        def finish(agent):
            with agent.change() as state:
                state.then(Done())

        with pytest.raises(ChangeRejected):
            harness.call("a", finish)
        assert harness.status("a") == "cancelled"
        harness.hw.delete("a")
        harness.start("a", kind=Tree, task={"done": 1})
        assert harness.cancel("a") == []
        assert harness.result("a") == "early"


def test_an_agent_that_a_message_is_about_to_reopen_is_cancelled():
    with Harness(Tree) as harness:
        harness.start("a", kind=Tree, task={"done": 1})
        harness.send("a", "more", start=Tree, run=False)
        assert harness.cancel("a") == ["a"]
        assert harness.status("a") == "cancelled"


def test_labels_select_agents_and_an_empty_selector_is_refused():
    with Harness(Tree) as harness:
        for name, user in (("a", "u1"), ("b", "u2"), ("c", "u1")):
            harness.start(name, kind=Tree, labels={"user": user})
        assert harness.cancel() == []
        for wrong in ({"labels": {}}, {"labels": {"user": None}}, {"reason": 1}):
            with pytest.raises(ConfigError):
                harness.cancel(**wrong)
        with pytest.raises(ConfigError):
            harness.cancel("b", labels={"user": "u1"})
        assert harness.cancel(labels={"user": "u1"}) == ["a", "c"]
        assert harness.status("b") == "waiting"
        with pytest.raises(AgentNotFound):
            harness.cancel("unknown", "b")
        assert harness.status("b") == "cancelled"


def test_the_clean_up_precedes_the_outcome_through_any_crash():
    def scenario(harness):
        harness.start("r", kind=Booking, task={"a": {}})
        harness.cancel("r", run=False)
        assert set(statuses(harness).values()) == {"cancelling"}
        harness.advance(0)
        assert set(statuses(harness).values()) == {"cancelled"}
        assert all(harness.state(name).data["refunded"] for name in ("r", "r/a"))
        assert [each.payload["error"] for each in harness.inbox("r")] == ["it was cancelled"]

    assert crash_at_every_point(scenario, Booking) > 10


def test_an_agent_that_no_node_has_had_does_not_clean_up():
    with Harness(Booking) as harness:
        harness.start("a", kind=Booking, run=False)
        harness.cancel("a")
        assert (harness.status("a"), calls) == ("cancelled", {})


def test_a_waiting_agent_cleans_up_with_code_that_was_deployed_later():
    with Harness(Tree) as harness:
        harness.start("a", kind=Tree)
        harness.deploy(type("Tree", (Booking,), {}))
        harness.advance(0)
        harness.cancel("a")
        assert calls == {"a": 1}


def test_a_clean_up_may_wait_and_cannot_give_a_result():
    class Patient(HostedAgent):
        async def step(self, agent):
            return Wait()

        async def on_cancel(self, agent):
            return Done("anyway") if agent.state.inbox.peek("paid") else Wait(topics=["paid"])

    with Harness(Patient) as harness:
        harness.start("a", kind=Patient)
        harness.cancel("a")
        assert harness.status("a") == "cancelling"
        harness.send("a", 1, topic="paid")
        with pytest.raises(AgentCancelled):
            harness.result("a")


def test_a_failing_clean_up_is_repeated_until_it_is_given_up():
    class Broken(Tree):
        max_attempts = 3

        def on_cancel(self, agent):
            calls[agent.agent_id] += 1
            with agent.change() as state:
                state.spawn("late", kind=Broken)

    with Harness(Broken, retry=True) as harness:
        harness.start("r", kind=Broken, task={"a": {}})
        harness.cancel("r", reason="x")
        harness.advance(timedelta(minutes=1))
        assert statuses(harness) == {"r": "paused", "r/a": "cancelled"}
        assert calls == {"r": 3, "r/a": 3}
        assert "its clean-up failed: 3 steps" in harness.inbox("r")[0].payload["error"]
        with pytest.raises(AgentCancelled):
            harness.result("r")
        harness.cancel("r", clean_up=False)
        assert harness.status("r") == "cancelled"


def test_a_step_cancels_its_own_agent_and_the_clean_up_waits_for_its_unknown_effect():
    class Quitter(HostedAgent):
        def step(self, agent):
            with agent.effect("charge") as effect:
                effect.run(self.charge, agent.agent_id)

        def charge(self, agent_id):
            self.hw.cancel(agent_id)
            raise TimeoutError

        def on_cancel(self, agent):
            with agent.effect("refund") as effect:
                effect.run(calls.update, ["refund"])

    with Harness(Quitter, retry=True) as harness:
        harness.start("a", kind=Quitter)
        assert (harness.status("a"), calls) == ("stopped", {})
        harness.call("a", lambda agent: agent.effect.confirm("charge@0"))
        harness.start("a", kind=Quitter)
        assert (harness.status("a"), calls) == ("cancelled", {"refund": 1})


@pytest.mark.parametrize("crash_at", range(0, 12, 2))
def test_a_step_cancels_a_backlog_whenever_its_process_dies(crash_at):
    class Job(HostedAgent):
        max_running = 1

        def step(self, agent):
            calls.update([agent.agent_id])
            self.hw.cancel(labels={"batch": "b"})

    with Harness(Job, crash_at=crash_at) as harness:
        for name in "abcde":
            harness.start(name, kind=Job, labels={"batch": "b"}, run=name == "e")
        assert (set(statuses(harness).values()), calls) == ({"cancelled"}, {"a": 1})


def test_a_note_names_a_life_and_only_its_own_end_settles_it():
    head = replace(genesis("a"), sequence=9, version=7)

    def after(life, **note):
        return after_note(life, LifeNote(at=1, cancel=CancelNote(**note)), head, b"")

    later = replace(NO_LIFE, born_version=5)
    assert after(later, id="x", version=4) == later
    both = after(after(later, id="x", version=6), id="y", version=6)
    assert after(both, id="x", is_done=True).owed == (Duty.CANCEL,)
    assert after(both, id="y", is_done=True).owed == ()


class Flaky(HostedAgent):
    """Fails while its task is below 2."""

    def step(self, agent):
        with agent.effect("call", idempotent=True) as effect:
            effect.run(calls.update, [agent.agent_id])
        return Done(agent.state.task) if agent.state.task >= 2 else Failed("not yet")


class Insistent(HostedAgent):
    """Spawns in every step. The task of a retry is the number of its messages."""

    def step(self, agent):
        with agent.change() as state:
            for each in state.inbox.take():
                state.messages.append(each.payload["error"] or each.payload["value"])
            if len(state.messages) < 5:
                task = len(state.messages) if state.task else 0
                state.spawn("child", kind=Flaky, task=task, retry=state.task)
        return Wait()


@pytest.mark.slow
def test_a_failed_child_runs_again_with_one_message_for_each_run_through_any_crash():
    def scenario(harness):
        harness.start("r", kind=Insistent, task=True)
        harness.wake("r")
        assert harness.state("r").messages == ["not yet", "not yet", 2]
        assert harness.result("child") == 2

    assert crash_at_every_point(scenario, Insistent, Flaky) > 20


def test_a_repeated_spawn_without_retry_does_nothing():
    with Harness(Insistent, Flaky) as harness:
        harness.start("r", kind=Insistent, task=False)
        assert calls == {"child": 1}
        with pytest.raises(AgentFailed):
            harness.result("child")


def test_a_retry_does_not_repeat_the_effects_of_a_step_that_raised():
    class Raising(HostedAgent):
        kind, max_attempts = "Flaky", 1

        def step(self, agent):
            with agent.effect("charge") as effect:
                effect.run(calls.update, ["charge"])
            return Done(1 / agent.state.task)

    with Harness(Insistent, Raising, retry=True) as harness:
        harness.start("r", kind=Insistent, task=True)
        harness.advance(5)
        assert (harness.result("child"), calls) == (1, {"charge": 1})


@pytest.mark.parametrize("error", ["it was cancelled", "it was deleted"])
def test_a_retry_of_a_child_that_is_gone_is_answered_and_revives_nothing(error):
    with Harness(Insistent, type("Flaky", (Tree,), {})) as harness:
        harness.start("r", kind=Insistent, task=True)
        harness.stop("child")
        (harness.cancel if "cancel" in error else harness.hw.delete)("child")
        harness.advance(0)
        assert harness.state("r").messages == [error] * 5


@pytest.mark.parametrize("has_stale_read", [False, True])
@pytest.mark.parametrize("others", [(), ("other",)])
def test_it_spares_an_agent_that_gets_the_id_during_the_call(monkeypatch, others, has_stale_read):
    record = Cancellation._record

    def record_and_replace(*args):
        monkeypatch.undo()
        record(*args)
        harness.hw.delete("reused")
        harness.start("reused", kind=Tree, run=False)
        if has_stale_read:
            raise LogEndsEarlier("the leader was replaced")

    with Harness(Tree) as harness:
        for name in ("reused", *others):
            harness.start(name, kind=Tree)
        monkeypatch.setattr(Cancellation, "_record", record_and_replace)
        with pytest.raises(AgentNotFound, match="reused"):
            harness.cancel("reused", *others)
        harness.advance(1)
        assert statuses(harness) == {"reused": "waiting"} | dict.fromkeys(others, "cancelled")
