"""The nodes' side of a script: real nodes and a compactor on the simulator's Kafka."""

import io
import json
import os
import threading
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace

from confluent_kafka import Producer

import headwater
import headwater.cli.agents.control
import headwater.cli.agents.results
import headwater.cli.agents.show
import headwater.fleet.command_redirects
from headwater.cli import cli
from headwater.console.agent_list import AgentListing, AgentQuery
from headwater.errors import HeadwaterError
from headwater.fleet.routes.status import as_statuses
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings, run
from tests.rules.stages import SETTINGS, Stage
from tests.simulation import services
from tests.simulation.broker import cluster as brokers
from tests.simulation.scenario import draw
from tests.simulation.world import World


class NodeStage(Stage, World):
    has_nodes = True

    def __init__(self, script):
        drawn = draw(script.seed, only=["sleep"])
        World.__init__(self, replace(drawn, profile="default", quantum=0, latency_s=0.0005))
        self.script, self.answer, self.advance = script, None, self.sim.sleep
        alike = dict.fromkeys(("node-a", "node-b"), (script.kinds, script.sleep_after_s))
        self.nodes = script.nodes or alike

    def config(self, name):
        return super().config(name).with_(**SETTINGS)

    def _populate(self):
        os.environ["HEADWATER_BOOTSTRAP_SERVERS"] = "simulated:9092"
        for topic in {source.topic for kind in self.script.kinds for source in kind.sources}:
            brokers.cluster.create(topic, 1, {})
        self.start("compactor", services.run_compactor)
        self._start_nodes()
        self.sim.process("judge", self._judge)

    def _start_nodes(self):
        for name in self.nodes:
            self._launch(name, NodeStage._run_node)

    def _run_node(self, name):
        classes, sleep_after_s = self.nodes[name]
        settings = NodeSettings(replicas=0, sleep_after_s=sleep_after_s, **self.script.settings)
        kinds = {kind.name: kind for kind in map(kind_of, classes)}
        run(Node(self.config(name), kinds, settings), threading.Event())

    def _judge(self):
        self.sim.sleep(5)
        self.hw = headwater.Client(self.config("judge"))
        self.answer = self.script.run(self)
        self.sim.done = True

    def kill(self, *names):
        for process in self.sim.processes:
            if process.name in names and process.alive:
                self.sim.kill(process)

    def crash(self):
        self.kill(*self.nodes)
        self._start_nodes()

    def feed(self, topic, value, *, key):
        producer = Producer({"bootstrap.servers": "simulated:9092"})
        producer.produce(topic, json.dumps(value).encode(), key.encode())
        assert producer.flush(10) == 0

    def cli(self, *words):
        """The exit code of a command, and what it printed."""
        with redirect_stdout(out := io.StringIO()), redirect_stderr(err := io.StringIO()):
            try:
                cli.main(words)
            except SystemExit as end:
                return end.code, out.getvalue() or err.getvalue()

    def command(self, *words):
        code, text = self.cli(*words, "--yes", "--timeout", "2s")
        if code:
            raise HeadwaterError(text)

    def pause(self, name, reason=""):
        self.command("pause", name, "--reason", reason)

    def resume(self, name):
        self.command("resume", name)

    def console(self, status=()):
        """The statuses in the console's list of agents."""
        unset = dict.fromkeys(("text", "prefix", "label", "kind", "owner", "order", "after"), "")
        query = AgentQuery(**unset, waiting_for="", statuses=as_statuses(status), wanted=1000)
        found = AgentListing(self.life.statuses).find(query, None).agents
        return {each.entry.head.agent_id: each.status for each in found}
