"""``ctx.produce`` writes each record once, under the rules of an effect that is not idempotent."""

import asyncio
import json
from functools import partial

import pytest

import headwater
from examples import decisions
from headwater.errors import AuthenticationFailed, CodeMismatch, ConfigError, Unavailable
from headwater.testing import Harness, crash_at_every_point
from headwater.testing.transactions import _MemoryWriter
from tests.unit.functions.chat.test_turn_stop import chat_of
from tests.unit.functions.test_freed_turns import decide, restore, run_and_restore, say

pytestmark = pytest.mark.slow


def values(h, topic="out"):
    return [each.value.decode() for each in h.sent(topic)]


@pytest.fixture
def refusals(monkeypatch):
    """The errors with which the next transactions fail."""
    errors, begin = [], _MemoryWriter.begin

    def refusing(writer):
        if errors:
            raise errors.pop()
        begin(writer)

    monkeypatch.setattr(_MemoryWriter, "begin", refusing)
    return errors


def test_the_parts_of_a_record(function):
    @function
    async def job(ctx, _):
        await ctx.produce("out", "grüße")
        await ctx.produce("out", bytearray(b"\xff"), key="k", headers={"a": "1", "b": None})
        await ctx.produce("out", None, key=b"", headers=[("a", b"1"), ["a", "2"]])

    with Harness(job) as h:
        h.start("j", kind=job)
        assert [(each.key, each.value, each.headers) for each in h.sent("out")] == [
            (b"j", "grüße".encode(), []),
            (b"k", b"\xff", [("a", b"1"), ("b", None)]),
            (b"", None, [("a", b"1"), ("a", b"2")]),
        ]


@pytest.mark.parametrize(
    ("arguments", "options", "problem"),
    [
        (("out", {"a": 1}), {}, "value must be bytes or text, not dict"),
        (("out", ""), {"key": 7}, "key must be bytes or text, not int"),
        (("out", ""), {"headers": {"a": 1}}, "header 'a' must be bytes or text"),
        (("out", ""), {"headers": ["ab"]}, "headers must be a dict, or pairs"),
        (("out", ""), {"headers": {1: ""}}, "headers must be a dict, or pairs"),
        (("two words", ""), {}, "a topic's name"),
        ((b"out", ""), {}, "a topic's name"),
        (("headwater.events", ""), {}, "is Headwater's"),
    ],
)
def test_wrong_arguments_send_nothing(function, arguments, options, problem):
    @function
    async def job(ctx, _):
        await ctx.produce(*arguments, **options)

    with Harness(job) as h:
        with pytest.raises(ConfigError, match=problem):
            h.start("j", kind=job)
        assert h.sent("out") == []


def test_equal_records_are_written_once_each_wherever_the_node_dies(function):
    @function
    async def job(ctx, _):
        for _ in range(2):
            await ctx.produce("out", "same")
        await ctx.sleep("1m")
        await ctx.produce("out", str(name := ctx.uuid()))
        return str(name)

    def scenario(h):
        h.start("j", kind=job)
        h.advance("2m")
        assert values(h) == ["same", "same", h.result("j")]

    assert crash_at_every_point(scenario, job, max_faults=3, samples=10) >= 12


def test_parallel_records_are_written_once_wherever_the_node_dies():
    @headwater.function
    async def job(ctx):
        async def branch(name):
            await ctx.produce("out", await ctx.read(str.upper, name))

        await asyncio.gather(*map(branch, "abc"))

    def scenario(h):
        h.start("j", kind=job)
        assert (sorted(values(h)), h.status("j")) == (["A", "B", "C"], "done")

    assert crash_at_every_point(scenario, job) >= 12


def test_no_parallel_record_overtakes_a_refused_one(refusals):
    @headwater.function
    async def job(ctx):
        await asyncio.gather(*(ctx.produce("out", each) for each in "abc"))

    with Harness(job, retry=True) as h:
        refusals.append(Unavailable("no broker"))
        h.start("j", kind=job)
        h.advance("5s")
        assert values(h) == ["a", "b", "c"]


def test_the_example_decides_each_order_once_wherever_the_node_dies():
    def scenario(h):
        for number, cents in enumerate((6000, 6000, 4000)):
            h.feed("orders", {"id": number, "customer": "c", "cents": cents})
        found = [json.loads(each) for each in values(h, "decisions")]
        assert found == [{"order": n, "accepted": n != 1} for n in range(3)]

    assert crash_at_every_point(scenario, decisions.credit) >= 12


@pytest.mark.parametrize("error", [Unavailable("no broker"), AuthenticationFailed("no right")])
def test_a_refused_transaction_is_retried_and_reaches_no_handler(function, refusals, error):
    @function
    async def job(ctx, _):
        message = await ctx.receive("in")
        try:
            await ctx.produce("out", message.payload)
        except Exception:  # noqa: BLE001
            await ctx.produce("out", "handled")

    with Harness(job, retry=True) as h:
        h.start("j", kind=job)
        refusals += [error] * 25
        h.send("j", "once", topic="in")
        assert values(h) == []
        h.advance("1h")
        assert (values(h), h.status("j"), len(h.errors)) == (["once"], "done", 25)
        assert str(error) in str(h.errors[-1])


