"""Calls against a real broker."""

import asyncio
import os
import secrets
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

import headwater
from headwater.encryption import new_key
from headwater.lifecycle.messages.calls import ReplyReader
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from tests.support.cashier import BlockingCustomer, Cashier, Customer, Receipt
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

PATIENCE_S = 120


class SingleCashier(Cashier):
    """Keeps the only place until the test frees it."""

    max_running = 1
    has_begun, may_continue = threading.Event(), threading.Event()

    async def step(self, agent):
        self.has_begun.set()
        await asyncio.to_thread(self.may_continue.wait, PATIENCE_S)
        await super().step(agent)


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, lease="30s", encryption_key=new_key())


@pytest.fixture(scope="module")
def hw(config):
    classes = (Cashier, SingleCashier, Customer, BlockingCustomer)
    kinds = {cls.__name__: kind_of(cls) for cls in classes}
    with (
        headwater.connect(config, types=[Receipt]) as client,
        closing(Node(config.with_(node_id="node"), kinds, NodeSettings())) as node,
    ):
        node.start()
        yield client


@pytest.fixture
def till(hw):
    hw.start(name := f"till-{secrets.token_hex(4)}", kind=Cashier)
    return name


@pytest.fixture
def threads():
    with ThreadPoolExecutor(8) as pool:
        yield pool


def unanswered(hw, till, threads):
    waiting = threads.submit(hw.call, till, 1, topic="unread", timeout=PATIENCE_S)
    eventually(lambda: hw.inbox(till), PATIENCE_S, "the message is stored")
    return waiting


def test_two_connections_get_one_reply_for_each_key(hw, config, till, threads):
    with headwater.connect(config, types=[Receipt]) as other:
        calls = [threads.submit(c.call, till, n, key=n) for n in range(8) for c in (hw, other)]
        found = [each.result() for each in calls]
        assert found[::2] == found[1::2]
        assert hw.call(till, 0, topic="last") == Receipt(9, 0)
        assert other.call(till, 0, key=0) == found[0]
        with pytest.raises(headwater.CallFailed, match="finished"):
            other.call(till, 0, key="new")


def test_hundreds_of_tasks_wait_without_threads_and_can_be_cancelled(hw, till):
    async def main():
        aio = headwater.AsyncClient(hw)
        calls = [asyncio.create_task(aio.call(till, n)) for n in range(400)]
        while len(await aio.inbox(till)) < len(calls):
            assert not any(each.done() for each in calls)
        assert threading.active_count() < before + 100
        for each in calls[300:]:
            each.cancel()
        await asyncio.wait(calls[300:])
        await aio.start(till, kind=Cashier)
        return await asyncio.gather(*calls[:300])

    hw.stop(till)
    before = threading.active_count()
    assert [each.amount for each in asyncio.run(main())] == list(range(300))
    eventually(lambda: not hw._calls.readers, PATIENCE_S, "the reader is closed")


def test_a_large_reply_and_a_repeat_after_a_timeout(hw, till):
    with pytest.raises(headwater.ResultTimeout, match="has not replied"):
        hw.call(till, None, topic="defer", key="k", timeout=0)
    hw.send(till, large := os.urandom(1_040_000), topic="answer")
    assert hw.call(till, None, topic="defer", key="k") == large


def test_a_queued_agent_answers_when_it_gets_a_place(hw, threads):
    hw.start("first", kind=SingleCashier)
    assert SingleCashier.has_begun.wait(PATIENCE_S)
    hw.start("queued", kind=SingleCashier)
    waiting = threads.submit(hw.call, "queued", 7, timeout=PATIENCE_S)
    eventually(lambda: hw.inbox("queued"), PATIENCE_S, "the message is stored")
    assert not waiting.done()
    SingleCashier.may_continue.set()
    assert waiting.result() == Receipt(1, 7)


def test_a_waiting_call_ends_with_a_cancellation(hw, till, threads):
    waiting = unanswered(hw, till, threads)
    hw.cancel(till)
    assert isinstance(waiting.exception(), headwater.AgentCancelled)


def test_a_waiting_call_ends_with_its_connection(config, till, threads):
    with headwater.connect(config) as other:
        waiting = unanswered(other, till, threads)
    assert isinstance(waiting.exception(), headwater.SessionClosed)


@pytest.mark.parametrize("skips_records", [False, True])
def test_a_call_notices_that_its_id_was_reused_during_an_outage(
    hw, till, threads, monkeypatch, skips_records
):
    def fail(reader, calls):
        if skips_records:
            reader.close()
        raise headwater.Unavailable("no broker")

    waiting = unanswered(hw, till, threads)
    with monkeypatch.context() as outage:
        outage.setattr(ReplyReader, "_read", fail)
        hw.delete(till, erase=True)
        hw.start(till, kind=Cashier)
    with pytest.raises(headwater.AgentNotFound, match="deleted before it replied"):
        waiting.result()


def test_a_step_calls_another_agent_but_must_not_block_the_loop(hw, till):
    hw.start("ann", kind=Customer, task=till)
    assert hw.result("ann") == Receipt(1, 5)
    hw.start("bob", kind=BlockingCustomer, task=till)
    with pytest.raises(headwater.AgentFailed, match="paused"):
        hw.call("bob", None)
    assert hw.call(till, 1).number == 2


@pytest.mark.fault
@pytest.mark.long
@pytest.mark.parametrize("victim", ["caller", "payer"])
def test_a_worker_is_killed_between_a_call_and_its_reply(headwater_kafka, tmp_path, victim):
    def pids(role):
        return [int(each.name.partition("-")[2]) for each in tmp_path.glob(f"{role}-*")]

    def post(_=None):
        url = f"http://127.0.0.1:{port}/payments/order-17"
        return httpx.post(url, timeout=PATIENCE_S, trust_env=False).raise_for_status().json()

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = str(server.getsockname()[1])
    config = fresh_config(headwater_kafka, partitions=1, lease="10s")
    words = ["tests.support.paying_app:app", "--workers", "2", "--port", port]
    words += ["--timeout-worker-healthcheck", "30"]  # a kill during a check is noticed after it
    with ThreadPoolExecutor(4) as threads, programs(config, tmp_path) as run:
        web = run.start("web", "uvicorn", words, BANK=str(tmp_path), XDG_DATA_HOME=str(tmp_path))
        web.await_logged("Application startup complete")
        eventually(lambda: len(pids("worker")) == 2, PATIENCE_S, "both workers run")
        first = threads.submit(post)
        eventually(lambda: pids("payer"), PATIENCE_S, "the payment is made")
        [killed], [caller], [payer] = pids(victim), pids("caller"), pids("payer")
        os.kill(killed, signal.SIGKILL)
        (tmp_path / "may-reply").touch()
        answer = {"receipt": 1, "payer": payer}
        if killed == caller:
            assert isinstance(first.exception(), httpx.TransportError)
        else:
            assert first.result() == answer
        assert list(threads.map(post, range(4))) == [answer] * 4
        assert (tmp_path / "payments").read_text() == "120\n"
        web.end(PATIENCE_S)
