"""Many requests at once, for different agents on a distant Kafka."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.http_site import repeated, site, start_node
from tests.support.processes import programs
from tests.support.relay import Relay, client_of

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.alone]

AGENTS = 112
BUDGETS = {"start": 4.5, "call": 1.6, "read": 8, "list": 8, "close": 1.6, "result": 2.5}
"""The worker's requests to Kafka for each HTTP request. Only requests that overlap can share one,
so the counts grow with the length of a burst, which other tests would stretch."""


class CountingRelay(Relay):
    of_worker = 0

    async def answer(self, request, exchange):
        self.of_worker += "-web-" in client_of(request)
        return await exchange(request)


def test_a_burst_on_each_route_shares_its_requests(tmp_path):
    def burst(verb, request, *statuses):
        before = relay.of_worker
        names = (f"a{number}" for number in range(AGENTS))
        found = list(pool.map(lambda name: repeated(partial(request, name), *statuses), names))
        costs[verb] = round((relay.of_worker - before) / AGENTS, 1)
        return found

    with (
        CountingRelay() as relay,
        LocalKafka(port=relay.broker, advertised=[relay.address]) as kafka,
        programs(fresh_config(kafka, partitions=4, lease="60s"), tmp_path) as run,
        ThreadPoolExecutor(AGENTS) as pool,
    ):
        start_node(run)
        run.compactor()
        relay.delay(far_s=0.1)
        with site(run, timeout="10s", per_caller=1000) as web:
            # With many idle connections, the client's pool needs 0.1 s of CPU time for a request.
            # The requests would then arrive one by one.
            web.headers["Connection"] = "close"
            costs = {}
            burst("start", web.start, 200, 201)
            burst("call", lambda name: web.write(f"{name}/calls/note", name), 200)
            states = [each.json() for each in burst("read", web.get, 200)]
            pages = burst("list", lambda _: web.get("?limit=1000"), 200)
            burst("close", lambda name: web.write(f"{name}/calls/close", name), 200)
            results = burst("result", lambda name: web.get(f"{name}/result"), 200)
        relay.delay()
    for state, page, result in zip(states, pages, results, strict=True):
        assert state["state"]["messages"] == [state["id"]] == [result.json()["value"]]
        assert len(page.json()["ids"]) == AGENTS
    assert {verb: cost for verb, cost in costs.items() if cost > BUDGETS[verb]} == {}
