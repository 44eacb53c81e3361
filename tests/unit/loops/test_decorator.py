"""Loops on a Harness: their results, attempts, tasks and options."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

import headwater
from headwater import AgentFailed, ConfigError, Done, Failed, Wait
from headwater.testing import Harness, crash_at_every_point


def as_loop(is_async, change, **options):
    """A loop that makes one change, and returns what ``change`` returns."""

    def plain(agent):
        with agent.change() as state:
            result = change(state)
        return result  # noqa: RET504

    async def with_tasks(agent):
        async with agent.change() as state:
            result = change(state)
        return result  # noqa: RET504

    return headwater.loop(with_tasks if is_async else plain, **options)


both = pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])


@both
@pytest.mark.parametrize(
    ("returned", "result"), [(None, None), (0, 0), ("a", "a"), (Done(3), 3), (headwater.DONE, None)]
)
def test_what_a_loop_returns_is_its_result(is_async, returned, result):
    kind = as_loop(is_async, lambda _: returned)
    with Harness(kind) as harness:
        harness.start("a", kind=kind)
        assert (harness.status("a"), harness.result("a")) == ("done", result)


@both
def test_a_loop_can_fail(is_async):
    kind = as_loop(is_async, lambda _: Failed("no pages"))
    with Harness(kind) as harness, pytest.raises(AgentFailed, match="no pages"):
        harness.start("a", kind=kind)
        harness.result("a")


@both
def test_a_stored_wait_outranks_a_returned_none(is_async):
    def ask(state):
        if state.inbox.take("approval"):
            state.data["approved"] = True
        elif not state.data.get("approved"):
            state.then(Wait("approval"))

    kind = as_loop(is_async, ask)

    def scenario(harness):
        harness.start("a", kind=kind)
        assert harness.status("a") == "waiting"
        harness.wake("a")
        assert harness.status("a") == "waiting"
        harness.send("a", True, topic="approval")
        assert (harness.status("a"), harness.state("a").data) == ("done", {"approved": True})

    assert crash_at_every_point(scenario, kind) > 2


def test_a_wait_that_has_ended_does_not_outrank_none():
    entries = []

    @headwater.loop
    def napping(agent):
        entries.append(agent.now())
        return Wait(until="1h") if len(entries) == 1 else None

    with Harness(napping) as harness:
        harness.start("a", kind=napping)
        harness.advance("2h")
        assert (harness.status("a"), len(entries)) == ("done", 2)


@pytest.mark.parametrize(("is_effect", "most_calls"), [(False, 4), (True, 3)])
def test_a_crash_repeats_one_call_unless_it_is_a_recorded_effect(is_effect, most_calls):
    calls, counts = [], set()

    def ask(page):
        calls.append(page)
        return f"note {page}"

    def decide(agent, effects):
        for effect in effects:
            if (page := agent.state.step) in calls:
                agent.effect.confirm(effect.key, f"note {page}")
            else:
                agent.effect.withdraw(effect.key)

    @headwater.loop(decide_effects=decide)
    def research(agent, pages):
        while agent.state.step < pages:
            if is_effect:
                with agent.effect("ask") as effect:
                    note = effect.run(ask, agent.state.step)
            else:
                note = ask(agent.state.step)
            with agent.change() as state:
                state.messages.append(note)
                state.step += 1
        return agent.state.messages

    def scenario(harness):
        calls.clear()
        harness.start("a", kind=research, task=3)
        assert harness.result("a") == ["note 0", "note 1", "note 2"]
        counts.add(len(calls))

    crash_at_every_point(scenario, research)
    assert (min(counts), max(counts)) == (3, most_calls)


@pytest.mark.parametrize(("rise", "status", "runs"), [(0, "paused", 3), (1, "done", 10)])
def test_attempts_begin_anew_only_when_the_step_rises(rise, status, runs):
    @headwater.loop(max_attempts=3)
    def flaky(agent):
        with agent.change() as state:
            state.messages.append("tried")
            state.step += rise
        if len(agent.state.messages) < 10:
            raise ConnectionError

    with Harness(flaky, retry=True) as harness:
        harness.start("a", kind=flaky)
        harness.advance("1h")
        assert (harness.status("a"), len(harness.state("a").messages)) == (status, runs)


@dataclass
class Order:
    pages: int
    reference: UUID = field(default_factory=uuid4)


def test_a_task_from_json_is_converted_once():
    seen = []

    @headwater.loop
    def ordering(agent, order: Order):
        seen.append(order)
        return order if len(seen) > 1 else Wait()

    with Harness(ordering) as harness:
        harness.start("a", kind=ordering, task={"pages": 2})
        harness.crash()
        assert not harness.start("a", kind=ordering, task={"pages": 2})
        harness.send("a", None)
        assert harness.result("a") == seen[0] == seen[1] and seen[0].pages == 2
        with pytest.raises(ConfigError, match="does not fit its annotation"):
            harness.start("b", kind=ordering, task={"pages": "two"})


def test_a_third_parameter_gets_the_connection_unless_it_has_a_default():
    @headwater.loop
    def plain(agent, other, hw):
        return hw.get(other).state.task

    @headwater.loop
    async def with_tasks(agent, other, hw):
        return (await hw.get(other)).state.task

    @headwater.loop
    def optional(agent, task, model="small"):
        return model

    with Harness(plain, with_tasks, optional) as harness:
        harness.start("a", kind=optional, task=7)
        harness.start("b", kind=plain, task="a")
        harness.start("c", kind=with_tasks, task="a")
        assert [harness.result(each) for each in "abc"] == ["small", 7, 7]


def test_a_program_can_call_the_body_but_not_the_kind():
    kind = as_loop(False, lambda state: state.messages.append("a"))
    with Harness() as harness, harness.hw.agent("a") as agent:
        with pytest.raises(ConfigError, match=r"call plain\.body\(\)"):
            kind(agent)
        kind.body(agent)
        assert agent.state.messages == ["a"]


async def _decide(agent, effects):
    pass


@pytest.mark.parametrize(
    ("body", "options", "error"),
    [
        (lambda: None, {}, r"must take \(agent, task, hw\) or \(agent, task\) or \(agent\)"),
        (lambda agent: (yield), {}, "without `yield`"),
        (lambda agent: None, {"pause": "1s"}, "a loop has no option pause="),
        (lambda agent: None, {"decide_effects": 3}, "must be a function"),
        (lambda agent: None, {"decide_effects": _decide}, "a plain one for a plain loop"),
    ],
)
def test_a_wrong_loop_is_refused(body, options, error):
    with pytest.raises(ConfigError, match=error):
        headwater.loop(body, **options)
