"""Damage to the records of agents that are on no node, with all services and no random faults.

``python -m tests.simulation.damage_cases NAME [ARGUMENT...]`` runs the function with this name.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import dataclasses
import threading
from contextlib import closing
from datetime import timedelta
from unittest.mock import patch

from msgspec.structs import replace

import headwater
from consumers.detectors import service
from consumers.detectors.audit import auditor, derived, index_cursors
from consumers.detectors.audit.saved_sweeps import load_sweeps
from consumers.detectors.service import DetectionService
from consumers.strategies.actions import index_repair
from headwater.fleet.failures.incidents import read_incidents
from headwater.fleet.records import ProcessRole
from headwater.kafka import clients
from headwater.kafka.offsets import delete_before
from headwater.kafka.produce.writer import Writer
from headwater.log.fold import FoldedAgent
from headwater.log.lifecycle.entry import LIFE_KEY, SLEEPER_KEY, decode_life, encode_life
from headwater.log.messages.inboxes import inbox_id
from headwater.log.snapshots.chunks import decode_snapshot, seal
from headwater.log.snapshots.full_and_incremental import full_snapshot
from headwater.log.snapshots.index_lists import DUE, decode_rows, encode_rows
from headwater.log.snapshots.integrity import start_agent
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.process.program import heartbeats_of
from headwater.recovery.bulk import read_life
from headwater.recovery.verify import verify
from headwater.tiers import memory
from tests.simulation import family, fleet, services
from tests.simulation.broker import cluster as brokers
from tests.simulation.world import World
from tests.support.damage import flipped

DUE_S = 45
STAGES = ("asleep", "timed", "queued", "finished", "stopped")
steps, processes, detectors = [], {}, []


class Desk(headwater.HostedAgent):
    def step(self, agent):
        steps.append(name := agent.agent_id)
        if name == "finished" or steps.count(name) > 1:
            return headwater.Done(name)
        return headwater.Wait(until=DUE_S) if name == "timed" else headwater.Wait()


class Booth(headwater.HostedAgent):
    max_running, deadline = 1, timedelta(hours=1)
    is_open = False

    def step(self, agent):
        steps.append(agent.agent_id)
        while not Booth.is_open:
            sim.sleep(0.5)
        return headwater.Done(agent.agent_id)


def run_node(_, name):
    kinds = {each.__name__: kind_of(each) for each in (Desk, Booth)}
    node = Node(world.config(name), kinds, NodeSettings(replicas=0, sleep_after_s=0.5))
    family.run_node(node, threading.Event())


def run_compactor(_, name):
    with heartbeats_of(world.config(name), ProcessRole.COMPACTOR):
        services.run_compactor(world, name)


def run_detector(_, name):
    detectors.append(DetectionService(world.config(name), audit_after=timedelta(0)))
    detectors[-1].run(threading.Event())


JOBS = {
    "node": run_node,
    "compactor": run_compactor,
    "detector": run_detector,
    "strategies": fleet.run_strategies,
    "backup": services.run_backup,
}


def start(*roles):
    """In place of a running one."""
    for role in roles:
        if role in processes:
            sim.kill(processes[role])
        name = f"{role}-{world.count()}"
        processes[role] = sim.process(name, lambda r=role, n=name: JOBS[r](world, n))


class DamagedWorld(World):
    def _populate(self):
        start("compactor", "node")
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            populate(hw)
            globals()[sys.argv[1]](hw, *sys.argv[2:])
        self.sim.done = True


world = DamagedWorld(dataclasses.replace(draw(1, only=[]), partitions=1, profile="default"))
sim = world.sim


def until(condition, seconds=120):
    deadline_s = sim.now + seconds
    while not condition():
        assert sim.now < deadline_s, ([(i.description, i.status) for i in incidents()], steps)
        sim.sleep(1)


def populate(hw):
    hw.start("running", kind=Booth)
    until(lambda: steps)
    for name in STAGES:
        hw.start(name, kind=Booth if name == "queued" else Desk, labels={"since": "start"})
    hw.set_labels("asleep", {"since": "later"})
    until(lambda: all(life(hw, name).sleep for name in ("asleep", "timed", "stopped")))
    hw.stop("stopped")
    sim.sleep(3)
    for number in range(45):  # for a root that covers all of them
        hw.set_labels(f"other-{number}", {"a": "b"})
    sim.sleep(5)
    assert hw._directory.route("queued").pending


def life(hw, name):
    return read_life(hw._recovery, name)


def log_of(topic, partition=0):
    return brokers.cluster.topics[world.topic(topic)][partition]


def spoil(topic, prefix, change, partition=0):
    """Change values in place; None removes the record."""
    log = log_of(topic, partition)
    found = [r for r in log.records if r.value and (r.key or b"").startswith(prefix)]
    for record in found:
        record.value, record.message = change(record.value), None
    log._keep([r for r in log.records if r.value is not None or r not in found])


def incidents():
    found = read_incidents(world.config("judge"))
    return [each for each in found if each.type in ("STATE_CORRUPTION", "DATA_INCONSISTENCY")]


def repaired(*components):
    def is_over():
        found = incidents()
        done = {each.component for each in found if each.status == "SUCCEEDED"}
        return done.issuperset(components) and all(i.cleared and not i.open for i in found)

    until(is_over)


def escalated(text):
    until(lambda: any(i.needs_person and text in i.escalation.message for i in incidents()))


def all_go_on(hw):
    """No agent has run before its time, and each runs then."""
    assert "queued" not in steps
    assert (hw.status("stopped"), hw.status("finished")) == ("stopped", "done")
    assert [hw.labels(name)["since"] for name in STAGES] == ["later", *["start"] * 4]
    hw.send("asleep", "hello")
    Booth.is_open = True
    for name in STAGES[:4]:
        assert hw.result(name, timeout=90) == name
    assert [steps.count(name) for name in STAGES] == [2, 2, 1, 1, 1]
    until(lambda: set(hw.agents(status="done")) == {"running", *STAGES[:4]})


def edited(change):
    return lambda value: encode_life(change(decode_life(value)))


def with_sleep(**fields):
    return edited(lambda it: replace(it, sleep=it.sleep and replace(it.sleep, **fields)))


LIVES = {
    "cut": dict.fromkeys(STAGES, lambda value: value[:-1]),
    "lost": dict.fromkeys(("asleep", "timed", "finished"), lambda _: None),
    "wrong": {"asleep": with_sleep(inbox_version=7), "timed": with_sleep(due_at=None)},
    "ended": {
        "asleep": edited(lambda it: replace(it, outcome="done", status="DONE", sleep=None)),
        "timed": edited(lambda it: replace(it, status="RUNNINF")),
    },
}


def spoil_lives(how):
    for log in brokers.cluster.topics[world.topic("routes")]:  # as an hour later
        spoil("routes", b"!labels/", lambda _: None, log.number)
    for name, change in LIVES[how].items():
        spoil("index", LIFE_KEY + name.encode(), change)
    start("compactor")


def lives(hw, how):
    spoil_lives(how)
    start("detector", "strategies")
    repaired(*(f"agent:{name}" for name in LIVES[how]))
    all_go_on(hw)


def life_without_a_detector(hw, name, how):
    spoil("index", LIFE_KEY + name.encode(), LIVES[how][name])
    start("compactor")
    hw.send("asleep", "hello")
    assert hw.result(name, timeout=90) == name
    start("detector", "strategies")
    repaired(f"agent:{name}")


def delete_events(hw):
    ends = {0: hw._recovery.lookup(0, b"asleep")[1]}
    delete_before(clients.admin(hw.config), world.topic("events"), ends, 30)


def life_whose_events_are_deleted(hw):
    delete_events(hw)
    spoil_lives("cut")
    start("detector", "strategies")
    escalated("asleep was derived again, but labels")
    hw.send("asleep", "hello")
    assert hw.result("asleep", timeout=30) == "asleep"
    assert (hw.status("stopped"), hw.labels("timed")) == ("stopped", {"since": "start"})


def lives_of_deleted_and_reused_ids(hw):
    hw.set_labels("finished", {"since": "a former life"})
    for name in ("finished", "stopped"):
        hw.delete(name)
    hw.start("finished", kind=Desk)
    hw.result("finished", timeout=30)
    sim.sleep(3)
    spoil_lives("cut")
    start("detector", "strategies")
    repaired("agent:finished", "agent:stopped")
    assert (hw.status("finished"), hw.labels("finished")) == ("done", {})
    assert "stopped" not in hw.agents() and not life(hw, "stopped").kind


def life_without_a_compactor(hw):
    index_repair._PATIENCE_S = 3
    sim.kill(processes["compactor"])
    spoil("index", LIFE_KEY + b"asleep", LIVES["cut"]["asleep"])
    start("detector", "strategies")
    escalated("agent asleep is corrupt: it cannot be decoded. No repair is confirmed")
    start("compactor")
    until(lambda: life(hw, "asleep").kind)
    all_go_on(hw)


def overwritten_while_all_run(hw):
    start("detector", "strategies")
    sim.sleep(10)
    assert not incidents()
    for number, key in enumerate([LIFE_KEY + b"asleep"] * 2 + [INDEX["sleeper"][0]], 1):
        until(lambda: life(hw, "asleep").sleep)
        sim.sleep(3)
        with closing(Writer(clients.producer(hw.config), 30)) as writer:
            writer.put(world.topic("index"), 0, key, b"\xc1")
            writer.settle()
        until(lambda number=number: len(incidents()) >= number)
        repaired()
    all_go_on(hw)


def without_due_rows(value):
    return encode_rows({row: n for row, n in decode_rows(value).items() if row[:1] != DUE or n > 2})


INDEX = {
    "sleeper": (SLEEPER_KEY + inbox_id("asleep", 1).encode(), flipped),
    "due": (b"!list", without_due_rows),
    "page": (b"!page/", lambda value: value[22:]),
    "pages": (b"!page/", lambda _: None),
    "lists": (b"!list/", lambda value: value[:-1]),
    "root": (b"!pages", lambda value: value[:-1]),
}


def index(hw, what):
    spoil("index", *INDEX[what])
    start("detector", "strategies")
    repaired("events:0")
    start("compactor")
    all_go_on(hw)


def message_that_has_woken_no_agent(hw):
    spoil("index", *INDEX["sleeper"])
    start("compactor")
    hw.send("asleep", "hello")
    until(lambda: hw._recovery.lookup(0, inbox_id("asleep", 1).encode())[0])
    start("detector", "strategies")
    assert hw.result("asleep", timeout=60) == "asleep"
    assert "the inbox has changed" in incidents()[0].description


def route(hw):
    for log in brokers.cluster.topics[world.topic("routes")]:
        spoil("routes", b"queued", lambda _: None, log.number)
    start("detector", "strategies")
    until(incidents, 200)
    assert "agent queued should run" in incidents()[0].description
    repaired("events:0")
    all_go_on(hw)


def forged(value):
    """With valid checksums, and another state than its events give."""
    if (snapshot := decode_snapshot(value, dict)).kind != "FULL":
        return value
    agent = start_agent(snapshot)
    agent = FoldedAgent(agent.head, agent.document | {"data": {"forged": True}})
    made = {name: getattr(snapshot, name) for name in ("events_offset", "node_id", "created_at")}
    return seal(full_snapshot(agent, **made)).value()


def states(hw, failure_type, nodes="one"):
    if nodes == "none":
        sim.kill(processes["node"])
    for name in STAGES:
        change = flipped if failure_type == "STATE_CORRUPTION" else forged
        spoil("snapshots", name.encode() + b"\0", change)
    start("detector", "strategies")
    repaired(*(f"agent:{name}" for name in STAGES))
    assert {each.type for each in incidents()} == {failure_type}
    assert all(each.ok for each in verify(hw._recovery, STAGES))
    assert not any(hw.recover(name).state.data for name in STAGES)
    if nodes == "none":
        start("node")
        Booth.is_open = True
        assert hw.result("queued", timeout=60) == "queued"
        return
    until(lambda: life(hw, "asleep").sleep)
    assert steps.count("asleep") == 1
    all_go_on(hw)


def states_that_nothing_proves(hw):
    delete_events(hw)
    for name in STAGES:
        spoil("snapshots", name.encode() + b"\0", flipped)
    start("detector", "strategies")
    for name in STAGES:
        escalated(f"{name} has no recoverable state")
    Booth.is_open = True
    sim.sleep(DUE_S)
    assert [steps.count(name) for name in STAGES] == [1, 1, 0, 1, 1]
    for name, kind in {"asleep": Desk, "timed": Desk, "queued": Booth}.items():
        assert hw.status(name) == "stopped"
        hw.start(name, kind=kind)  # a person has checked what it would repeat
        assert hw.result(name, timeout=90) == name
    assert steps.count("finished") == steps.count("stopped") == 1
    start("detector")
    sim.sleep(60)
    assert [each.cleared for each in incidents()] == [True] * len(STAGES)


def samples(hw):
    kept = hw.checkpoint("finished")
    start("backup")
    sim.sleep(8)
    sim.kill(processes["backup"])
    spoil("checkpoints", b"finished\0", lambda value: value[:-9])
    objects = memory._named[services.BACKUP]
    intact = dict(objects)
    objects.update({k: (flipped(value), at) for k, (value, at) in intact.items() if ".seg" in k})
    with patch.dict(os.environ, HEADWATER_BACKUP=f"memory:{services.BACKUP}"):
        start("detector", "strategies")
        escalated(f"checkpoint {kept.checkpoint_id} of agent finished is corrupt")
        escalated(".seg is damaged; `headwater backup verify`")
        objects.update(intact)
        spoil("checkpoints", b"finished\0", lambda _: None)
        start("detector")
        until(lambda: all(each.cleared for each in incidents()))


def sweep_across_restarts(hw):
    index_cursors.AGENTS_A_ROUND, auditor._LEAST_REST_S = 1, 6
    config, starts, check = world.config("judge"), [], derived.DerivedAudit.check

    def noting(self, portion, *arguments, **options):
        starts.append(portion.start)
        check(self, portion, *arguments, **options)

    def age_s():
        (ages,) = (m for m in detectors[-1].metrics() if m.name == "audit_sweep_age_seconds")
        return ages.samples[0][2]

    derived.DerivedAudit.check = noting
    start("detector")
    until(lambda: len(starts) == 3)
    before, before_s, at_s = load_sweeps(config, [0])[0], age_s(), sim.now
    start("detector")
    until(lambda: len(starts) == 4)
    assert starts[3] == before.offset > starts[1]
    assert abs(age_s() - before_s - (sim.now - at_s)) < 0.1
    assert detectors[-1].conditions() == []
    service._SWEEP_S = before_s
    assert detectors[-1].conditions() is None
    service._CATCH_UP_S = 0
    assert [each.name for each in detectors[-1].conditions()] == ["AuditOverdue"]


result = world.run()
print(result.problem, result.details, flush=True)
os._exit(bool(result.problem))
