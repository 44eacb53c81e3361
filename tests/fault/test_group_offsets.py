"""librdkafka crashes if an admin client asks for a group's offsets during an outage."""

import subprocess
import sys

import pytest

from headwater.kafka.topics.setup import connect_topics
from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.processes import environment

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]

ASK = """
import sys
from confluent_kafka import KafkaException
from headwater import Config
from headwater.kafka import clients
from headwater.kafka.groups.coordinator import committed_offsets

config = Config.load()
topics = clients.admin(config).list_topics(timeout=60).topics.values()
for line in sys.stdin:
    try:
        print(committed_offsets(config, "g", topics, float(line)), flush=True)
    except KafkaException:
        print("no answer", flush=True)
"""


def test_a_process_that_asks_for_offsets_survives_outages():
    with LocalKafka() as kafka:
        connect_topics(config := fresh_config(kafka))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([sys.executable, "-c", ASK], env=environment(config), **pipes) as run:

            def ask(timeout_s):
                print(timeout_s, file=run.stdin, flush=True)
                return run.stdout.readline().strip()

            for _ in range(2):
                assert "[]" in (ask(20) for _ in range(5))
                kafka.kill(1)
                assert [ask(0.5) for _ in range(4)] == ["no answer"] * 4
                kafka.start_node(node=1)
            assert "[]" in (ask(20) for _ in range(5))
    assert run.returncode == 0
