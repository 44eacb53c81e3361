"""Limits, ``max_running`` and retry times on the harness, and the rules of a limit's queue."""

import asyncio
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from types import SimpleNamespace

import anthropic
import httpx
import openai
import pytest
from hypothesis import given
from hypothesis import strategies as st

import headwater
from headwater import ConfigError, Done, HostedAgent, Limit, RetryAfter, Wait
from headwater.log.messages.limits import (
    Allowance,
    PermitHolder,
    PermitQueue,
    PermitStage,
    QueueEntry,
)
from headwater.node.limits.permit_waits import PermitWaits
from headwater.producer.limits.permits import HolderWatch, Permits
from headwater.producer.limits.tickets import Ticket
from headwater.producer.ownership.heartbeats import HeartbeatTracker
from headwater.producer.ownership.lease import LeaseClock
from headwater.state.model import new_document
from headwater.state.patch import apply_patch, decode_patch, encode_patch
from headwater.testing import Harness, crash_at_every_point
from tests.support.hosting import ID, data, hosting, line
from tests.support.limited import Gauge, model_api

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
PAST = "Fri, 31 Dec 1999 23:59:59 GMT"
HOLDER = PermitHolder(bytes(16), 1, "node", 3000)


def kind(step, **settings):
    return type("Worker", (HostedAgent,), {"step": step, **settings})


def seconds(agent):
    return (agent.now() - NOON).total_seconds()


@pytest.mark.parametrize(
    "settings",
    [{}, {"concurrency": 0}, {"concurrency": 1.5}, {"concurrency": True}, {"concurrency": 2**70}]
    + [{"rate": each} for each in (300, "300", "0/s", "1.5/s", "5/", "5/10", "5/0s", "5/year")],
)
def test_bad_settings_are_refused(settings):
    with pytest.raises(ConfigError, match=r"concurrency|rate"):
        Limit("model", **settings)


def test_misuse_says_what_to_do():
    model = Limit("model", concurrency=1)
    with pytest.raises(ConfigError, match=r"limit\.using\(hw\)"), model:
        pass
    with pytest.raises(ConfigError, match="open connection"):
        model.using(headwater.connect(bootstrap_servers="127.0.0.1:1"))
    with pytest.raises(ConfigError, match="has a key already"):
        model.key(1).key(2)
    with pytest.raises(ConfigError, match="key must be"):
        model.key(None)
    with pytest.raises(ConfigError, match=r"Worker\.max_running"):
        Harness(kind(lambda *_: None, max_running=0))


def test_tasks_of_a_step_get_their_permits_in_order():
    model, gauge, order = Limit("model", concurrency=2), Gauge(), []

    async def call(number):
        async with model:
            with gauge:
                order.append(number)
                await asyncio.sleep(0)

    async def step(self, agent):
        await asyncio.gather(*map(call, range(7)))
        return Done()

    with Harness(kind(step)) as harness:
        harness.start("a", kind="Worker")
    assert (gauge.most, order) == (2, list(range(7)))


def test_a_rate_allows_a_burst_and_then_moves_the_clock_for_each_key():
    model = Limit("model", rate="2/min")

    def step(self, agent):
        with model.key(agent.state.task):
            return Done(seconds(agent))

    with Harness(kind(step), now=NOON) as harness:
        for number, key in enumerate("aabbaaa"):
            harness.start(str(number), kind="Worker", task=key)
        assert [harness.result(str(n)) for n in range(7)] == [0, 0, 0, 0, 60, 60, 120]


def test_a_crash_leaves_no_permit_behind():
    model = Limit("model", concurrency=1)

    def step(self, agent):
        with model, agent.change() as state:
            state.then(Done("ok"))

    def scenario(harness):
        harness.start("a", kind="Worker")
        assert harness.result("a") == "ok"

    assert crash_at_every_point(scenario, kind(step))


def test_a_generator_that_another_task_closes_releases_its_permit():
    model = Limit("model", concurrency=1)

    async def tokens():
        async with model:
            yield "token"

    async def step(self, agent):
        stream = tokens()
        await asyncio.ensure_future(anext(stream))
        await stream.aclose()
        async with model:
            return Done("again")

    with Harness(kind(step)) as harness:
        harness.start("a", kind="Worker")
        assert harness.result("a") == "again"


