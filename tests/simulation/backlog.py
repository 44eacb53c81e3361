"""A run with a backlog: sources, limits, children, a schedule, expiry and cancellation together.

One customer's orders and a campaign's mails never end, and outnumber the places of the nodes. All
other work has to finish behind them. The model is the fold of ``events``, so it includes what
erased agents did. After a restore it continues from the backup's moment.
"""

from __future__ import annotations

import json
import threading
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import headwater
import headwater.lifecycle.family.hold
import headwater.node.node
from consumers.retention.agent_expiry import Expirer
from headwater.backup import Archive
from headwater.backup.moment import load_moment
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.errors import HeadwaterError, InboxFull, PointNotFound
from headwater.log.messages.inboxes import messages_of
from headwater.node.node import Node, NodeSettings
from headwater.state.runtime.lifecycle import cancel_reason, outcome_of
from headwater.state.values.codec import unpack
from headwater.tiers import open_tier
from tests.simulation import callers, kernel, services, shop
from tests.simulation.biographies import EVENTS, Biographies
from tests.simulation.broker import cluster as brokers
from tests.simulation.expiring import expire_now
from tests.simulation.ledger import BrokenPromise
from tests.simulation.limited import most_at_once
from tests.simulation.lives import LivesWorld
from tests.simulation.mail import CAPACITY
from tests.simulation.shop import ACCOUNT, APPROVAL, CAMPAIGN, CHAT, HOG, OF_CAMPAIGN, OF_HOG
from tests.simulation.world import RESTORED, TICKETS

PLACES = {1: 7, 2: 4}
"""Of each node, by the number of nodes."""
HOG_ORDERS = 9
KEEP = timedelta(seconds=0.3)
EVERY_S = 4
PATIENCE_S = 60.0
PROMPT_S = 5.0
"""Without faults, new work behind the backlog is done within this time."""


@dataclass
class OrderRecord:
    agent_id: str
    partition: int
    offset: int
    is_lost: bool = False
    """Its topic has lost it, so it is taken at most once."""


@dataclass
class BulkCall:
    """A call of ``cancel``. It may select more agents than its ``members``."""

    members: list[str]
    has_returned: bool = False


