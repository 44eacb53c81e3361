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
from contextlib import contextmanager, redirect_stdout
from fnmatch import fnmatch
from functools import partial
from statistics import median

import headwater
from benchmarks import distance_samples as sampling
from benchmarks import year_fill
from benchmarks.distance_agents import Expense, Resident
from benchmarks.distance_calls import CALLS, COMMANDS
from benchmarks.distance_samples import FIRST, ROWS, TAKEOVER, TRIP_S, WAKE, WARM
from benchmarks.year_agents import Approval
from headwater.kafka.topics import connect_fleet
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker.client import Client
from tests.simulation.broker.consumer import Consumer
from tests.simulation.defaults import SERVERS, config, run_node, run_services

SLEEPERS = 240
CALLS_OF_A_CONNECTION = 4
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
        began_s = sim.now
        yield
        note(row, column, (sim.now - began_s) / TRIP_S, began_s, {sim.running().proc.name})


def note(row, column, trips, began_s, processes):
    samples[row][column].append(trips)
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
        requests.append((sim.now, client.proc.name, text))
    return send(client, node, kind, *arguments)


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
    nodes = {
        name: sim.process(name, partial(run_node, name, Resident))
        for name in sampling.RESIDENT_NODES * (TAKEOVER in rows)
    }
    time.sleep(3)
    far.update(["services", "node", *nodes])
    for turn in range(sampling.WAKES * (WAKE in rows)):
        began_s = sim.now + sampling.PACE_S
        trips = sampling.wake_trips(near, year_fill.name_of(turn))
        note(WAKE, WARM if turn else FIRST, trips, began_s, far)
    kills = []

    def kill(name):
        kills.append(sim.now)
        sim.kill(nodes[name])

    for column in (FIRST, WARM) * (TAKEOVER in rows):
        note(TAKEOVER, column, sampling.takeover_trips(near, kill), kills[-1], far)


def measure():
    connect_fleet(own := config("near"))
    year_fill._pass_events(own)
    for partition, numbers in enumerate(year_fill._by_partition(range(SLEEPERS))):
        year_fill._fill_partition(own, True, partition, numbers)
    sim.process("services", run_services)
    sim.process("node", partial(run_node, "node", Expense, Approval))
    with headwater.connect(own, follow_index=True) as near:
        measure_calls(near)
        measure_moves(near)
        sim.done = True


seed, *patterns = sys.argv[1:] or ["1"]
rows = [row for row in ROWS if any(fnmatch(row, each) for each in patterns or "*")]
if patterns:
    Client.send = traced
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