def test_a_step_says_when_to_try_again_without_using_up_its_attempts():
    times = []

    def step(self, agent):
        times.append(seconds(agent))
        if len(times) < 4:
            raise RetryAfter(["10s", NOON + timedelta(minutes=1), 0][len(times) - 1], "busy")
        return Done()

    with Harness(kind(step, max_attempts=1), now=NOON) as harness:
        harness.start("a", kind="Worker")
        harness.advance("1h")
        assert harness.result("a") is None
    assert times == [0, 10, 60, 60.1]
    assert str(harness.errors[0]) == "busy; try again in 10 s"


def ask_openai(url):
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:
        client.chat.completions.create(model="mock", messages=[])


def ask_anthropic(url):
    with anthropic.Anthropic(base_url=url, api_key="none", max_retries=0) as client:
        client.messages.create(model="mock", max_tokens=1, messages=[])


def as_cause(url):
    try:
        ask_openai(url)
    except openai.APIError as error:
        raise RuntimeError("the model failed") from error


def in_group(url):
    try:
        ask_anthropic(url)
    except anthropic.APIError as error:
        raise ExceptionGroup("calls", [error]) from None


@pytest.mark.parametrize(
    ("ask", "status", "headers", "wait_s"),
    [
        (ask_openai, 429, {"Retry-After": "7"}, 7),
        (ask_openai, 429, {"Retry-After": "7", "retry-after-ms": "6500"}, 6.5),
        (ask_openai, 429, {"Retry-After": "7", "retry-after-ms": "0"}, 7),
        (ask_openai, 429, {"retry-after-ms": "250"}, 0.25),
        (ask_anthropic, 529, {"Retry-After": "Sun, 01 Mar 2026 12:00:30 GMT"}, 30),
        (
            ask_anthropic,
            429,
            {
                "Retry-After": "Mon, 02 Mar 2026 09:00:09 GMT",
                "Date": "Mon, 02 Mar 2026 09:00:00 GMT",
            },
            9,
        ),
        (as_cause, 503, {"Retry-After": "1e9"}, 3600),
        (in_group, 429, {"Retry-After": "2.5"}, 2.5),
    ],
)
def test_an_sdks_retry_after_repeats_the_step_and_pauses_the_limit(ask, status, headers, wait_s):
    model = Limit("model", concurrency=5)

    def step(self, agent):
        with model:
            ask(url)
        return Done(seconds(agent))

    worker = kind(step, max_attempts=1)
    with model_api((status, headers)) as url, Harness(worker, now=NOON) as harness:
        harness.start("refused", kind=worker)
        harness.start("other", kind=worker)
        assert harness.result("other") == harness.result("refused") == wait_s


@pytest.mark.parametrize(
    "refusal",
    [
        (429, {}),
        (429, {"Retry-After": "soon"}),
        (429, {"Retry-After": "nan"}),
        (429, {"Retry-After": "0"}),
        (429, {"Retry-After": "-3"}),
        (429, {"retry-after-ms": "0"}),
        (503, {"Retry-After": PAST}),
        (
            503,
            {
                "Retry-After": "Mon, 02 Mar 2026 09:00:00 GMT",
                "Date": "Mon, 02 Mar 2026 09:00:00 GMT",
            },
        ),
        (429, {"Retry-After": "5", "x-should-retry": "false"}),
        (401, {"Retry-After": "5"}),
    ],
)
def test_other_errors_of_an_sdk_are_failures(refusal):
    worker = kind(lambda *_: ask_openai(url), max_attempts=1)
    with model_api(refusal) as url, Harness(worker, retry=True) as harness:
        harness.start("a", kind=worker)
        assert harness.status("a") == "paused"


def sdk_error(headers):
    """An SDK's error, without the time that a client and a server take."""
    response = httpx.Response(429, headers=headers, request=httpx.Request("POST", "http://model"))
    return openai.RateLimitError("slow down", response=response, body=None)


