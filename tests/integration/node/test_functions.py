"""What functions need of a real node: deadlines, drains, and cancellations during a call."""

import asyncio
import secrets
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import headwater
from headwater import AgentCancelled
from headwater.node.host import AgentHost
from headwater.testing import Harness
from tests.support.canary import topics_with
from tests.support.clusters import fresh_config, ours
from tests.support.processes import eventually
from tests.support.suppliers import Supplier, as_plain

pytestmark = pytest.mark.kafka
both_forms = pytest.mark.parametrize("function", [headwater.function, as_plain])


@pytest.fixture
def config(headwater_kafka, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return fresh_config(headwater_kafka, profile="default", partitions=1, lease=30)


class SlowSupplier(Supplier):
    """The booking of "slow" takes effect when the test says so."""

    def __init__(self):
        super().__init__()
        self.entered, self.may_end = threading.Event(), threading.Event()

    def book(self, item):
        if item == "slow":
            self.entered.set()
            assert self.may_end.wait(120)
        return super().book(item)


def trip_of(function, shop, **options):
    @function(**options)
    async def trip(ctx, items):
        async with ctx.saga() as saga:
            for item in items:
                await shop.reserve(ctx, saga, item)
        return "booked"

    return trip


@pytest.fixture
def slots(monkeypatch):
    """The slots of the agents that nodes of this process have claimed."""
    made, make = [], AgentHost._new_slot
    monkeypatch.setattr(
        AgentHost, "_new_slot", lambda *a, **k: made.append(make(*a, **k)) or made[-1]
    )
    return made


def test_a_cancellation_waits_for_a_request_and_then_undoes_it(config, slots):
    shop, pool = SlowSupplier(), ThreadPoolExecutor(2)

    async def book(item):  # like a request, it takes effect even if its task is cancelled
        return await asyncio.wrap_future(pool.submit(shop.book, item))

    @headwater.function
    async def trip(ctx):
        async with ctx.saga() as saga:
            await ctx.run(book, "slow", check=shop.find_booking)
            saga.undo(shop.refund, "slow")

    with pool, headwater.host(trip, config=config) as hw:
        hw.start("t", kind=trip)
        assert shop.entered.wait(60)
        slot, cancelled = slots[-1], pool.submit(hw.cancel, "t")
        eventually(lambda: slot.held or slot.gone, 60, "the node gets the command")
        time.sleep(0.5)  # a clean-up that did not wait would ask the supplier now
        shop.may_end.set()
        assert cancelled.result() == ["t"]
        with pytest.raises(AgentCancelled):
            hw.result("t", timeout=60)
    assert shop.log == ["book slow", "refund slow"]


@both_forms
def test_a_call_whose_thread_outlasts_the_deadline_is_not_made_again(config, function, caplog):
    trip = trip_of(function, shop := SlowSupplier(), deadline=1)
    with headwater.host(trip, config=config) as hw:
        hw.start("t", kind=trip, task=["slow"])
        eventually(lambda: "is still running" in caplog.text, 60, "the step is repeated")
        shop.may_end.set()
        assert (hw.result("t", timeout=60), shop.log) == ("booked", ["book slow"])


def test_a_draining_node_leaves_the_next_call_to_its_successor(config, slots):
    trip = trip_of(as_plain, shop := SlowSupplier())

    def end_in_drain(slot):
        eventually(lambda: slot.held, 60, "the drain begins")
        shop.may_end.set()

    with ThreadPoolExecutor(1) as pool, headwater.host(trip, config=config) as hw:
        hw.start("t", kind=trip, task=["slow", "b"])
        assert shop.entered.wait(60)
        pool.submit(end_in_drain, slots[-1])
    assert shop.log == ["book slow"]
    with headwater.host(trip, config=config) as hw:
        assert (hw.result("t", timeout=60), shop.log) == ("booked", ["book slow", "book b"])


@pytest.mark.long
@both_forms
def test_each_recorded_call_restarts_the_deadline(config, function):
    @function(deadline=3, max_attempts=1)
    async def steady(ctx, task):
        return len([await ctx.run(time.sleep, 0.2) for _ in range(25)])

    with headwater.host(steady, config=config) as hw:
        hw.start("s", kind=steady)
        assert hw.result("s", timeout=60) == 25
    with Harness(steady) as harness:
        harness.start("s", kind=steady)
        assert harness.result("s") == 25


@pytest.mark.long
def test_encryption_covers_keys_questions_and_children(config, headwater_kafka):
    secret = secrets.token_hex(8)

    @headwater.function
    async def part(ctx, task):
        await ctx.sleep("1h")

    @headwater.function
    async def desk(ctx):
        message = await ctx.receive("user")
        text = await ctx.run(str.lower, message.payload, key=secret)
        await ctx.gather([await ctx.spawn(part, text, key=secret)], timeout=1, cancel_rest=True)
        ctx.reply(message, await ctx.ask("approval", text))

    with headwater.host(
        desk, part, config=config.with_(encryption_key=secrets.token_hex(32))
    ) as hw:
        hw.start("d", kind=desk)
        [question] = hw.call("d", secret, topic="user", timeout=60)["__interrupt__"]
        assert hw.call("d", question["value"], topic=question["id"], timeout=60) == secret
    files = ours(headwater_kafka).status.data_dir
    assert topics_with(files, b"d/0/part-")
    assert not topics_with(files, secret.encode())
