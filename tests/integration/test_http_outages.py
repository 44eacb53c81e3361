"""The HTTP routes while Kafka is absent, stalls, or stores writes without acknowledging them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from headwater.local import LocalKafka
from tests.support.ag_ui import CashierChat, ag_ui_tabs
from tests.support.clusters import fresh_config
from tests.support.http_site import ONE_PAYMENT, PATIENCE_S, PatchedPage, repeated, site, start_node
from tests.support.processes import eventually, programs
from tests.support.relay import Relay, client_of, kind_of

pytestmark = [pytest.mark.kafka, pytest.mark.long]

WRITES = ("start", "send", "call", "answer", "cancel")


class WithholdingRelay(Relay):
    withholds = False

    async def answer(self, request, exchange):
        answer = await exchange(request)
        if kind_of(request) == "Produce" and "-web-" in client_of(request):
            while self.withholds:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return answer


@contextmanager
def absent(kafka, relay):
    kafka.kill(1)
    yield
    kafka.start_node(1)


@contextmanager
def stalled(kafka, relay):
    kafka.pause(1)
    yield
    kafka.resume(1)


@contextmanager
def unacknowledged(kafka, relay):
    relay.withholds = True
    yield
    relay.withholds = False


@pytest.mark.parametrize("outage", [absent, stalled, unacknowledged])
def test_requests_get_503_and_may_be_repeated(outage, tmp_path):
    def attempt(verb):
        response = routes[verb][0]()
        return verb, response.status_code, "Retry-After" in response.headers

    with (
        WithholdingRelay() as relay,
        LocalKafka(port=relay.broker, advertised=[relay.address]) as kafka,
        programs(fresh_config(kafka, partitions=1, lease="60s"), tmp_path) as run,
        site(run, graph=True, timeout="2s", per_caller=1000) as web,
        ThreadPoolExecutor(390) as pool,
    ):
        start_node(run, graph=True)
        run.compactor()
        routes, page = web.all_routes("a", wait_s=1), PatchedPage()
        verbs = WRITES if outage is unacknowledged else tuple(routes)
        routes |= (chats := web.chat_routes())
        with web.stream("GET", "a-call/events") as stream:
            page.read_until(lines := stream.iter_lines(), "first")
            threads = web.process.num_threads()
            with outage(kafka, relay):
                found = set(pool.map(attempt, verbs * 40 + tuple(chats) * 5))
                added_threads = web.process.num_threads() - threads
            for route in [*routes.values()] * 2:
                repeated(*route)
            web.check_one_effect("a")
            web.check_one_turn(tmp_path)
            page.read_until(lines, "last")
        assert (page.state["messages"], page.marks["reset"]) == (["first", "called", "last"], 1)
        assert found == {(verb, 503, True) for verb in (*verbs, *chats)}
        assert added_threads < 250  # 32 callers with a consumer each, and not one for each request


def test_an_open_run_ends_in_an_outage_and_its_repetition_gets_the_answer(tmp_path):
    def must_reconnect(tab):
        return (tab.thrown(), tab.values("RUN_ERROR", "code")) == ("", ["Reconnect"])

    def has_finished(tab):
        return not must_reconnect(tab.repeat()) and "HTTP 503" not in tab.thrown()

    with (
        ag_ui_tabs() as open_tab,
        LocalKafka() as kafka,
        programs(fresh_config(kafka, partitions=1, lease="60s"), tmp_path) as run,
        site(run, graph=True) as web,
        site(run, graph=True, stream_time="5s") as brief,
    ):
        start_node(run, graph=True)
        chats = [CashierChat(kind, run, web, open_tab) for kind in web.chats]
        releases, tabs = [chat.hold("paid") for chat in chats], []
        lasting = [chat.tab().say(chat.pay).answer(payload=True) for chat in chats]
        for chat, tab in zip(chats, lasting, strict=True):
            tab.await_draft("It is")
            chat.url = f"{brief.origin}/agents"
            tabs.append(chat.tab().run())
            tabs[-1].await_draft("It is")
        with absent(kafka, None):
            for release in releases:
                release()
            assert all(map(must_reconnect, tabs))
        for chat, tab in zip(chats * 2, tabs + lasting, strict=True):
            if must_reconnect(tab):
                eventually(partial(has_finished, tab), PATIENCE_S, "the repeated run ends")
            assert (tab.outcome(), tab.texts()) == ("success", chat.paid)
            assert chat.payments() == ONE_PAYMENT
