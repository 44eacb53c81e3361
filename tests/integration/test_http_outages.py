"""The HTTP routes while Kafka is absent, stalls, or stores writes without acknowledging them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.http_site import PatchedPage, repeated, site, start_node
from tests.support.processes import programs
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
        site(run, timeout="2s", per_caller=1000) as web,
        ThreadPoolExecutor(360) as pool,
    ):
        start_node(run)
        run.compactor()
        routes, page = web.all_routes("a", wait_s=1), PatchedPage()
        verbs = WRITES if outage is unacknowledged else tuple(routes)
        with web.stream("GET", "a-call/events") as stream:
            page.read_until(lines := stream.iter_lines(), "first")
            threads = web.process.num_threads()
            with outage(kafka, relay):
                found = set(pool.map(attempt, verbs * 40))
                added_threads = web.process.num_threads() - threads
            for route in [*routes.values()] * 2:
                repeated(*route)
            web.check_one_effect("a")
            page.read_until(lines, "last")
        assert (page.state["messages"], page.marks["reset"]) == (["first", "called", "last"], 1)
        assert found == {(verb, 503, True) for verb in verbs}
        assert added_threads < 250  # 32 callers with a consumer each, and not one for each request
