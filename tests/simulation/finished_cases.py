"""Redeliveries and expiries in chosen orders, on one simulated fleet without random faults.

``python -m tests.simulation.finished_cases NAME...`` runs the functions with these names.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys
from contextlib import closing, suppress
from itertools import product

import pytest

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

from datetime import timedelta
from functools import partial
from unittest.mock import patch

import headwater
from consumers.retention.agent_expiry import Expirer
from headwater.errors import AgentCancelled, AgentNotFound
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.records import RouteStatus
from headwater.lifecycle.delete import _FamilyDeletion
from headwater.log.messages.inboxes import inbox_id
from headwater.node.hosted import kind_of
from headwater.producer.publish.pending import PendingRecord
from tests.simulation import family, services
from tests.simulation.expiring import expire_now
from tests.simulation.world import World

KEEP_S = 1.0
poison: set[str] = set()
deaf: set[str] = set()


class Ticket(headwater.HostedAgent):
    def step(self, agent):
        with suppress(ZeroDivisionError):
            with agent.change() as state:
                for each in [] if agent.agent_id in deaf else state.inbox.take(""):
                    if each.payload in poison:
                        raise ZeroDivisionError
                    state.messages.append(each.payload)
                if state.task == "family":
                    state.spawn(f"{agent.agent_id}/child", kind=Ticket)
                    state.attach(f"{agent.agent_id}/attached")
            taken, task = list(agent.state.messages), agent.state.task
            if taken or task not in ("fails", "waits"):
                return headwater.Done(taken)
            return headwater.Failed("no message") if task == "fails" else headwater.Wait()


class Fragile(headwater.HostedAgent):
    max_attempts = 4

    def step(self, agent):
        with agent.change() as state:
            taken = [each.payload for each in state.inbox.take()]
            if poison:
                raise ZeroDivisionError
        return headwater.Done(taken) if taken else headwater.DONE


class CasesWorld(World):
    def _populate(self):
        self.start("compactor", services.run_compactor)
        kinds = {each.__name__: kind_of(each) for each in (Ticket, Fragile)}
        self.start("node", partial(family.run_home, kinds=kinds))
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            for name in sys.argv[1:]:
                globals()[name](hw)
        self.sim.done = True


world = CasesWorld(draw(1, only=["sleep"]))
sim = world.sim


def until(condition):
    deadline_s = sim.now + 60
    while not condition():
        assert sim.now < deadline_s
        sim.sleep(0.2)


def exists(hw, name):
    return hw._recovery.recover_or_empty(name).head.exists


def expire(*names, is_hosted=True, keep_s=KEEP_S):
    """With an unused id, so that even one agent takes the path of a batch."""
    with closing(Expirer(world.config(f"retention-{world.count()}"))) as expirer:
        keep = timedelta(seconds=keep_s)
        return sorted(expire_now(expirer, [*names, "unused"], keep, is_hosted=is_hosted))


def interrupt(call, place, fault, skipped=0):
    """Make a call in another process, and return once it has met the fault."""

    def strike(left):
        if left:
            world.faults.at_points[place] = partial(strike, left - 1)
        else:
            fault()

    world.faults.at_points[place] = partial(strike, skipped)
    sim.process(f"caller-{world.count()}", call)
    until(lambda: place not in world.faults.at_points)


def stall():
    sim.sleep(1)


def set_aside(hw, name, *payloads, task=None):
    poison.update(payloads)
    for payload in payloads:
        hw.send(name, payload, start=Ticket, task=task)
    until(lambda: sum(each.set_aside for each in hw.inbox(name)) == len(payloads))
    until(lambda: hw.status(name) in ("done", "failed", "sleeping", "waiting"))


def redeliveries(hw):
    hw.start("parent", kind=Ticket, task="family")
    hw.result("parent", timeout=30)
    tasks = {"done": None, "failed": "fails", "asleep": "waits", "parent/child": None}
    for name, task in tasks.items():
        set_aside(hw, name, "a", "b", task=task)
    sim.sleep(5)
    assert hw._directory.set_aside() == sorted(tasks)
    assert not any(map(expire, ["parent", *tasks]))
    for name in tasks:
        assert len(hw.redeliver(name)) == 2
        until(lambda name=name: [each.attempts for each in hw.inbox(name)] == [4, 4])
    poison.clear()
    for name in tasks:
        assert len(hw.redeliver(name)) == 2
        assert hw.result(name, timeout=30) == ["a", "b"]
        assert hw.redeliver(name) == []
    until(lambda: not hw._directory.set_aside())


def redelivery_of_an_old_plain_message_by_a_caller_that_dies(hw):
    poison.add("old")
    hw.start("old", kind=Ticket)
    hw.result("old", timeout=30)
    hw.send("old", "old")
    hw.send("old", "new", start=Ticket)
    assert hw.result("old", timeout=30) == ["new"]
    poison.clear()
    other = partial(headwater.Client, world.config("operator"))
    interrupt(lambda: other().redeliver("old"), "delivery.after_message", sim.die)
    assert hw.result("old", timeout=30) == ["new", "old"]


def redelivery_that_takes_the_run_of_a_later_message(hw):
    set_aside(hw, "busy", "a")
    poison.clear()
    with hw.agent("busy"):
        hw.send("busy", "b", start=Ticket)
        hw.redeliver("busy")
    assert hw.result("busy", timeout=60) == ["a", "b"]


def child_that_has_used_up_its_attempts(hw):
    poison.add("a")
    with hw.agent("program") as agent, agent.change() as state:
        state.spawn("fragile", kind=Fragile)
    hw.send("fragile", "a")
    with pytest.raises(headwater.AgentFailed):
        hw.result("fragile", timeout=200)
    poison.clear()
    assert len(hw.redeliver("fragile")) == 1
    assert hw.result("fragile", timeout=30) == ["a"]


def agent_that_is_done_by_its_status_alone(hw):
    with hw.agent("bare") as agent, agent.change() as state:
        state.step = 1
    hw._directory.set_status("bare", "Fragile", RouteStatus.DONE, agent.epoch)
    sim.sleep(2 * KEEP_S)
    interrupt(partial(expire, "bare"), "expiry.before_note", stall)
    hw.send("bare", "plain")
    sim.sleep(4)
    assert hw.status("bare") == "done"
    assert expire("bare")


def alerts_that_a_person_ends(hw):
    set_aside(hw, "cancelled", "a", task="waits")
    hw.cancel("cancelled")
    with pytest.raises(AgentCancelled):
        hw.redeliver("cancelled")
    set_aside(hw, "deaf", "a")
    deaf.add("deaf")
    for _ in range(2):
        assert len(hw.redeliver("deaf")) == 1
        assert hw.result("deaf", timeout=30) == []
    for name in ("cancelled", "deaf"):
        assert name in hw._directory.set_aside()
        with hw.agent(name) as agent, agent.change() as state:
            assert len(state.inbox.take(set_aside=True)) == 1
        assert name not in hw._directory.set_aside()
        sim.sleep(2 * KEEP_S)
        assert expire(name)


def expired_family(hw):
    root = f"ticket-{world.count()}"
    names = [root, f"{root}/child", f"{root}/attached"]
    for name in names:
        hw.send(name, "first", start=Ticket, task="family" if name == root else None)
        hw.result(name, timeout=30)
    sim.sleep(2 * KEEP_S)
    return names


def _message_before_the_note(hw, place, fault, member):
    names = expired_family(hw)
    interrupt(partial(expire, names[0]), place, fault)
    hw.send(names[member], "plain")
    sim.sleep(4)
    assert [hw.status(name) for name in names] == ["done"] * 3
    hw.send(names[member], "second", start=Ticket)
    assert hw.result(names[member], timeout=60) == ["first", "plain", "second"]
    sim.sleep(2 * KEEP_S)
    assert expire(names[0])
    assert not any(exists(hw, name) for name in names)


def _message_after_the_note(hw, place, skipped, fault, member):
    names = expired_family(hw)
    interrupt(partial(expire, names[0]), place, fault, skipped)
    with pytest.raises(AgentNotFound):
        hw.send(name := names.pop(member), "plain")
    hw.send(name, "second", start=Ticket)
    until(lambda: not any(exists(hw, each) for each in names))
    assert hw.result(name, timeout=60) == ["second"]


def expiries(hw):
    _message_before_the_note(hw, "expiry.before_claim", stall, 0)
    _message_before_the_note(hw, "expiry.before_note", stall, 1)
    _message_after_the_note(hw, "life.after_note", 0, stall, 0)
    _message_after_the_note(hw, "delete.before_record", 2, sim.die, 2)


def expiries_at_every_point(hw):
    for fault, member in product([stall, sim.die], range(3)):
        for place in ("expiry.before_claim", "expiry.before_seal", "expiry.before_note"):
            _message_before_the_note(hw, place, fault, member)
        for point in product(["delete.before_record", "session.before_inbox_deleted"], range(3)):
            _message_after_the_note(hw, *point, fault, member)


def stalled_deletion_spares_a_successors_child(hw):
    def delete():
        with suppress(headwater.Fenced), headwater.connect(world.config("stalled")) as stalled:
            stalled.delete("reused", erase=True)
        ended.append(True)

    def suspend():
        sim.pause(next(p for p in reversed(sim.processes) if p.name.startswith("caller")), 40)
        sim.sleep(0.1)

    ended = []
    hw.start("reused", kind=Ticket, task="family")
    hw.result("reused", timeout=30)
    with patch.object(
        _FamilyDeletion,
        "_prevent_creation",
        lambda *_: world.faults.at_points.pop("walk", list)() or (),
    ):
        interrupt(delete, "walk", suspend)
    until(lambda: not exists(hw, "reused"))
    hw.start("reused", kind=Ticket, task="family")
    until(lambda: exists(hw, "reused/child"))
    assert not ended
    until(lambda: ended)
    assert exists(hw, "reused/child")


def unread_message_restarts_the_keep_time(hw):
    names = expired_family(hw)
    hw.send(names[2], "plain")
    assert not expire(names[0])
    sim.sleep(2 * KEEP_S)
    assert expire(names[0])


def killed_batch_is_completed_within_the_keep_time(hw):
    """Its claims must not restart that time."""
    places = "session.after_claim", "expiry.before_note", "life.after_note", "delete.before_record"
    for place in (*places, "session.before_inbox_deleted"):
        families = [expired_family(hw) for _ in range(3)]
        sim.sleep(30)
        batch = partial(expire, *(names[0] for names in families), keep_s=30)
        interrupt(batch, place, sim.die)
        batch()
        names = [name for each in families for name in each]
        names += [inbox_id(name, hw.partitions) for name in names]
        until(lambda names=names: not any(exists(hw, name) for name in names))
        audit = read_audit(world.config("judge"))
        erased = {each.component for each in audit if each.action == "agent.erased"}
        assert [n for n in names if f"agent:{n}" in erased] == [each[0] for each in families], place


def batch_leaves_only_those_that_have_to_stay(hw):
    (root, child, _), spared, other = (expired_family(hw) for _ in range(3))
    hw.send("held", "first", start=Ticket)
    hw.result("held", timeout=30)
    with hw.agent("held"):
        sim.sleep(2 * KEEP_S)
        batch = partial(expire, "held", root, child, spared[0], other[0])
        interrupt(batch, "expiry.before_seal", stall)
        hw.send(spared[1], "plain")
        sim.sleep(6)
        assert not any(exists(hw, name) for name in [child, *other])
        until(lambda: not exists(hw, root))
    assert all(exists(hw, name) for name in ["held", *spared])


def deletion_that_is_reported_late_spares_a_successor(hw):
    def suspend():
        sim.pause(next(p for p in reversed(sim.processes) if p.name.startswith("caller")), 20)
        sim.sleep(0.1)

    def late(report, *arguments, take=PendingRecord.__call__):
        world.faults.at_points.pop("report", list)()
        take(report, *arguments)

    hw.start("late", kind=Ticket)
    hw.result("late", timeout=30)
    sim.sleep(2 * KEEP_S)
    with patch.object(PendingRecord, "__call__", late):
        arm = partial(world.faults.at_points.update, report=suspend)
        interrupt(partial(expire, "late"), "delete.before_record", arm)
        until(lambda: "report" not in world.faults.at_points)
    hw.start("late", kind="Unhosted")
    sim.sleep(25)
    assert exists(hw, "late")


def idle_agents(hw):
    for name in ("spared", "erased", "changed"):
        with hw.agent(name) as agent, agent.change() as state:
            state.step = 1
    sim.sleep(2 * KEEP_S)
    idle = partial(expire, is_hosted=False)
    interrupt(partial(idle, "spared"), "expiry.before_note", stall)
    hw.send("spared", "plain")
    sim.sleep(2)
    interrupt(partial(idle, "erased"), "life.after_note", sim.die)
    with pytest.raises(AgentNotFound):
        hw.send("erased", "plain")
    until(lambda: not exists(hw, "erased"))
    sim.pause(next(each for each in sim.processes if each.name.startswith("compactor")), 8)
    interrupt(partial(idle, "changed"), "life.after_note", sim.die)
    with hw.agent("changed") as agent, agent.change() as state:
        state.step = 2
    hw.send("changed", "plain")
    sim.sleep(20)
    assert [len(hw.inbox(name)) for name in ("spared", "changed")] == [1, 1]


result = world.run()
print(result.problem, result.details, flush=True)
os._exit(bool(result.problem))