class BacklogWorld(LivesWorld):
    def __init__(self, scenario):
        super().__init__(scenario)
        self.records: dict[str, OrderRecord] = {}
        self.chats: list[str] = []
        self.cancellations: dict[str, BulkCall] = {}
        """By reason."""
        self._begun = []
        self._uses = defaultdict(list)
        self._stops: dict[str, threading.Event] = {}
        self._nodes = self.sim.rng.choice([1, 1, 2])
        self._mail_kind = self.sim.rng.choice(shop.MAIL_KINDS).__name__
        self._forgets_group = False
        shop.ShopAgent.world = self
        if scenario.seed % 4:  # a real backlog is cancelled in several batches
            headwater.lifecycle.family.hold._BATCH = scenario.seed % 4
        headwater.node.node.exit_after = self._exit_after

    def _populate(self):
        rng, has = self.sim.rng, self.scenario.has
        brokers.cluster.create(TICKETS, rng.choice([1, 2]), {})
        for number in range(HOG_ORDERS):
            self._produce(f"{HOG}-{number}", HOG)
        for _ in range(CAPACITY + 2):
            self._produce(ACCOUNT, "acme")
        self._order(2)
        timed = [self._order] * 4 + [self._deploy] * has("deploys")
        for act in timed + [self._lose_tail] * has("tails") + [self._forget] * has("groups"):
            self.sim.after(rng.uniform(0.2, 1) * self.scenario.length_s, act)
        self._start_services(self.scenario.compactors, self._nodes)
        self.start("client", BacklogWorld._run_canceller)
        self.sim.process("customer", self._run_customer)
        if has("backup"):
            self.start("backup", services.run_backup)
            self.sim.after(rng.uniform(0.5, 0.99) * self.scenario.length_s, self._copy_backup)
        self.sim.process("judge", self._judge)
        self.faults.start()

    # The source.

    def _produce(self, agent_id, customer, log=None, *, is_checked=False):
        log = log or self.sim.rng.choice(brokers.cluster.topics[TICKETS])
        name = f"record-{self.count()}"
        value = json.dumps({"name": name, "customer": customer, "is_checked": is_checked}).encode()
        record = SimpleNamespace(key=agent_id.encode(), value=value, timestamp_ms=0, headers=None)
        offset = log.append([record], None, int(kernel.wall() * 1000))
        log.high = log.end
        log.answer_fetches()
        self.records[name] = OrderRecord(agent_id, log.number, offset)
        self.say("producer", f"{name} for {agent_id} is {TICKETS}[{log.number}]@{offset}")

    def _order(self, count=1, log=None):
        """A regular's records reopen it, or start it again after its expiry."""
        for _ in range(count):
            customer = self.sim.rng.choice(["ann", "bob", "cy"])
            agent_id = "regular" if customer == "cy" else f"order-{self.count()}"
            self._produce(agent_id, customer, log, is_checked=self.sim.rnd() < 0.15)

    def _lose_tail(self):
        """New records use the offsets again: at once, or after the nodes can have seen the end."""
        rng = self.sim.rng
        log = rng.choice(brokers.cluster.topics[TICKETS])
        log.lose_tail(max(0, log.end - rng.choice([1, 3, 8])))
        self.faults.count += 1
        self.say("brokers", f"FAULT: {TICKETS}[{log.number}] loses its tail from {log.end}")
        for record in self.records.values():
            record.is_lost |= record.partition == log.number and record.offset >= log.end

        def refill():
            self._order(1, log)
            for _ in range(rng.choice([1, 4])):
                self._produce(ACCOUNT, "acme", log)
            self.busy.discard("producer")

        self.busy.add("producer")
        self.sim.after(rng.choice([0.002, 1]), refill)

    def _forget(self):
        self._forgets_group = True
        self._deploy()

    # Nodes and services.

    def _start_services(self, compactors, nodes):
        super()._start_services(compactors, nodes=0)
        for _ in range(nodes):
            self.start("node", BacklogWorld._run_node)
        self.start("retention", BacklogWorld._run_expirer)

    def _run_node(self, name):
        group = brokers.cluster.groups.get(self.topic(f"source.Order.{TICKETS}"))
        if self._forgets_group and group:
            self.say("brokers", f"FAULT: the group's offsets are forgotten: {group.offsets}")
            group.offsets.clear()
            group.metadata.clear()
        stop = self._stops[name] = threading.Event()
        settings = NodeSettings(replicas=0, max_agents=PLACES[self._nodes], grace_s=0.3)
        if self.scenario.has("sleep"):
            settings = replace(settings, sleep_after_s=0.2)
        with suppress(HeadwaterError):
            node = Node(self.config(name), shop.KINDS, settings)
            headwater.node.node.run(node, stop)
            if node.fault is not None:
                raise BrokenPromise(f"a thread of {name} died") from node.fault
        self._exit(self.sim.running().proc)
        self.sim.die()

    def _exit_after(self, seconds):
        self.sim.after(seconds, self._exit, self.sim.running().proc)

    def _exit(self, proc):
        if proc.alive:
            self.say(proc.name, "has ended")
            self.sim.kill(proc)
            self.sim.after(0.3, self.restart, proc.name)

    def _deploy(self):
        def stop_nodes():
            for name, stop in list(self._stops.items()):
                self.say(name, "FAULT: is stopped for a deploy")
                stop.set()
                self.sim.sleep(0 if self._forgets_group else self.sim.rnd())

        self.faults.count += 1
        self.sim.process("deployer", stop_nodes)

    def _run_expirer(self, name):
        """The model names the candidates, since retention's cache does so only after seconds."""
        expirer = Expirer(self.config(name))
        while True:
            self.sim.sleep(0.5)
            for agent_id in expire_now(expirer, self._finished(), KEEP):
                self.say(name, f"has erased {agent_id}")

    # Callers.

    def _persist(self, call, *args, **options):
        while True:
            try:
                return call(*args, **options)
            except InboxFull as error:
                raise BrokenPromise(f"the source has left no room: {error}") from error
            except callers.EXPECTED:
                self.sim.sleep(0.5)

    def _open_shop(self, hw):
        cron = f"*/{EVERY_S} * * * * *"
        self._persist(hw.start, CAMPAIGN, kind="Campaign", task=self._mail_kind, labels=OF_CAMPAIGN)
        self._persist(hw.schedule, shop.SCHEDULE, kind="Errand", cron=cron, missed="all")

    def _chat(self, hw, text=None):
        if text is None:
            self.chats.append(text := f"chat-{self.count()}")
        self._persist(hw.send, CHAT, text, start="Chat", key=text)

    def _approve(self, hw):
        self._persist(hw.send, ACCOUNT, APPROVAL, topic=APPROVAL, key=APPROVAL)
        self.say(self.sim.running().proc.name, "the approval is stored")

    def _run_customer(self):
        self.busy.add("customer")
        with closing(self._persist(headwater.Client, self.config("customer"))) as hw:
            self._open_shop(hw)
            for turn in range(3):
                self.sim.sleep(self.scenario.length_s / 3 * self.sim.rng.uniform(0.5, 1))
                self._chat(hw)
                if self.scenario.has("erasures"):
                    self._erase_an_order(hw)
                if turn and self.sim.rnd() < 0.25 and self._document(ACCOUNT):
                    self._approve(hw)
        self.busy.discard("customer")

    def _erase_an_order(self, hw):
        """As soon as it has taken its only record."""
        for _ in range(20):
            for agent_id in (each for each in self._finished() if each.startswith("order-")):
                self.say("customer", f"erases {agent_id}")
                with suppress(*callers.EXPECTED):
                    hw.delete(agent_id, erase=True, timeout=10)
                return
            self.sim.sleep(0.05)

    def _run_canceller(self, name):
        """No call is repeated, so the compactor completes what a dead caller leaves."""
        self.sim.sleep(self.scenario.length_s * self.sim.rng.uniform(0.1, 0.9))
        if not (self.cancellations or self.closing):
            self.busy.add(name)
            with suppress(*callers.EXPECTED), headwater.connect(self.config(name)) as hw:
                self._cancel(hw, self.sim.rng.choice(["family", "label", "step", "customer"]))
        self.busy.discard(name)

    def _cancel(self, hw, how):
        labels = OF_HOG if how == "customer" else OF_CAMPAIGN
        members, proc = list(hw.agents(labels=labels)), self.sim.running().proc
        if how == "step":
            hw.start(shop.CLOSER, kind="Closer", task=members, labels=labels)
            return
        if self.scenario.has("callers") and proc.name in self.jobs:
            self._kill_at(proc, _events() + 1 + int(20 * self.sim.rnd() ** 2))
        with self.cancelling(members) as reason:
            if how == "family":
                hw.cancel(CAMPAIGN, reason=reason, timeout=10)
            else:
                hw.cancel(labels=labels, reason=reason, timeout=10)

    def _kill_at(self, proc, events):
        """Once the log has so many events."""
        if proc.alive and not self.closing:
            if _events() < events:
                self.sim.after(self.scenario.latency_s, self._kill_at, proc, events)
            else:
                self.faults.count += 1
                self.faults.kill(proc)

    # What agents and callers report.

    @contextmanager
    def cancelling(self, members):
        who, reason = self.sim.running().proc.name, f"cancellation-{self.count()}"
        call = self.cancellations[reason] = BulkCall(list(members))
        self.say(who, f"begins {reason} of {call.members}")
        yield reason
        call.has_returned = True
        self.say(who, f"{reason} has returned")

    def begin(self, hw, agent, what):
        """Which cancellation selects the agent is known only later."""
        self.say(self.sim.running().proc.name, f"{agent.agent_id} begins {what}")
        if self.cancellations:
            self._begun.append((agent.agent_id, agent.version, what, self._under_way()))

    @contextmanager
    def using(self, hw, agent, *places):
        with ExitStack() as stack:
            for place in places:
                use = stack.enter_context(self.limited.counted(hw, self._uses[place], agent))
                use.began_s = use.asked_s
            yield

    # The model.

    def _lives(self):
        self.model.read()
        return self.model.all()

    def _document(self, agent_id):
        life = self.model.present(agent_id)
        return life.document if life and life.versions else None

    def _finished(self):
        present = (each for each in self._lives() if each is self.model.present(each.agent_id))
        return [e.agent_id for e in present if outcome_of(e.document) and "/" not in e.agent_id]

    def _taken(self):
        return Counter(each for life in self._lives() for each in life.document["messages"])

    def _stored(self):
        """How often each record was put into an inbox."""
        found = Counter()
        for agent_id in {each.agent_id for each in self.records.values()}:
            for life in self.model.inboxes(agent_id):
                messages = {m.id: m for each in life.versions for m in messages_of(each.document)}
                found.update(
                    unpack(m.payload)["name"] for m in messages.values() if m.topic == TICKETS
                )
        return found

    def _under_way(self):
        """The cancellations that have had an effect, and which."""
        found = {cancel_reason(e.document): f"cancelled {e.agent_id}" for e in self._lives()}
        found.pop(None, None)
        return found | {
            r: "returned" for r, call in self.cancellations.items() if call.has_returned
        }

    # What must hold at any time.

    def _check(self):
        for what, counts in (("taken", self._taken()), ("stored", self._stored())):
            if repeated := sorted(name for name, count in counts.items() if count > 1):
                raise BrokenPromise(f"{what} more than once: {repeated}")
        self._check_order()
        for agent_id, version, what, under_way in self._begun:
            lives = [e for e in self.model.lives[agent_id] if e.versions]
            life = [each for each in lives if each.versions[0].number <= version][-1]
            if effect := under_way.get(reason := cancel_reason(life.document)):
                raise BrokenPromise(f"{agent_id} began {what} after {reason} had {effect}")
        for place, uses in self._uses.items():
            if (found := most_at_once(uses)) > shop.MOST_AT_ONCE[place.split()[0]]:
                raise BrokenPromise(f"{found} at once exceed the limit of {place}")

    def _check_order(self):
        last = {}
        for name in self._taken():
            if (record := self.records.get(name)) and not record.is_lost:
                if last.get(key := (record.agent_id, record.partition), -1) > record.offset:
                    raise BrokenPromise(f"{record.agent_id} took {name} after a later record")
                last[key] = record.offset

    # What must hold in the end.

    def _judge(self):
        self.sim.sleep(self.scenario.length_s)
        self.faults.stop()
        self.closing = True
        self.say("judge", "all faults have ended")
        is_restored = self.scenario.has("backup") and self._restore()
        with headwater.connect(self.config("judge")) as hw:
            if is_restored:
                self._open_shop(hw)
                for text in self.chats:
                    self._chat(hw, text)
            self._expect(hw, self._unready)
            self._approve(hw)
            self._expect(hw, partial(self._unserved, kernel.wall()))
            self.say("judge", "all is done but the backlog")
            self._chat(hw)
            self._produce("latecomer", "dan")
            is_calm = not (self.faults.count or self.scenario.delays)
            self._expect(hw, self._unserved, PROMPT_S if is_calm else None)
            for proc in self.sim.processes:  # a status is right only if the skew is below a lease
                proc.wall_error_s = 0.0
            self._expect(hw, partial(self._misqueued, hw))
            if not self._under_way() or self.sim.rnd() < 0.3:
                self._persist(self._cancel, hw, "customer")
                self._expect(hw, self._unserved)
        self._check_rights()
        self.sim.done = True

    def _restore(self):
        """The installation is lost, unless the backup has no moment yet."""
        archive = Archive(open_tier("memory:disturbed"))
        try:
            plan = plan_restore(archive)
        except PointNotFound:
            return False
        if plan.contents().warnings:
            return False
        self._check()
        self._check_rights()
        brokers.cluster.used.clear()
        self.jobs.clear()
        for proc in self.sim.processes:
            if proc.alive and proc.name != "judge":
                self.sim.kill(proc)
        self.busy &= {"producer"}
        self.prefix = f"{RESTORED}disturbed."
        restore(archive, self.config("judge"), plan)
        self.model = Biographies(self.scenario.partitions)
        self.model.continue_in(f"{self.prefix}events", load_moment(archive).cuts)
        self._begun.clear()
        for call in self.cancellations.values():
            call.has_returned = False
        self.say(
            "judge", f"has restored the backup, in which these are taken: {list(self._taken())}"
        )
        self._start_services(1, self._nodes)
        return True

    def _expect(self, hw, problems, patience_s=None):
        began_s, patience_s = self.sim.now, patience_s or PATIENCE_S
        while left := list(problems()):
            if self.sim.now > began_s + patience_s:
                self._check()
                statuses = ", ".join(f"{name} is {hw.status(name)}" for name in hw.agents())
                raise BrokenPromise(f"after {patience_s:.0f} s, {'; '.join(left[:5])} ({statuses})")
            self.sim.sleep(0.2 + (self.sim.now - began_s) / 10)
        self._check()

    def _unready(self):
        self.model.read()
        yield from (f"{name} does not end" for name in sorted(self.busy))
        if not self.model.inboxes(ACCOUNT):
            yield f"{ACCOUNT} has no records"

    def _unserved(self, due_s=0):
        taken, lives = self._taken(), self._lives()
        started = {life.agent_id for life in lives}
        for name, record in self.records.items():
            is_queued = record.agent_id.startswith(HOG) and record.agent_id in started
            if not (name in taken or is_queued or record.is_lost):
                yield f"{record.agent_id} has not taken {name}"
        yield from (f"{name} is not taken" for name in [*self.chats, APPROVAL] if name not in taken)
        for life in lives:
            is_ending = life.agent_id.startswith(("order-", "regular", shop.CLOSER))
            has_work = life.document["messages"] or life.agent_id == shop.CLOSER
            if is_ending and has_work and not outcome_of(life.document):
                yield f"{life.agent_id} does not finish"
        yield from self._uncancelled(lives)
        if due_s:
            yield from _missed_runs(taken, due_s)

    def _misqueued(self, hw):
        """A backlog uses the places that it may have, and the rest of it waits."""
        running = {HOG: 1, f"{CAMPAIGN}/": 1 if self._mail_kind == "LimitedMail" else 2}
        left = [life.agent_id for life in self._lives() if not outcome_of(life.document)]
        lost = {each.agent_id for each in self.records.values() if each.is_lost}
        for prefix, most in running.items():
            names = {each for each in left if each.startswith(prefix)}
            try:
                found = Counter(str(hw.status(each)) for each in sorted(names))
            except callers.EXPECTED as error:
                yield str(error)
                continue
            least = min(most, len(names - lost))
            if found.keys() - {"running", "waiting"} or not least <= found["running"] <= most:
                yield f"the backlog of {prefix} is {dict(found)}"

    def _uncancelled(self, lives):
        ended = {life.agent_id for life in lives if outcome_of(life.document)}
        for reason in self._under_way():
            if left := sorted(set(self.cancellations[reason].members) - ended):
                yield f"{reason} has not ended {left}"


def _events():
    return sum(log.end for log in brokers.cluster.topics[EVENTS])


def _missed_runs(taken, due_s):
    runs = (name.partition("@")[2] for name in taken if name.startswith(f"{shop.SCHEDULE}@"))
    times = sorted(datetime.fromisoformat(each).timestamp() for each in runs)
    has_gap = any(late - early != EVERY_S for early, late in pairwise(times))
    if has_gap or not times or times[-1] < due_s - EVERY_S:
        yield f"the schedule has run only at {times}"
