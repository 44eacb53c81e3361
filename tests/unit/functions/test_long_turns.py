"""What a turn does besides its calls: it logs, streams, and shares the event loop."""

import asyncio
import logging
import threading
from itertools import count

import pytest

import headwater
from headwater.diagnostics.text import LogFormatter
from headwater.functions.tasks import branches
from headwater.producer.steps import stream_batches
from headwater.testing import Harness
from tests.support.processes import eventually
from tests.unit.functions.books import Bank, deploy, running


def lines(caplog):
    return [(e.agent_id, e.getMessage()) for e in caplog.records if e.name == "headwater.function"]


def logging_work(bank, *questions):
    async def work(ctx):
        ctx.log.info("begun")
        for each in questions:
            ctx.log.info("got %s", await ctx.read(bank.quote, each))
        await ctx.sleep("1m")
        ctx.log.info("woken")
        await ctx.sleep("1m")
        ctx.log.info("done")

    return work


@pytest.mark.parametrize("later", [("tea", "rice"), ("rice",)], ids=["same", "read removed"])
def test_each_line_is_logged_once(function, caplog, later):
    caplog.set_level(logging.INFO, "headwater.function")
    bank = Bank()
    with running(logging_work(bank, "tea", "rice"), function) as h:
        h.crash()
        h.wake("o")
        assert deploy(h, logging_work(bank, *later), bank, function) == "done"
    expected = ["begun", "got tea 1", "got rice 2", "woken", "done"]
    assert lines(caplog) == [("o", each) for each in expected]


def test_neither_a_retry_nor_a_wait_repeats_a_line(function, caplog):
    bank = Bank(down=["charge"])

    async def work(ctx):
        ctx.log.warning("begun")
        try:
            await ctx.read(bank.quote)
            ctx.log.warning("quoted")
            await ctx.read(bank.charge)
            await ctx.sleep("1m")
        finally:
            ctx.log.warning("ended")

    with running(work, function) as h:
        h.advance("1m")
        assert deploy(h, work, bank, function) == "done"
    assert lines(caplog) == [("o", "begun"), ("o", "quoted"), ("o", "ended")]
    assert LogFormatter().format(caplog.records[0]).endswith("headwater.function: agent o: begun")


def test_a_task_logs_the_result_that_a_siblings_failure_has_held_up(caplog):
    bank = Bank(down=["charge"])

    async def work(ctx):
        async def quote():
            ctx.log.warning("got %s", await ctx.read(asyncio.sleep, 0.05, "tea"))

        await asyncio.gather(quote(), ctx.read(bank.charge))

    with running(work) as h:
        assert deploy(h, work, bank, headwater.function) == "done"
    assert lines(caplog) == [("o", "got tea")]


# Streams.


def stream_timers():
    """Other tests leave timers too, such as that of the Kafka clients' log."""
    timers = (each for each in threading.enumerate() if isinstance(each, threading.Timer))
    return [each for each in timers if each.function.__module__ == stream_batches.__name__]


def draft_of(ctx):
    return "".join(e["text"] for e in ctx.hw.get(ctx.agent_id).state.data["stream"].values())


@pytest.mark.parametrize("error", [None, ConnectionError()])
def test_a_stream_sends_its_first_piece_and_the_rest_with_the_end(function, monkeypatch, error):
    monkeypatch.setattr(stream_batches, "INTERVAL_S", 600)
    seen = []

    async def work(ctx):
        def model():
            for each in range(100):
                getattr(ctx, "_ctx", ctx).stream(f"{each} ")
            seen.append(draft_of(ctx))
            if error:
                raise error

        await ctx.model(model)
        await ctx.sleep("1h")

    with running(work, function) as h:
        [draft] = h.state("o").data["stream"].values()
        assert (seen, draft["text"].split()) == (["0 "], [*map(str, range(100))])
        assert h.hw.get("o").version < 10
    eventually(lambda: not stream_timers(), 5, "no timer")


def test_pieces_from_outside_a_call_are_sent_before_a_wait(function):
    async def work(ctx):
        for each in "abc":
            await ctx.stream(each)
        await ctx.sleep("1h")

    with running(work, function) as h:
        assert [each["text"] for each in h.state("o").data["stream"].values()] == ["abc"]


@pytest.mark.parametrize("form", ["thread", "loop"])
def test_pieces_are_sent_while_the_model_pauses(form):
    async def work(ctx):
        def wait():
            eventually(lambda: draft_of(ctx) == "abc", 30, "the draft has all pieces")

        def on_thread():
            for each in "abc":
                ctx.stream(each)
            wait()

        async def on_loop():
            for each in "abc":
                await ctx.stream(each)
            await asyncio.to_thread(wait)

        await ctx.model(on_thread if form == "thread" else on_loop, attempts=1)

    with running(work) as h:
        assert h.status("o") == "done"


# The event loop.


@pytest.mark.parametrize(("step_s", "yields"), [(0.0, 0), (1.0, 6)])
def test_a_rerun_yields_by_time(monkeypatch, step_s, yields):
    clock, found = count(step=step_s), []
    monkeypatch.setattr(branches, "time", type("Time", (), {"monotonic": clock.__next__}))

    @headwater.function
    async def turn(ctx):
        ticks, loop = [], asyncio.get_running_loop()
        for each in range(3):
            for operation in (lambda n=each: ctx.read(str, n), lambda: ctx.sleep("1s")):
                handle = loop.call_soon(ticks.append, 1)
                await operation()
                handle.cancel()
        found.append(len(ticks))
        await ctx.sleep("1s")

    with Harness(turn) as h:
        h.start("o", kind=turn)
        h.advance("1m")
    assert found[-1] == yields


@pytest.mark.parametrize("form", ["tools", "waits"])
def test_a_parallel_wait_names_its_usual_causes(form):
    async def work(ctx):
        async def tool():
            return await ctx.ask("approval")

        waits = tool if form == "tools" else lambda: ctx.ask("approval")
        await asyncio.gather(waits(), waits())

    with running(work) as h:
        assert "in parallel" in str(h.errors[0])
        assert ("@traceable" in str(h.errors[0])) == (form == "tools")
