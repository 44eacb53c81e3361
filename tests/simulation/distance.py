"""Counts round trips in a row, as the benchmark `distance` does, in virtual time.

``python -m tests.simulation.distance [SEED] [ROW...]`` prints the counts as JSON. For the rows that
are named, which may be patterns, it also prints each request to stderr.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import gc
import sys

from tests.simulation import broker, eventloop, kernel, machine, runner, stdlib

runner.make_repeatable()
gc.disable()
for layer in (stdlib, machine, eventloop, broker):
    layer.install()

import io
import json
import logging
import os
import random
import threading
import time
import traceback
from collections import defaultdict
from concurrent.futures import Future
from contextlib import contextmanager, redirect_stdout
from fnmatch import fnmatch
from functools import partial, reduce
from inspect import unwrap
from operator import add, or_
from statistics import median

import headwater
from benchmarks import distance_samples as sampling
from benchmarks import year_fill
from benchmarks.distance_agents import Expense
from benchmarks.distance_calls import CALLS, COMMANDS
from benchmarks.distance_samples import FIRST, ROWS, TAKEOVER, TRIP_S, WAKE, WARM
from headwater.concurrency.threads import complete, together
from headwater.kafka.topics.setup import connect_fleet
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker.admin import AdminClient
from tests.simulation.broker.client import Client
from tests.simulation.broker.consumer import Consumer
from tests.simulation.defaults import SERVERS, config, run_node, run_services

SLEEPERS = 240
CALLS_OF_A_CONNECTION = 4
NODE_START_S = 15
NEAR_S = 0.00005
far = set()
"""The names of the distant processes."""
samples = defaultdict(partial(defaultdict, list))
requests = []


class SimulatedDistance:
    """Each simulated process has its own checks, so one address serves all."""

    address = SERVERS

    @contextmanager
    def sample(self, row, column):
        began_s = time.time()
        yield
        note(row, column, began_s, time.time(), {sim.running().proc.name})


def note(row, column, began_s, ended_s, processes):
    samples[row][column].append(trips := (ended_s - began_s) / TRIP_S)
    if patterns and row in rows:
        print(f"{row}, {column}: {trips:.1f}", file=sys.stderr)
        for sent_s, process, text in requests:
            if process in processes and 0 <= (at := (sent_s - began_s) / TRIP_S) <= trips:
                print(f"{at:6.1f} {text}", file=sys.stderr)


def traced(client, node, kind, *arguments, send=Client.send):
    """With the product's innermost functions, unless the client sends it in the background."""
    if client.proc.name in far:
        codes = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe()))
        callers = []
        for code in codes:
            if code.co_filename == kernel.__file__:
                break
            callers += [code.co_name] * ("/tests/" not in code.co_filename)
        name = f"{client.proc.name} {type(client).__name__}{client.proc.clients.index(client)}"
        text = f"{name} broker {node} {kind} {' < '.join(callers[:12])}"
        requests.append((kernel.wall(), client.proc.name, text))
    return send(client, node, kind, *arguments)


def at_once(method):
    """Real clients ask about all partitions or topics at once, and simulated ones in turn."""

    def ask(client, subjects, *arguments, **options):
        if client.proc.name not in far or not subjects:
            return method(client, subjects, *arguments, **options)
        calls = (partial(unwrap(method), client, [s], *arguments, **options) for s in subjects)
        answers = together(*calls)
        return reduce(or_ if isinstance(answers[0], dict) else add, answers)

    return ask


def describe_later(admin, topics, describe=AdminClient.describe_topics, **options):
    """The simulated client knows the ids without a request."""
    known = describe(admin, topics, **options)
    late = {name: Future() for name in known}

    def answer():
        for name, future in late.items():
            complete(future, known[name].result)()

    threading.Timer(2 * admin.latency(), answer).start()
    return late


def find_all_leaders(client, partition, find=Client.find_leader):
    """Real metadata are about a whole topic."""
    for each in client.cluster.topics[partition.topic]:
        if each is partition or each not in client._leaders:
            find(client, each)


def far_away(jobs):
    """Run each job in a process of its own, and wait for all."""
    ended = threading.Semaphore(0)

    def run(sample, *arguments):
        sample(SimulatedDistance(), *arguments)
        ended.release()

    for job in jobs:
        far.add(name := f"caller-{len(far)}")
        sim.process(name, partial(run, *job))
    for _ in jobs:
        ended.acquire()


def measure_calls(near):
    calls = [row for row in rows if row in CALLS]
    connections = -(-len(calls) // CALLS_OF_A_CONNECTION)
    warm = [sampling.prepare_warm(near, calls[n::connections]) for n in range(connections)]
    firsts = sampling.prepare(near, calls + [row for row in rows if row in COMMANDS], FIRST)
    time.sleep(11)  # for snapshots
    far_away(
        [(sampling.sample_warm, *each) for each in warm]
        + [(sampling.sample_first, each) for each in firsts]
    )


def measure_moves(near):
    kinds = sampling.distant_nodes(rows)
    far.update(["services", *kinds])
    nodes = {name: sim.process(name, partial(run_node, name, kind)) for name, kind in kinds.items()}
    time.sleep(NODE_START_S * bool(nodes))
    for turn in range(sampling.WAKES * (WAKE in rows)):
        note(
            WAKE, WARM if turn else FIRST, *sampling.wake_times(near, year_fill.name_of(turn)), far
        )
    for column in (FIRST, WARM) * (TAKEOVER in rows):
        times = sampling.takeover_times(near, lambda name: sim.kill(nodes[name]))
        note(TAKEOVER, column, *times, far)


def measure():
    connect_fleet(own := config("near"))
    year_fill._pass_events(own)
    for partition, numbers in enumerate(year_fill._by_partition(range(SLEEPERS))):
        year_fill._fill_partition(own, True, partition, numbers)
    sim.process("services", run_services)
    sim.process("node", partial(run_node, "node", Expense))
    with headwater.connect(own, follow_index=True) as near:
        measure_calls(near)
        measure_moves(near)
        sim.done = True


seed, *patterns = sys.argv[1:] or ["1"]
rows = [row for row in ROWS if any(fnmatch(row, each) for each in patterns or "*")]
if patterns:
    Client.send = traced
AdminClient._each = at_once(AdminClient._each)
AdminClient.describe_configs = at_once(AdminClient.describe_configs)
AdminClient.describe_topics = describe_later
Consumer.offsets_for_times = at_once(Consumer.offsets_for_times)
Client.find_leader = find_all_leaders
Client.latency = lambda client: TRIP_S / 2 if client.proc.name in far else NEAR_S
Consumer.is_contended = lambda client, *_: client.proc.name in far  # a request waits for a fetch
year_fill.RECORDS_A_ROUND = 0  # so many records without a wait count as polling
logging.disable(logging.WARNING)  # each old snapshot gets a warning
random.seed(int(seed))
sim = kernel.start(kernel.Simulation(int(seed)))
brokers.start(brokers.Cluster(NEAR_S, slow_p=0, threads=64))
sim.process("near", measure)
with redirect_stdout(io.StringIO()):
    sim.run(until=kernel.START_S + 600)
if sim.failure:
    traceback.print_exception(sim.failure[1])
elif not sim.done:
    print(sim.stacks(), file=sys.stderr)
counts = {
    row: [round(median(samples[row][column])) for column in (FIRST, WARM) if column in samples[row]]
    for row in ROWS
    if row in samples
}
print(json.dumps(counts), flush=True)
os._exit(bool(sim.failure) or not sim.done)
