"""Three distant brokers, and the processes of either release."""

import os
import re
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import patch

from benchmarks.failover import STEADY_BROKERS
from headwater.local import LocalKafka
from headwater.local.ports import choose_nodes, is_free
from headwater.local.settings import server_properties
from tests.support.processes import eventually
from tests.support.receiver import get
from tests.support.relay import Relay

ROUND_TRIP_S, PATIENCE_S = 0.010, 180
NICE = 10
"""Real brokers do not wait for their clients' processors."""
NODES = ("node-1", "node-2")
SERVICES = {  # in the order of an upgrade
    "retention": ["retain", "--interval", "30s"],
    "compactor-1": ["compact"],
    "compactor-2": ["compact"],
    "strategies": ["heal"],
    "detector": ["detect"],
    "backup": ["backup", "run"],
    "insights": ["insights"],
}


def free_address():
    return f"127.0.0.1:{choose_nodes(1)[0].port}"


def with_peer_listener(node, *arguments):
    found, listener = server_properties(node, *arguments), f",PEERS://127.0.0.1:{node.port + 3}"
    found["listeners"] += listener
    found["advertised.listeners"] += listener
    found["listener.security.protocol.map"] += ",PEERS:PLAINTEXT"
    return found | {"inter.broker.listener.name": "PEERS"}


@contextmanager
def distant_kafka(directory):
    """With Kafka's default timeouts. The brokers are far from clients, but near each other."""
    first = choose_nodes(1)[0].port
    while not all(is_free(first + n) for n in range(6)):
        first = choose_nodes(1)[0].port
    with ExitStack() as stack:
        stack.enter_context(patch("headwater.local.layout.server_properties", with_peer_listener))
        relays = [stack.enter_context(Relay(first + n)) for n in range(3)]
        for relay in relays:
            relay.delay(far_s=ROUND_TRIP_S)
        addresses = [relay.address for relay in relays]
        with LocalKafka(
            3, data_dir=directory, port=first, advertised=addresses, properties=STEADY_BROKERS
        ) as kafka:
            yield kafka


class Installation:
    """A process starts with the present `release`, which is a set of variables, and `commands`."""

    def __init__(self, run, release):
        self._run, self.release = run, release
        self.commands, self.processes, self._metrics = dict(SERVICES), {}, {}

    def host(self, *modules):
        for name in NODES:
            self.commands[name] = ["node", "run", *modules, "--sleep-after", "10s"]

    def start(self, name, address=None, path="/readyz"):
        """Start a process, and wait until it answers with 200."""
        metrics = self._metrics[name] = free_address()
        variables = self.release | {"HEADWATER_METRICS_LISTEN": metrics}
        process = self._run.start(name, "headwater", ["-v", *self.commands[name]], **variables)
        self.processes[name] = process
        os.setpriority(os.PRIO_PROCESS, process.pid, NICE)

        def is_ready():
            assert process.running, process.tail()
            with suppress(OSError):
                return get(address or metrics, path)[0] == 200

        eventually(is_ready, PATIENCE_S, f"{name} is ready", 0.5)

    def replace(self, names):
        for name in names:
            self.processes[name].end(45)
            self.start(name)

    def command(self, *words):
        """The output of a command, which must succeed."""
        name = "-".join(word.lstrip("-") for word in words)
        process = self._run.start(name, "headwater", list(words), **self.release)
        process.await_status(0, PATIENCE_S)
        return process.log.read_text()

    def heartbeat_ms(self):
        """The round trip by which `BrokersSlow` is judged."""
        metrics = get(self._metrics["strategies"], "/metrics")[1]
        return 1000 * float(re.search(r"\nheadwater_kafka_round_trip_seconds\S* (.*)", metrics)[1])

    def check_running(self):
        for process in self.processes.values():
            assert process.running, f"{process.name} has ended:\n{process.tail()}"