def waits_after(errors):
    """The seconds between steps that raise these errors in a limit's block; None is a success."""
    model, left, times = Limit("model", concurrency=1), list(errors), []

    def step(self, agent):
        times.append(seconds(agent))
        if not left:
            return Done()
        with model:
            if (error := left.pop(0)) is not None:
                raise error
        return timedelta(seconds=30)

    with Harness(kind(step), now=NOON, retry=True) as harness:
        harness.start("a", kind="Worker")
        harness.advance("1h")
    return [round(later - earlier, 2) for earlier, later in pairwise(times)]


def test_a_time_that_is_not_positive_gets_the_back_off_of_a_failure():
    assert waits_after(sdk_error({"retry-after": "0"}) for _ in range(4)) == [0.5, 1, 2, 4]


def test_short_times_in_a_row_get_a_back_off_until_a_step_completes():
    tiny = [sdk_error({"retry-after-ms": "1"}) for _ in range(10)]
    waits = waits_after([*tiny[:9], None, tiny[9]])
    assert waits == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 8, 8, 30, 0.1]


def test_longer_times_and_a_steps_own_are_kept_however_often_they_come():
    assert waits_after(sdk_error({"retry-after": "1"}) for _ in range(6)) == [1] * 6
    assert waits_after(RetryAfter(0) for _ in range(6)) == [0.1] * 6


def test_max_running_counts_agents_between_steps_but_not_waiting_parents():
    steps = []

    def step(self, agent):
        steps.append(agent.agent_id)
        with agent.change() as state:
            state.step += 1
            if agent.agent_id != "parent":
                state.then(Done()) if state.step == 2 else None
            elif state.step == 1:
                state.spawn("a", kind="Worker")
                state.spawn("b", kind="Worker")
                state.then(Wait(topics="children"))
            else:
                state.messages.extend(each.id for each in state.inbox.take())
                state.then(Done() if len(state.messages) == 2 else Wait(topics="children"))

    with Harness(kind(step, max_running=1)) as harness:
        harness.start("parent", kind="Worker")
        assert harness.status("parent") == "done"
    assert [each for each in steps if each != "parent"] == ["a", "a", "b", "b"]


def test_a_cancelled_agent_cleans_up_while_all_places_are_taken():
    cleaned = []
    worker = kind(
        lambda _, agent: Wait() if agent.agent_id == "queued" else None,
        on_cancel=lambda _, agent: cleaned.append(agent.agent_id),
        max_running=1,
        pause="500ms",
    )
    with Harness(worker) as harness:
        harness.start("queued", kind=worker)
        harness.start("endless", kind=worker)
        harness.cancel("queued")
    assert cleaned == ["queued"]


def waiting(number, allowance):
    return QueueEntry((0, number), PermitStage.WAITING, allowance, HOLDER)


def test_each_waiter_is_admitted_by_its_own_settings_and_none_overtakes():
    queue = PermitQueue(None, 0)
    queue.entries = {str(n): waiting(n, Allowance(most)) for n, most in enumerate([1, 3, 2, 9])}
    queue.grant()
    assert [each.stage for each in queue.entries.values()] == [2, 2, 0, 0]


@given(st.integers(1, 200), st.lists(st.integers(0, 40), min_size=1, max_size=300))
def test_no_period_has_more_starts_than_the_rate_and_few_numbers_are_stored(most, gaps_ms):
    allowance, document, starts, now_ms = Allowance(0, most, 1000), new_document(), [], 0
    for gap_ms in gaps_ms:
        now_ms += gap_ms
        while True:
            queue = PermitQueue(document["data"].get("k"), now_ms)
            queue.entries["e"] = waiting(0, allowance)
            due_ms = queue.grant()
            if queue.entries["e"].stage is PermitStage.GRANTED:
                break
            assert due_ms <= starts[-most] + 1020
            now_ms = due_ms
        queue.evict("e")
        starts.append(now_ms)
        apply_patch(document, decode_patch(encode_patch(list(queue.ops("k")))))
        assert len(document["data"]["k"]["starts"]) <= 51
    assert all(late - early >= 1000 for early, late in zip(starts, starts[most:], strict=False))


def test_a_step_that_waits_for_its_own_permit_is_stuck():
    held, same, other = (Ticket(name, Allowance(1), print) for name in "aab")
    waits = PermitWaits()
    waits.begin(held, 0)
    assert waits.stuck_s(5) == 0
    assert waits.end(held, 5) == 5
    waits.begin(same, 6)
    waits.begin(other, 7)
    assert waits.stuck_s(50) == 0
    assert waits.end(other, 50) == 0
    assert waits.stuck_s(80) == 30


