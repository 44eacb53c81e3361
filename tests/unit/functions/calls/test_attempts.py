"""When a read or a model gives up, and what a caller learns meanwhile."""

import asyncio

import pytest

import headwater
from headwater import AttemptsExhausted, RetryAfter
from headwater.state.runtime.journal import JOURNAL, NOTES
from headwater.testing import Harness
from tests.unit.functions.books import Bank, deploy, order_of, running

pytestmark = pytest.mark.slow

both_calls = pytest.mark.parametrize("method", ["read", "model"])


def asking(call, method="model", **options):
    async def work(ctx):
        try:
            found = await getattr(ctx, method)(call, **options)
        except AttemptsExhausted as error:
            found = [str(error), type(error.__cause__).__name__]
        await ctx.sleep("1h")
        return found

    return work


@both_calls
@pytest.mark.parametrize(("attempts", "text"), [(1, "1 attempt"), (25, "25 attempts")])
def test_the_last_failure_is_a_recorded_refusal(function, method, attempts, text):
    bank = Bank(down=["quote"])
    with running(asking(bank.quote, method, attempts=attempts), function) as h:
        h.advance("2h")
        error = f"quote failed in {text}: ConnectionError: the bank is down"
        assert h.result("o") == [error, "ConnectionError"]
    assert len(bank.requests) == attempts


def test_failures_survive_crashes(function):
    bank = Bank(down=["quote"])
    with running(asking(bank.quote, attempts=4), function) as h:
        for _ in range(8):
            h.crash()
            h.advance(0)
        assert h.status("o") == "waiting"
    assert len(bank.requests) == 4


def test_an_interrupted_attempt_does_not_count():
    requests = []

    async def model():
        requests.append(1)
        if len(requests) <= 2:
            await asyncio.Event().wait()
        raise ConnectionError

    @headwater.function(deadline="50ms")
    async def chat(ctx):
        await ctx.model(model, attempts=2)

    with Harness(chat, retry=True) as h:
        h.start("o", kind=chat)
        h.advance("1m")
        with pytest.raises(headwater.AgentFailed, match="model failed in 2 attempts"):
            h.result("o")
    assert len(requests) == 4


def test_each_call_has_its_own_attempts(function):
    requests = []

    def model(number):
        requests.append(number)
        if requests.count(number) < 3:
            raise RetryAfter("1s")
        return number

    async def work(ctx):
        first = [await ctx.model(model, 1, attempts=3), await ctx.model(model, 2, attempts=3)]
        try:
            return await ctx.model(model, 3, attempts=2)
        except AttemptsExhausted:
            return first

    with running(work, function) as h:
        h.advance("1m")
        assert h.result("o") == [1, 2]
    assert requests == [1, 1, 1, 2, 2, 2, 3, 3]


def test_parallel_reads_count_their_failures_separately():
    requests = []

    async def search(name):
        requests.append(name)
        await asyncio.sleep(0.01)
        raise ConnectionError(name)

    async def work(ctx):
        reads = [ctx.read(search, "a", attempts=2), ctx.read(search, "b", attempts=4)]
        return [*map(str, await asyncio.gather(*reads, return_exceptions=True))]

    with running(work) as h:
        h.advance("1m")
        assert [each[-1] for each in h.result("o")] == ["a", "b"]
    assert sorted(requests) == [*"aabbbb"]


def test_an_uncaught_refusal_undoes_the_saga(function):
    bank = Bank(down=["quote"])

    async def work(ctx):
        async with ctx.saga() as saga:
            await ctx.run(bank.charge)
            saga.undo(bank.refund)
            await ctx.read(bank.quote, attempts=2)

    with running(work, function) as h:
        h.advance("1m")
        assert h.status("o") == "failed"
    assert bank.requests == ["charge", "quote", "quote", "refund"]


@both_calls
def test_twenty_failures_pause_the_agent_until_it_is_resumed(function, method):
    bank = Bank(down=["quote"])
    with running(asking(bank.quote, method), function) as h:
        h.advance("12m")
        assert h.status("o") == "failing"
        h.advance("1h")
        assert (h.status("o"), len(bank.requests)) == ("paused", 20)
        bank.mend()
        h.resume("o")
        h.advance("2h")
        assert h.result("o") == "1 21"