def test_a_refused_transaction_keeps_the_uuid_of_a_parallel_payment(refusals):
    keys = []

    async def charge(key):
        keys.append(key)
        raise ConnectionError

    @headwater.function
    async def job(ctx):
        key = ctx.uuid()
        await asyncio.gather(ctx.produce("out", "x"), ctx.run(charge, key, idempotent=True))

    with Harness(job, retry=True) as h:
        refusals.append(Unavailable("no broker"))
        h.start("j", kind=job)
        h.advance("5s")
        assert (values(h), len(keys) > 1, len(set(keys))) == (["x"], True, 1)


@pytest.mark.parametrize("is_partial", [False, True])
@pytest.mark.parametrize("is_plain", [False, True])
def test_a_record_can_undo_another(is_plain, is_partial):
    def register(ctx, saga):
        if is_partial:
            saga.undo(partial(ctx.produce, "out", key="k"), "released")
        else:
            saga.undo(ctx.produce, "out", "released", key="k")

    def plain(ctx):
        with ctx.saga() as saga:
            ctx.produce("out", "held", key="k")
            register(ctx, saga)
            ctx.receive()

    async def awaiting(ctx):
        async with ctx.saga() as saga:
            await ctx.produce("out", "held", key="k")
            register(ctx, saga)
            await ctx.receive()

    job = headwater.function(plain if is_plain else awaiting)

    def scenario(h):
        h.start("j", kind=job)
        h.cancel("j")
        assert [(e.key, e.value) for e in h.sent("out")] == [(b"k", b"held"), (b"k", b"released")]

    assert crash_at_every_point(scenario, job) >= 8


def test_a_cancelled_agent_writes_only_from_its_clean_up(function, refusals):
    @function
    async def job(ctx, _):
        try:
            await ctx.produce("out", "result")
        except headwater.Cancelled:
            await ctx.produce("out", "cancelled")
            raise

    with Harness(job, retry=True) as h:
        refusals.append(Unavailable("no broker"))
        h.start("j", kind=job)
        h.cancel("j")
        assert (values(h), h.status("j")) == (["cancelled"], "cancelled")


def job_with(function, text):
    @function
    async def job(ctx, _):
        await ctx.produce("out", text)
        await ctx.receive()
        await ctx.produce("out", "end")

    return job


def test_a_deploy_that_changes_a_written_record_diverges(function):
    with Harness(job := job_with(function, "old")) as h:
        h.start("j", kind=job)
        h.deploy(job_with(function, "new"))
        with pytest.raises(CodeMismatch, match="only the arguments differ"):
            h.send("j", "go")
        assert values(h) == ["old"]


def test_a_fork_keeps_the_records_of_its_original(function):
    with Harness(job := job_with(function, "first")) as h:
        h.start("j", kind=job)
        h.hw.fork("j", h.hw.get("j").version, "fork")
        h.start("fork", kind=job)
        h.send("fork", "go")
        assert [(e.key, e.value) for e in h.sent("out")] == [(b"j", b"first"), (b"fork", b"end")]


def test_a_fork_after_a_clean_up_that_wrote_needs_a_decision(function):
    @function
    async def job(ctx, _):
        try:
            await ctx.receive()
        except headwater.Cancelled:
            await ctx.produce("out", "cancelled")
            raise

    with Harness(job, retry=True) as h:
        h.start("j", kind=job)
        h.cancel("j")
        h.hw.fork("j", h.hw.get("j").version, "fork")
        h.start("fork", kind=job)
        assert h.status("fork") == "stopped"
        assert "headwater.clean-up" in str(h.errors[-1])


def producing_chat(function):
    return chat_of(function, lambda ctx: ctx.produce("out", "result"))


def test_a_restored_turn_does_not_write_again(function):
    with Harness(chat := producing_chat(function)) as h:
        h.start("c", kind=chat)
        version = h.hw.get("c").version
        say(h, "go")
        restore(h, chat, version)
        say(h, "go")
        assert (values(h), h.state("c").step) == (["result"], 1)


@pytest.mark.parametrize(("result", "records"), [("written", 1), (None, 2)])
def test_a_person_decides_after_a_restore_into_a_freed_turn(function, result, records):
    with Harness(chat := producing_chat(function), retry=True) as h:
        run_and_restore(h, chat, "go", "hi")
        say(h, "go")
        assert values(h) == ["result"]
        assert "look in out for the record" in str(h.errors[-1])
        decide(h, chat, result)
        assert (len(values(h)), h.state("c").step) == (records, 1)
