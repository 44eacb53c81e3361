"""A repeated step replays its failures, and stops where it would repeat finished work."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count

import httpx
import openai
import pytest

import headwater
from headwater.client.aio import AsyncSession
from headwater.errors import EffectUnknown
from headwater.producer.effects.call_errors import dump_error, load_error
from headwater.producer.sessions.current import as_current
from headwater.state.runtime.ledger import LEDGER
from headwater.testing import Harness, crash_at_every_point
from tests.support.memory_log import memory_process
from tests.support.sessions import append
from tests.unit.producer.effects.test_effect_promises import logged, make, set_step
from tests.unit.producer.effects.test_ledger import Tool, another_process


class Killed(BaseException):
    pass


@pytest.fixture
def process(monkeypatch):
    with memory_process(monkeypatch) as made:
        set_step(made.open(), 0)
        yield made


@pytest.fixture
def tool():
    return Tool()


def wait_for_siblings(process, duration):
    config = process.context.config.with_(effects_wait=duration)
    process.context = replace(process.context, config=config)


@contextmanager
def attempt(process):
    """As ``hw.agent()`` in a new process."""
    session = another_process(process)
    try:
        with as_current(session):
            yield session
    except Exception:
        session.release()
        raise
    session.release()


@contextmanager
def killed(process):
    with suppress(Killed), attempt(process) as session:
        yield session
        raise Killed


def notes(process):
    return [key for key in logged(process)["tool_contexts"][LEDGER] if ".attempt:" in key]


def diverge(process, tool, name):
    with pytest.raises(EffectUnknown, match="has diverged") as stop, attempt(process) as session:
        append(session, "a change of the repeated step follows no call")
        make(session, tool, name, name=name)
    return stop.value


@pytest.mark.parametrize(("decision", "made"), [("confirm", ["a"]), ("withdraw", ["a", "b"])])
def test_a_diverged_step_stops_until_that_is_decided(process, tool, decision, made):
    with killed(process) as session:
        make(session, tool, "a", name="a")
    assert "a ('a@0')" in str(diverge(process, tool, "b"))
    diverge(process, tool, "b")
    with attempt(process) as session:
        (stopped,) = session.effect.pending()
        assert (stopped.key, stopped.unused) == ("b@0", (("a@0", "a"),))
        getattr(session.effect, decision)(stopped.key)
    with attempt(process) as session:
        make(session, tool, "b", name="b")
        make(session, tool, "c", name="c")
    assert tool.calls == [*made, "c"] and notes(process) == []


def test_a_confirmed_call_stands_for_one_unused_call(process, tool):
    with killed(process) as session:
        for name in "ab":
            make(session, tool, name, name=name)
    diverge(process, tool, "x")
    with attempt(process) as session:
        session.effect.confirm("x@0", session.effect.find("b@0").result)
    with (
        pytest.raises(EffectUnknown, match=r"made a \('a@0'\), which"),
        attempt(process) as session,
    ):
        assert make(session, tool, "x", name="x") == ["receipt", "b"]
        make(session, tool, "y", name="y")
    assert tool.calls == ["a", "b"]


def test_a_call_that_was_cut_off_stops_others_before_and_after_it_is_confirmed(process, tool):
    def dies():
        raise Killed

    with killed(process) as session:
        make(session, dies, name="a")
    with pytest.raises(EffectUnknown, match="whether 'a@0'"), attempt(process) as session:
        make(session, tool, name="b")
    with pytest.raises(EffectUnknown, match="has diverged"), attempt(process) as session:
        session.effect.confirm("a@0", "found")
        append(session, "started")
        make(session, tool, name="b")
    assert tool.calls == []


def test_an_unknown_call_that_the_program_got_past_stops_no_other(process, tool):
    for name in "ab":
        with attempt(process) as session, suppress(ValueError):
            make(session, int, "no answer", name=name)
    with attempt(process) as session:
        make(session, tool, "c", name="c")
    assert tool.calls == ["c"]


def test_an_exception_interrupts_an_attempt_and_a_reader_does_not_end_it(process, tool):
    with pytest.raises(ZeroDivisionError), attempt(process) as session:
        make(session, tool, name="a")
        1 // 0  # noqa: B018
    with attempt(process) as session:
        assert [each.key for each in session.effect.unused()] == ["a@0"]
    diverge(process, tool, "b")


def make_a_change(session):
    append(session, "a is done")


def take_the_whole_state(session):
    session.replace(replace(session.copy(), status="a is done"))


@pytest.mark.parametrize("follow", [make_a_change, take_the_whole_state])
@pytest.mark.parametrize("replayed", [False, True])
def test_a_call_that_a_change_has_followed_may_be_skipped(process, tool, follow, replayed):
    if replayed:
        with killed(process) as session:
            make(session, tool, "a", name="a")
    with killed(process) as session:
        make(session, tool, "a", name="a")
        follow(session)
    with attempt(process) as session:
        make(session, tool, "b", name="b")
    assert tool.calls == ["a", "b"]


@pytest.mark.parametrize("options", [{"key": "k"}, {"idempotent": True}])
@pytest.mark.parametrize("first", [False, True])
def test_keyed_and_idempotent_calls_are_no_divergence(process, tool, options, first):
    with killed(process) as session:
        make(session, tool, "a", name="a", **options if first else {})
    with attempt(process) as session:
        make(session, tool, "b", name="b", **{} if first else options)
    assert tool.calls == ["a", "b"]


@pytest.mark.parametrize("in_block", [False, True])
def test_an_attempt_that_ended_was_not_interrupted(process, tool, in_block):
    for name in "ab":
        session = another_process(process)
        with as_current(session if in_block else None):
            make(session, tool, name, name=name)
        session.release()
    assert tool.calls == ["a", "b"] and notes(process) == []


def test_the_calls_inside_of_a_replayed_call_are_used(process, tool):
    def step(session):
        make(session, lambda: make(session, tool, "inner", name="inner"), name="outer")

    with killed(process) as session:
        step(session)
    with attempt(process) as session:
        step(session)
        make(session, tool, "next", name="next")
    assert tool.calls == ["inner", "next"]


def test_skipped_work_is_reported_when_the_step_moves_on(process, tool, caplog):
    with killed(process) as session:
        make(session, tool, name="a")
    with attempt(process) as session:
        make(session, tool, idempotent=True)
        set_step(session, 1)
        make(session, tool, name="b")
    assert "did not use 'a@0'" in caplog.text and notes(process) == []


def in_tasks(session, tool, names):
    """Each sibling begins once the one before it has come to its effect."""

    async def branch(name, turns):
        for _ in range(3 * turns):
            await asyncio.sleep(0)
        async with AsyncSession(session).effect(name) as effect:
            await effect.run(asyncio.to_thread, tool, name)

    async def main():
        await asyncio.gather(*(branch(name, at) for at, name in enumerate(names)))

    asyncio.run(main())


def in_threads(session, tool, names):
    waits = threading.Event()

    def branch(name):
        if name != names[0]:
            waits.wait(0.05)
        make(session, tool, name, name=name)

    with ThreadPoolExecutor(len(names)) as pool:
        for each in [pool.submit(contextvars.copy_context().run, branch, name) for name in names]:
            each.result()


@pytest.mark.parametrize("parallel", [in_tasks, in_threads])
def test_parallel_siblings_may_come_in_another_order(process, tool, parallel):
    wait_for_siblings(process, "1m")
    with killed(process) as session:
        parallel(session, tool, "bc")
    with attempt(process) as session:
        parallel(session, tool, "acb")
    assert sorted(tool.calls) == ["a", "b", "c"]


@pytest.mark.parametrize("parallel", [in_tasks, in_threads])
def test_parallel_calls_stop_if_no_sibling_asks(process, tool, parallel):
    wait_for_siblings(process, "20ms")
    with killed(process) as session:
        parallel(session, tool, "ab")
    with pytest.raises(EffectUnknown, match="has diverged"), attempt(process) as session:
        parallel(session, tool, "xy")
    assert sorted(tool.calls) == ["a", "b"]


class Overloaded(Exception):
    def __init__(self, model, *, status):
        super().__init__(f"{model} answered {status}")
        self.status = status


class Models:
    """The first ``failures`` calls fail."""

    def __init__(self, failures):
        self.failures, self.calls = failures, []

    def __call__(self, model):
        self.calls.append(model)
        if len(self.calls) <= self.failures:
            raise Overloaded(model, status=503)
        return f"call-{len(self.calls)}"


def ask(session, models, options):
    """Retries, and then falls back. Returns the answer, and the errors on the way."""
    errors = []
    for model in ("large", "large", "small"):
        try:
            return make(session, models, model, idempotent=True, **options(model)), errors
        except Overloaded as error:
            errors.append((str(error), error.status))
            if model == "small":
                raise
    raise AssertionError


NAMINGS = {
    "one name": lambda model: {"name": "model"},
    "two names": lambda model: {"name": model},
    "keys": lambda model: {"key": model},
    "generated key": lambda model: {"key": "model", "generated": True},
}


@pytest.mark.parametrize("options", NAMINGS.values(), ids=NAMINGS)
def test_retries_and_fallbacks_replay_as_they_happened(process, tool, options):
    models, seen = Models(failures=2), []
    for run in (killed, killed, attempt):
        with run(process) as session:
            seen.append(ask(session, models, options))
            make(session, tool, name=f"pay {seen[-1][0]}")
    assert seen == [("call-3", [("large answered 503", 503)] * 2)] * 3
    assert (len(models.calls), len(tool.calls), notes(process)) == (3, 1, [])


@pytest.mark.parametrize("options", NAMINGS.values(), ids=NAMINGS)
def test_failures_that_ended_the_step_are_attempted_again(process, options):
    models = Models(failures=3)
    with pytest.raises(Overloaded), attempt(process) as session:
        ask(session, models, options)
    with attempt(process) as session:
        assert ask(session, models, options) == ("call-4", [])


@pytest.mark.parametrize("chained", [False, True])
def test_a_failure_does_not_fail_the_step_for_ever(process, tool, chained):
    models = Models(failures=1)

    def step(session):
        try:
            return make(session, models, "large", idempotent=True)
        except Overloaded as error:
            make(session, tool, name="log", idempotent=True)
            raise RuntimeError from (error if chained else None)

    for _ in range(1 if chained else 2):
        with pytest.raises(RuntimeError), attempt(process) as session:
            step(session)
    with attempt(process) as session:
        assert step(session) == "call-2"


def test_a_failure_is_not_replayed_for_other_inputs(process):
    models = Models(failures=2)
    with killed(process) as session:
        ask(session, models, NAMINGS["one name"])
    with attempt(process) as session:
        assert make(session, models, "small", name="model", idempotent=True) == "call-3"


def test_an_explicit_key_returns_its_result_whatever_preceded_it(process):
    models = Models(failures=1)
    with killed(process) as session:
        ask(session, models, NAMINGS["keys"])
    with attempt(process) as session:
        assert make(session, models, "large", key="large", idempotent=True) == "call-2"


@pytest.mark.parametrize("options", NAMINGS.values(), ids=NAMINGS)
def test_a_declined_and_withdrawn_call_is_declined_again(process, options):
    cards = Models(failures=1)
    for run in (killed, killed, attempt):
        with run(process) as session:
            for card in ("first", "second"):
                with session.effect(**{"name": "charge", **options(card)}) as effect:
                    try:
                        assert effect.run(cards, card) == "call-2"
                        break
                    except Overloaded:
                        session.effect.withdraw(effect.key)
            append(session, "charged")
    assert cards.calls == ["first", "second"]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_hosted_step_attempts_again_what_ended_it_though_a_sibling_returned(is_async):
    models = Models(failures=1)

    def work(session):
        try:
            return headwater.Done(make(session, models, "large", idempotent=True))
        finally:
            make(session, str, name="sibling")

    class Plain(headwater.HostedAgent):
        def step(self, agent):
            return work(agent)

    class Async(headwater.HostedAgent):
        async def step(self, agent):
            return await asyncio.to_thread(work, agent._session)

    kind = Async if is_async else Plain
    with Harness(kind, retry=True) as harness:
        harness.start("a", kind=kind)
        harness.advance("1m")
        assert (harness.result("a"), len(harness.errors)) == ("call-2", 1)


def test_a_failure_of_an_earlier_hosted_step_is_not_replayed(tool):
    models = Models(failures=1)

    class Polls(headwater.HostedAgent):
        def step(self, agent):
            try:
                return headwater.Done(make(agent, models, "large", idempotent=True))
            except Overloaded:
                make(agent, tool, name="notify")
                return headwater.Wait(until="1h")

    with Harness(Polls) as harness:
        harness.start("a", kind=Polls)
        harness.crash()
        harness.advance("1h")
        assert harness.result("a") == "call-2"


def test_a_failed_take_of_a_message_follows_no_call(tool):
    names = count()

    class Pays(headwater.HostedAgent):
        def step(self, agent):
            make(agent, tool, name=f"pay-{next(names)}")
            with agent.change() as state:
                state.inbox.take()
                raise OSError

    with Harness(Pays, retry=True) as harness:
        harness.start("a", kind=Pays, run=False)
        harness.send("a", "message")
        harness.advance("1m")
        assert [type(each) for each in harness.errors] == [OSError, EffectUnknown]
        assert len(tool.calls) == 1


def test_a_plain_agent_pays_once_after_a_crash_at_any_point():
    world = {}

    class Pays(headwater.HostedAgent):
        def step(self, agent):
            call, _ = ask(agent, world["models"], NAMINGS["two names"])
            make(agent, world["bank"], name=f"pay {call}")
            return headwater.Done(call)

        def decide_effects(self, agent, effects):
            (effect,) = effects
            assert not effect.unused
            if world["bank"].calls:
                agent.effect.confirm(effect.key)
            else:
                agent.effect.withdraw(effect.key)

    def scenario(harness):
        world.update(models=Models(failures=2), bank=Tool())
        harness.start("a", kind=Pays)
        assert harness.result("a") and len(world["bank"].calls) == 1

    assert crash_at_every_point(scenario, Pays) >= 8


def test_an_sdks_error_is_rebuilt_without_its_request():
    request = httpx.Request("POST", "http://localhost/", headers={"authorization": "Bearer secret"})
    headers = {"Retry-After": "7", "set-cookie": "secret"}
    response = httpx.Response(429, headers=headers, json={"code": "slow"}, request=request)
    error = openai.RateLimitError("slow down", response=response, body={"code": "slow"})
    group = ExceptionGroup("all failed", [error, FileNotFoundError(2, "missing", "a.txt")])
    group.__cause__ = KeyError("why")
    text = dump_error(group)
    assert "secret" not in text
    rebuilt = load_error(text)
    limited, missing = rebuilt.exceptions
    assert (type(limited), limited.status_code, limited.code) == (type(error), 429, "slow")
    assert (limited.response.headers["Retry-After"], str(limited)) == ("7", "slow down")
    assert limited.response.json() == {"code": "slow"}
    assert (missing.errno, str(missing)) == (2, str(group.exceptions[1]))
    assert repr(rebuilt.__cause__) == "KeyError('why')"
    assert load_error(text.replace("RateLimitError", "Renamed")) is None


@pytest.mark.parametrize(("decision", "made"), [("confirm", [0]), ("withdraw", [0, 2])])
def test_the_same_call_with_other_inputs_stops_for_a_decision(tool, decision, made):
    amounts = count()

    class Pays(headwater.HostedAgent):
        def step(self, agent):
            receipt = make(agent, tool, next(amounts))
            if not harness.errors:
                raise OSError
            return headwater.Done(receipt)

    with Harness(Pays, retry=True) as harness:
        harness.start("a", kind=Pays)
        harness.advance("1h")
        (_, stop) = harness.errors
        assert isinstance(stop, EffectUnknown) and isinstance(stop, headwater.ChangeRejected)
        (pending,) = harness.call("a", lambda agent: agent.effect.pending())
        assert stop.effects == (pending,) and "other inputs" in str(stop)
        harness.call("a", lambda agent: getattr(agent.effect, decision)(pending.key))
        harness.start("a", kind=Pays)
        assert (harness.result("a"), tool.calls) == (["receipt", made[-1]], made)


def test_a_call_is_followed_by_the_change_that_replaces_dropped_ones(process, tool):
    with killed(process) as session:
        make(session, tool, "a", name="a")
        session.flush()
        process.log.losing = True
        with suppress(headwater.ChangesDropped):
            for _ in range(2):
                with session.change(level=headwater.WEAK) as state:
                    state.messages.append("lost")
            session.flush()
        process.log.losing = False
        append(session, "a is done")
    with attempt(process) as session:
        make(session, tool, "b", name="b")
    assert tool.calls == ["a", "b"]