@pytest.mark.parametrize(
    ("method", "options"), [("model", {"attempts": None}), ("run", {"idempotent": True})]
)
def test_calls_without_a_limit_never_give_up(function, method, options):
    bank = Bank(down=["quote"])
    with running(asking(bank.quote, method, **options), function) as h:
        h.advance("30m")
        assert h.status("o") == "failing" and len(bank.requests) > 30


@pytest.mark.parametrize("most", [3, 25])
def test_max_attempts_replaces_the_default(most):
    bank = Bank(down=["quote"])
    with running(asking(bank.quote), lambda **k: headwater.function(max_attempts=most, **k)) as h:
        h.advance("1h")
        assert (h.status("o"), len(bank.requests)) == ("paused", most)


def test_the_default_limit_ends_with_its_step():
    bank = Bank(down=["quote", "charge"])

    async def work(ctx):
        await ctx.read(bank.quote)
        await ctx.run(bank.charge, idempotent=True)

    with running(work) as h:
        bank.down.remove("quote")
        h.advance("30m")
        assert h.status("o") == "failing"


@pytest.mark.parametrize("attempts", [0, -1, True, 2.5, "3"])
def test_other_attempts_are_refused(attempts):
    bank = Bank()
    with running(asking(bank.quote, attempts=attempts)) as h:
        assert "attempts must be None or a number from 1 on" in str(h.errors[0])
    assert not bank.requests


def test_an_effect_gets_the_keyword_itself():
    with running(asking(lambda attempts: attempts, "run", attempts=7)) as h:
        h.advance("2h")
        assert h.result("o") == 7


def test_a_callers_timeout_says_why_the_agent_is_failing_or_paused():
    bank = Bank(down=["quote"])
    with running(asking(bank.quote)) as h:
        failing = "it is failing: its last step raised ConnectionError: the bank is down"
        with pytest.raises(headwater.ResultTimeout, match=failing):
            h.hw.call("o", "hello", topic="user", timeout="5s")
        h.pause("o", reason="until Monday")
        with pytest.raises(headwater.ResultTimeout, match="it is paused: until Monday"):
            h.hw.call("o", "hello", topic="user", timeout="5s")


# A result that cannot be stored.


def fetching(bank, method, convert, **options):
    def fetch():
        return convert(bank.charge())

    return asking(fetch, method, **options)


@pytest.mark.parametrize(
    ("method", "options"), [("read", {}), ("model", {}), ("run", {"idempotent": True})]
)
def test_a_call_that_is_safe_to_repeat_is_made_again_by_corrected_code(function, method, options):
    bank = Bank()
    with running(fetching(bank, method, iter, **options), function) as h:
        h.advance("1h")
        assert (h.status("o"), len(bank.requests)) == ("paused", 3)
        assert "correct the code to have it made again" in str(h.errors[-1])
        h.deploy(order_of(fetching(bank, method, str, **options), function))
        h.resume("o")
        h.advance("2h")
        assert h.result("o") == "charge 1"
    assert len(bank.requests) == 4


def test_any_other_effect_is_not(function):
    bank = Bank()
    with running(fetching(bank, "run", iter), function) as h:
        assert deploy(h, fetching(bank, "run", str), bank, function) == "paused"
    assert bank.requests == ["charge"]


@pytest.mark.parametrize("has_start", [True, False], ids=["with a start", "as in 0.11.0"])
def test_a_clean_up_gets_the_lost_result_that_its_undo_needs(function, has_start):
    bank = Bank()

    def booking(convert):
        def charge():
            return convert(bank.charge())

        async def work(ctx):
            async with ctx.saga() as saga:
                saga.undo(bank.refund, await ctx.run(charge, idempotent=True))
                await ctx.sleep("1d")

        return work

    with running(booking(iter), function) as h:
        h.stop("o")
        with h.hw.agent("o") as agent, agent.change() as state:
            notes = state.tool_contexts[JOURNAL][NOTES]
            for name in () if has_start else [each for each in notes if "charge" in each]:
                del notes[name]
        h.cancel("o")
        assert deploy(h, booking(str), bank, function) == "cancelled"
    assert bank.entries == [("charge", 1), ("refund", "charge 1")]