def test_a_retry_time_sets_no_message_aside():
    refusals = [RetryAfter(1)] * 5

    def step(self, agent):
        with agent.change() as state:
            taken = state.inbox.take()
            if taken and refusals:
                raise refusals.pop()
            state.then(Done(taken[0].attempts) if taken else Wait())

    with Harness(kind(step)) as harness:
        harness.start("a", kind="Worker")
        harness.send("a", "hello")
        harness.advance("1m")
        assert harness.result("a") == 0


def test_a_date_in_the_past_counts_as_an_attempt_of_a_message():
    refusals = [sdk_error({"retry-after": PAST})]

    def step(self, agent):
        with agent.change() as state:
            taken = state.inbox.take()
            if taken and refusals:
                raise refusals.pop()
            state.then(Done(taken[0].attempts) if taken else Wait())

    with Harness(kind(step), retry=True) as harness:
        harness.start("a", kind="Worker")
        harness.send("a", "hello")
        harness.advance("1m")
        assert harness.result("a") == 1


def test_a_date_in_the_past_counts_as_an_attempt_of_a_graphs_turn():
    async def answer(state):
        raise sdk_error({"retry-after": PAST})

    desk = hosting(line(answer=answer), follow_up=True, turn_attempts=1)
    with Harness(desk) as harness:
        harness.start(ID, kind=desk, task={"question": 1})
        harness.advance("1s")
        assert "slow down" in data(harness)["failed"]


def test_a_graphs_turn_is_not_given_up_for_retry_times_or_waits():
    model, refusals = Limit("model", concurrency=1), [RetryAfter(1)] * 3

    async def answer(state):
        async with model:
            if refusals:
                raise refusals.pop()
        await asyncio.sleep(0.02)  # past the turn's limit, but for the time that it has waited
        return {"answered": True}

    desk = hosting(line(answer=answer), follow_up=True, turn_attempts=1)
    desk._turn_limit_s = lambda _: 0.0
    with Harness(desk) as harness:
        harness._cluster.permits.waited_s = lambda _: 600.0
        harness.start(ID, kind=desk, task={"question": 1})
        harness.advance("1m")
        assert (refusals, data(harness).get("output")) == ([], {"answered": True})


def test_the_silence_of_a_stalled_broker_evicts_no_holder():
    now_s = [0.0]
    clock = LeaseClock(3.0, lambda: now_s[0])
    lease = SimpleNamespace(clock=clock, holds=clock.holds, strained=False, send_probe=lambda _: 0)
    tracker = HeartbeatTracker(clock.now)
    tracker.start()
    tracker.take([], dict.fromkeys(range(64), 1))
    watch = HolderWatch(SimpleNamespace(config=None, lease=lease), tracker)

    def expired_at(moment_s, *, is_stalled=False):
        now_s[0], lease.strained = moment_s, is_stalled
        if not is_stalled:
            clock.acknowledged(moment_s)
        return bool(watch.expired({HOLDER}))

    assert not any(expired_at(n, is_stalled=0 < n < 20) for n in range(23))
    assert expired_at(23.5)


def test_a_pause_and_a_period_last_their_whole_time_from_within_a_millisecond(monkeypatch):
    now_ms, tickets = 21_662.6, []
    permits = Permits(SimpleNamespace)
    monkeypatch.setattr(permits, "ask", lambda ticket: setattr(ticket, "is_granted", True))
    monkeypatch.setattr(permits, "end", tickets.append)
    monkeypatch.setattr("headwater.producer.limits.permits.wall_ms", lambda: int(now_ms))
    hw = SimpleNamespace(_check=lambda: None, _context=SimpleNamespace(permits=permits))
    with pytest.raises(RetryAfter), Limit("model", rate="5/4s").using(hw):
        raise RetryAfter(1.5)
    (ticket,) = tickets
    assert now_ms + 1500 <= ticket.pause_until <= now_ms + 1501
    assert now_ms <= ticket.started_at <= now_ms + 1
