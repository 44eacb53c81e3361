"""An agent that ends as failed cleans up first, and never continues on refunded bookings."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from examples import trip
from headwater import (
    AgentCancelled,
    AgentFailed,
    ChangeRejected,
    ConfigError,
    Done,
    Failed,
    HostedAgent,
    Wait,
)
from headwater.state.runtime.ledger import CLEAN_UP
from headwater.testing import Harness, crash_at_every_point
from tests.unit.producer.effects.test_effect_promises import make


def booker(bank, end=lambda agent: Failed("no car"), **members):
    """Ends by `end` until `bank` has "mended". Its refund has the name of its booking."""

    def decide_effects(self, agent, effects):
        for effect in effects:
            is_made = bank.count(effect.key) > bank.count(f"undo {effect.key}")
            agent.effect.confirm(effect.key) if is_made else agent.effect.withdraw(effect.key)

    def step(self, agent):
        make(agent, bank.append, "flight", key="flight")
        return Done("booked") if "mended" in bank else end(agent)

    def on_failure(self, agent):
        make(agent, bank.append, "undo flight", key="undo flight")

    own = {"step": step, "on_failure": on_failure, "decide_effects": decide_effects}
    return type("Booker", (HostedAgent,), own | {"max_attempts": 2} | members)


def raises(_):
    raise OSError("it is down")


def fails_by_then(agent):
    with agent.change() as state:
        state.then(Failed("no car"))
    return Done("ignored")


class Parent(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload["error"] for each in state.inbox.take("children"))
            state.spawn("child", kind="Booker", retry=bool(state.inbox.take("again")))
        return Wait()


@pytest.mark.slow
@pytest.mark.parametrize("end", [lambda _: Failed("no car"), fails_by_then, raises])
def test_a_child_cleans_up_once_before_its_parent_hears_of_the_failure(end):
    def scenario(harness):
        bank.clear()
        harness.start("parent", kind=Parent)
        harness.advance("1m")
        (error,) = harness.state("parent").messages
        assert error in ("no car", "2 steps in a row failed: OSError: it is down")
        assert (harness.status("child"), bank) == ("failed", ["flight", "undo flight"])

    bank = []
    crash_at_every_point(scenario, Parent, booker(bank, end), retry=True, max_faults=2, samples=15)


def test_a_paused_agent_does_not_clean_up_nor_does_one_that_is_done_or_cancelled():
    kind = booker(bank := [], raises)
    with Harness(kind, retry=True) as harness:
        harness.start("a", kind=kind)
        harness.advance("1m")
        assert harness.status("a") == "paused"
        harness.cancel("a")
        bank.append("mended")
        harness.start("b", kind=kind)
        assert (harness.result("b"), bank) == ("booked", ["flight", "mended", "flight"])


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_a_clean_up_has_its_own_attempts_and_its_failure_is_reported(max_attempts):
    calls = []

    def on_failure(self, agent):
        calls.append(agent.agent_id)
        raise KeyError("refunds")

    kind = booker([], raises, on_failure=on_failure, max_attempts=max_attempts)
    with Harness(Parent, kind, retry=True) as harness:
        harness.start("parent", kind=Parent)
        harness.advance("1m")
        (error,) = harness.state("parent").messages
    assert len(calls) == max_attempts
    assert "it is down; its clean-up failed" in error and "refunds" in error


def waits_for_refund(self, agent):
    with agent.change() as state:
        state.then(Done() if state.inbox.take("refunded") else Wait("refunded"))


@pytest.mark.parametrize("clean_up", [True, False])
def test_a_cancellation_leaves_a_clean_up_alone_unless_it_skips_clean_ups(clean_up):
    kind = booker([], on_failure=waits_for_refund, on_cancel=lambda *_: pytest.fail("called"))
    with Harness(kind) as harness:
        harness.start("a", kind=kind)
        harness.advance("1d")
        assert harness.status("a") == "waiting"
        assert harness.cancel("a", clean_up=clean_up) == ["a"] * (not clean_up)
        if clean_up:
            harness.send("a", None, topic="refunded")
        with pytest.raises(AgentFailed, match="no car" if clean_up else "cancelled") as raised:
            harness.result("a")
        assert isinstance(raised.value, AgentCancelled) != clean_up


def test_an_async_clean_up_makes_effects_of_its_own_under_the_names_of_the_step():
    bank = []

    class Async(HostedAgent):
        async def post(self, agent, text):
            async with agent.effect("post") as effect:
                await effect.run(asyncio.to_thread, bank.append, text)

        async def step(self, agent):
            await self.post(agent, "book")
            return Failed("no car")

        async def on_failure(self, agent):
            await self.post(agent, "refund")

    with Harness(Async) as harness:
        harness.start("a", kind=Async)
        assert (harness.status("a"), bank) == ("failed", ["book", "refund"])


def test_a_retry_after_a_clean_up_without_effects_finds_the_calls_of_its_step():
    class Booker(HostedAgent):
        max_attempts = 1

        def step(self, agent):
            make(agent, bank.append, "flight")
            return Done() if "mended" in bank else raises(agent)

        def on_failure(self, agent):
            assert not agent.effect.pending()

    bank = []
    with Harness(Parent, Booker, retry=True) as harness:
        harness.start("parent", kind=Parent)
        harness.advance("1m")
        bank.append("mended")
        harness.send("parent", None, topic="again")
        assert (harness.status("child"), bank) == ("done", ["flight", "mended"])


@pytest.mark.parametrize("members", [{}, {"on_failure": lambda self, agent: None}])
def test_a_retry_finds_the_calls_of_a_step_that_raised_after_an_earlier_one_had_returned(members):
    def step(self, agent):
        if "offer" not in bank:
            make(agent, bank.append, "offer", name="offer")
            return None
        try:
            make(agent, raises if "mended" not in bank else bank.append, "car", key="car")
        except OSError:
            agent.effect.withdraw("car")
            make(agent, bank.append, "train", name="train")
        if "mended" not in bank:
            raise ValueError
        return Done()

    bank, kind = [], type("Booker", (HostedAgent,), {"step": step, "max_attempts": 1} | members)
    with Harness(Parent, kind, retry=True) as harness:
        harness.start("parent", kind=Parent)
        harness.advance("1m")
        bank.append("mended")
        harness.send("parent", None, topic="again")
        assert (harness.status("child"), bank) == ("done", ["offer", "train", "mended"])


def retry(harness):
    harness.send("parent", None, topic="again")
    return "child"


def reopen(harness):
    harness.send("child", None, start="Booker")
    return "child"


def restore(harness):
    harness.hw.restore("child", 1)
    harness.start("child", kind="Booker")
    return "child"


def fork(harness):
    harness.hw.fork("child", harness.hw.get("child").version, "copy")
    harness.start("copy", kind="Booker")
    return "copy"


@pytest.mark.parametrize("again", [retry, reopen, restore, fork])
@pytest.mark.parametrize(("decision", "flights"), [("withdraw", 2), ("confirm", 1)])
def test_a_run_after_a_clean_up_stops_until_a_person_decides(again, decision, flights):
    kind = booker(bank := [])
    with Harness(Parent, kind, retry=True) as harness:
        harness.start("parent", kind=Parent)
        bank.append("mended")
        name = again(harness)
        harness.start(name, kind=kind)  # decide_effects must not get it either
        assert harness.status(name) == "stopped"
        assert "on_failure began send ('undo flight')" in str(harness.errors[-1])
        harness.call(name, lambda agent: getattr(agent.effect, decision)(CLEAN_UP))
        harness.start(name, kind=kind)
        assert (harness.result(name), bank.count("flight")) == ("booked", flights)


def refunds_and_fails(self, agent):
    make(agent, str, key="undo flight")
    return Failed("half done")


@pytest.mark.parametrize(
    ("again", "members"), [(restore, {}), (retry, {"on_failure": refunds_and_fails})]
)
def test_a_kind_that_continues_stops_if_its_clean_up_has_not_left_the_state(again, members):
    kind = booker([], continues_after_clean_up=True, **members)
    with Harness(Parent, kind, retry=True) as harness:
        harness.start("parent", kind=Parent)
        assert harness.status(again(harness)) == "stopped"


def test_a_fork_tells_its_own_clean_up_from_the_one_that_it_has_inherited():
    def step(self, agent):
        make(agent, str, key=f"flight {agent.agent_id}")
        booked.append(agent.version)
        return Failed("no car")

    def on_failure(self, agent):
        make(agent, str, key=f"undo {agent.agent_id}")

    booked, kind = [], booker([], step=step, on_failure=on_failure, continues_after_clean_up=True)
    with Harness(kind, retry=True) as harness:
        harness.start("a", kind=kind)
        for origin, copy in ("ab", "bc"):  # both make their refunds at the same version
            harness.hw.fork(origin, harness.hw.get(origin).version, copy)
            harness.start(copy, kind=kind)
        harness.hw.restore("c", booked[-1])
        harness.start("c", kind=kind)
        assert harness.status("c") == "stopped"


def test_a_restored_result_from_before_a_clean_up_is_withheld_until_that_is_decided():
    kind = booker(bank := ["mended"])
    with Harness(kind, retry=True) as harness:
        harness.start("a", kind=kind)
        done = harness.hw.get("a").version
        bank.remove("mended")
        harness.send("a", None, start=kind)
        harness.hw.restore("a", done)
        assert harness.status("a") == "stopped"
        harness.call("a", lambda agent: agent.effect.withdraw(CLEAN_UP))
        bank.append("mended")
        harness.start("a", kind=kind)
        assert harness.result("a") == "booked"
        assert bank == ["flight", "undo flight", "mended", "flight"]


def test_cancelling_an_agent_that_has_not_run_since_its_clean_up_refunds_nothing_more():
    def refund(self, agent):
        make(agent, bank.append, "undo flight", name="refund")

    kind = booker(bank := [], on_failure=refund, on_cancel=refund)
    with Harness(kind, retry=True) as harness:
        harness.start("a", kind=kind)
        harness.send("a", None, start=kind)
        harness.cancel("a")
        assert (harness.status("a"), bank) == ("cancelled", ["flight", "undo flight"])


def test_a_clean_up_finds_old_bookings_and_none_that_decide_effects_has_withdrawn():
    def step(self, agent):
        if not agent.state.step:
            make(agent, str, key="flight")
            with agent.change() as state:
                state.step = 1
            return Wait(until="30d")
        with suppress(ValueError):
            make(agent, int, "sold out", key="car")
        return Failed("no car")

    def on_failure(self, agent):
        found.extend(key for key in ("flight", "car") if agent.effect.find(key))
        with pytest.raises(ChangeRejected, match="spawns no children"), agent.change() as state:
            state.spawn("refunder", kind="Booker")

    found, kind = [], booker([], step=step, on_failure=on_failure)
    with Harness(kind) as harness:
        harness.start("a", kind=kind)
        harness.advance("30d")
    assert found == ["flight"]


def test_a_parent_that_is_restored_during_a_retry_gets_the_outcome_of_that_retry():
    def step(self, agent):
        with agent.change() as state:
            state.step += 1
        return {1: Failed("no car"), 2: Wait(until="1d")}.get(agent.state.step, Done())

    with Harness(Parent, booker([], step=step, on_failure=HostedAgent.on_failure)) as harness:
        harness.start("parent", kind=Parent)
        failed = harness.hw.get("parent").version
        retry(harness)
        harness.stop("parent")
        harness.hw.restore("parent", failed)
        harness.start("parent", kind=Parent)
        retry(harness)
        harness.advance("1d")
        assert harness.state("parent").messages == ["no car", None]


def test_replacing_the_state_does_not_end_a_clean_up():
    kind = booker([], on_failure=waits_for_refund)
    with Harness(kind) as harness:
        harness.start("a", kind=kind)
        harness.call("a", lambda agent: agent.replace(replace(agent.copy(), tool_contexts={})))
        harness.send("a", None, topic="refunded")
        assert harness.status("a") == "failed"


def test_a_method_of_that_name_with_other_parameters_is_no_hook(caplog):
    kind = booker([], on_failure=lambda self, agent, error: pytest.fail("called"))
    with Harness(kind) as harness:
        harness.start("a", kind=kind)
        assert harness.status("a") == "failed"
    assert "Booker.on_failure is not called" in caplog.text


def test_an_async_hook_needs_an_async_step():
    async def on_failure(self, agent):
        pass

    with pytest.raises(ConfigError, match="on_failure must be a plain method"):
        Harness(booker([], on_failure=on_failure))


@pytest.mark.slow
def test_the_example_refunds_two_bookings_and_books_all_three_anew(monkeypatch):
    def scenario(harness):
        monkeypatch.setattr(trip.Trip, "supplier", supplier := trip.Supplier(sold_out=("car",)))
        harness.start("trip-7", kind=trip.Trip, task="7")
        expected = ["7/0/book-flight", "7/0/book-hotel", "7/0/book-car"]
        if harness.status("trip-7") == "failed":  # else a fault lost the refusal in time
            harness.send("trip-7", "try again", start=trip.Trip)
            expected[2:] = ["7/0/refund-hotel", "7/0/refund-flight"]
            expected += [f"7/1/book-{part}" for part in trip.PARTS]
        assert (harness.result("trip-7"), supplier.requests) == ("booked", expected)
        ends.add(len(expected))

    ends = set()
    crash_at_every_point(scenario, trip.Trip, max_faults=3, samples=30)
    assert ends == {3, 7}
