"""Topic in, function, topic out, on three brokers while nodes and brokers are killed."""

import itertools

import pytest
from confluent_kafka import Producer

from headwater.kafka.topics.setup import connect_fleet
from tests.support.clusters import fresh_config
from tests.support.outputs import OutputTopic
from tests.support.processes import count_down, programs

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long, pytest.mark.timeout(900)]

KINDS, AGENTS, TURNS = ("awaiting", "plain"), 20, 50
NAMES = [f"{kind}-{number}" for kind in KINDS for number in range(AGENTS)]
TOTAL = len(NAMES) * TURNS
CRASH_POINTS = "transaction.all_sent", "transaction.before_commit", "transaction.after_commit"


def fill(config):
    producer = Producer({"bootstrap.servers": config.bootstrap_servers, "enable.idempotence": True})
    for kind in KINDS:
        with OutputTopic(config, kind, replicas=3) as topic:
            for turn, number in itertools.product(range(TURNS), range(AGENTS)):
                producer.produce(topic.name, str(turn), f"{kind}-{number}")
    assert producer.flush(60) == 0


def test_each_result_is_read_once_and_in_order(cluster, whole_again, tmp_path):
    config = fresh_config(cluster, profile="default", partitions=3, lease="6s")
    connect_fleet(config)
    fill(config)
    numbers, folder = itertools.count(), {"XDG_DATA_HOME": str(tmp_path)}
    words = ["node", "run", "tests.support.echoing", "--no-supervise"]
    with OutputTopic(config, "results", replicas=3) as results, programs(config, tmp_path) as run:

        def start_node(**env):
            return run.start(f"node-{next(numbers)}", "headwater", words, **folder, **env)

        def await_results(count):
            count_down(lambda: max(0, count - len(results.read())), 120, f"{count} results")

        run.start("services", "headwater", ["services", "compactor", "detector"], **folder)
        # The nodes die so soon that an agent can miss its turn on three in a row.
        run.start("strategies", "headwater", ["heal", "--quarantine-after", "0"], **folder)
        for point in CRASH_POINTS:
            start_node(HEADWATER_CRASH_AT=f"{point}:100").await_crash(180)
        node = start_node()
        for broker in (1, 2, 3):
            await_results(len(results.read()) + 100)
            cluster.kill(broker)
            await_results(len(results.read()) + 100)
            node.kill()
            assert len(results.read()) < TOTAL
            node = start_node()
            cluster.start_node(broker)
        await_results(TOTAL)
        node.end()
        expected = [b"%d" % turn for turn in range(TURNS)]
        assert results.by_key(5) == dict.fromkeys(NAMES, expected)
