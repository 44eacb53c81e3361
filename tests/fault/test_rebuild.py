"""A rebuild on three brokers."""

import pytest

import headwater
from headwater.upgrade.topic_set import TopicSet
from streams.rebuild import rebuild
from tests.support.clusters import fresh_config
from tests.support.restoring import hashes

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]


@pytest.mark.usefixtures("whole_again")
@pytest.mark.parametrize(
    "step", ["partition 2 of 4: reading", "writing the snapshots: partition 2"]
)
def test_it_outlasts_the_restart_of_a_broker(cluster, step):
    def restart(text):
        if text.startswith(step):
            restarts.append(text)
            cluster.kill(cluster.nodes[0])
            cluster.start_node(cluster.nodes[0])

    config, restarts = fresh_config(cluster, profile="default", lease="30s"), []
    with headwater.connect(config) as hw:
        for number in range(12):
            with hw.agent(f"agent-{number}") as agent, agent.change() as state:
                state.step = number
        before = hashes(hw)
    TopicSet(config).delete(["index"])
    assert rebuild(config).replaced
    assert rebuild(config, advance=restart).replaced
    assert (len(restarts), TopicSet(config).shape("index").replication) == (1, 3)
    with headwater.connect(config) as hw:
        assert hashes(hw) == before
