"""Clients that never reconnect by themselves, although brokers answer."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

import headwater
from headwater.errors import InDoubt, RetryableError
from headwater.fleet.clients import FleetConsumer, FleetProducer, shared_consumer
from headwater.kafka.groups.membership import Membership
from headwater.kafka.health import stranded
from headwater.kafka.topics.setup import connect_fleet
from headwater.local import LocalKafka
from headwater.local.ports import _free_ports
from tests.support.clusters import fresh_config
from tests.support.processes import PATIENCE_S, eventually

pytestmark = [pytest.mark.kafka, pytest.mark.long]


def again(call):
    """Each new kind of error is progress: the first change alone takes all of `send_timeout`."""
    results, errors = [], set()

    def has_returned():
        try:
            results.append(call())
        except (RetryableError, InDoubt) as error:
            errors.add(type(error).__name__)
        return results

    eventually(has_returned, PATIENCE_S, "the call returns", progress=lambda: frozenset(errors))
    return results[0]


def keys_until(feed, last):
    keys = []

    def arrived():
        keys.extend(message.key() for message in feed.read(0.05))
        return last in keys

    eventually(arrived, PATIENCE_S, f"{last} is read")
    return keys


@pytest.mark.parametrize("protocol", ["consumer", "classic"])
def test_each_kind_of_client_continues(protocol, tmp_path, monkeypatch):
    """Only a race strands a client. Here none may bootstrap again, and the broker moves."""
    monkeypatch.setattr(stranded, "_EVERY_S", 0.3)
    monkeypatch.setattr(stranded, "_SUSPECT_EVERY_S", 0.3)
    port = next(_free_ports("127.0.0.1"))
    with ExitStack() as stack:
        before = stack.enter_context(LocalKafka(data_dir=tmp_path))
        after = LocalKafka(data_dir=tmp_path, port=port)
        stack.callback(after.stop)
        config = fresh_config(before, partitions=1).with_(
            bootstrap_servers=f"{before.bootstrap_servers},127.0.0.1:{port}",
            kafka={"metadata.recovery.strategy": "none", "group.protocol": protocol},
        )
        connect_fleet(config)
        sender, shared = (
            FleetProducer(config),
            stack.enter_context(closing(shared_consumer(config))),
        )
        stack.callback(sender.disconnect)
        feeds = [
            stack.enter_context(closing(FleetConsumer(config, "audit", via=v)))
            for v in (None, shared)
        ]
        shared.start()
        assigned, revoked = [], []
        group = Membership(
            config, "group", "audit", assigned=assigned.extend, revoked=revoked.extend
        )
        stack.callback(group.close)
        eventually(lambda: group.poll(0.05) or group.owned, PATIENCE_S, "it has joined")
        sender.put("audit", "before", None)
        assert [keys_until(feed, b"before") for feed in feeds] == [[b"before"]] * 2
        hw = stack.enter_context(headwater.connect(config, follow_index=True))
        agent = stack.enter_context(hw.agent("a"))
        with agent.change() as state:
            state.step = 1
        watch = hw.watch("a", timeout=4 * PATIENCE_S)  # it includes the restart and the change
        assert next(watch).state.step == 1

        before.stop()
        after.start()

        def change():
            agent.flush()
            with agent.change() as state:
                state.step = 2

        with ThreadPoolExecutor(1) as pool:
            seen = pool.submit(lambda: next(watch).state.step)
            again(change)
            assert seen.result() == again(lambda: hw.recover("a")).state.step == 2
        again(lambda: sender.put("audit", "after", None))
        assert [keys_until(feed, b"after") for feed in feeds] == [[b"after"]] * 2
        eventually(lambda: group.poll(0.05) or assigned[1:], 2 * PATIENCE_S, "it has joined again")
        assert (assigned, revoked, group.owned) == ([0, 0], [0], {0})
