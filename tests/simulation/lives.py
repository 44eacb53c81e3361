"""A run of lives: two nodes, compactors and callers, and what must hold when the faults have ended.

The judge first only looks: every act has to be completed without a caller. Then it starts the
stopped agents, and all have to finish. A cluster that is restored from a backup is judged alike.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import headwater
import headwater.node.ownership.reclaim
from headwater.backup import Archive
from headwater.backup.restore.cluster import plan_restore, restore
from headwater.errors import AgentExists, AgentNotFound, PointNotFound, RetryableError
from headwater.fleet.clients import decoded
from headwater.fleet.records import HOLDS, Route
from headwater.fleet.routes.derivation import labels_in
from headwater.fleet.routes.table import LABELS, SET_ASIDE, RouteTable
from headwater.lifecycle.queries.finder import resting
from headwater.state.model import new_document
from headwater.state.runtime.belongings import attached_to
from headwater.state.runtime.lifecycle import children_of, outcome_of, start_of
from headwater.tiers import open_tier
from tests.simulation import callers, family, services
from tests.simulation.biographies import Biographies, reports_in, token_of, wrong_reports
from tests.simulation.broker import cluster as brokers
from tests.simulation.disasters import Disaster
from tests.simulation.keys import decrypted
from tests.simulation.ledger import BrokenPromise
from tests.simulation.listed import mislisted
from tests.simulation.world import RESTORED, World

PATIENCE_S = 100.0
LASTING_S = 2.5
"""A result has to last so long: the reconciler may yet spoil it."""


@dataclass(frozen=True)
class Found:
    """An agent that exists, and the payloads of its unread messages by topic."""

    document: dict
    is_owned: bool
    unread: dict[str, list]

    @property
    def reported(self):
        reports = [*reports_in(self.document), *self.unread.get("children", ())]
        return {each["agent_id"]: each for each in reports}


class LivesWorld(World):
    """Few agents and a short time, in which their ids have several lives."""

    def __init__(self, scenario):
        super().__init__(scenario)
        self.roots = ["a", "b"][: scenario.agents]
        self.model = Biographies(scenario.partitions)
        self.busy: set[str] = set()
        """The callers that may be within a call, or are about to be replaced."""
        self._is_recovered = False
        callers.LoopBoss.world = self
        headwater.node.ownership.reclaim.ORPHANED_AFTER_S = 5.0  # idle time costs as much as any

    def restart(self, name):
        """No strategy moves agents here, so a node keeps its name."""
        if name in self.jobs:
            self._launch(name, self.jobs[name])

    @contextmanager
    def call(self, what, agent_id, value=None, refusals=()):
        """Tell the model of a call. After an error other than ``refusals``, its outcome is open."""
        if self._is_recovered or self.prefix.startswith(
            RESTORED
        ):  # the model is that of the first cluster
            yield
            return
        who, call = self.sim.running().proc.name, self.model.begin(what, agent_id, value)
        self.say(who, f"{what} {agent_id} {value or ''} at offset {call.began}")
        try:
            yield
        except refusals:
            self.model.end(call, is_refused=True)
            raise
        self.model.end(call, is_done=True)
        self.say(who, f"{what} {agent_id} has returned at offset {call.ended}")

    def _populate(self):
        self._start_services(self.scenario.compactors, nodes=self.sim.rng.choice([1, 1, 2]))
        for _ in range(self.scenario.clients):
            self.start("client", lambda world, name: callers.Caller(world, name).run())
        if self.scenario.has("pauses"):
            self.sim.process("client-rival", lambda: callers.Rival(self, "client-rival").run())
        if self.scenario.has("backup") or self.scenario.has_disaster:
            self.start("backup", services.run_backup)
            moment_s = self.scenario.length_s * (0.2 + 0.8 * self.sim.rnd())
            self.sim.after(moment_s, self._copy_backup)
        self.sim.process("judge", self._judge)
        self.faults.start()

    def _copy_backup(self):
        """Now, or within its next pass, when it has saved only some partitions."""
        copy = partial(services.keep_backup, "disturbed")
        copy()
        if self.sim.rnd() < 0.7:
            self.faults.at_points["backup.after_save"] = copy

    def _start_services(self, compactors, nodes):
        for _ in range(compactors):
            self.start("compactor", services.run_compactor)
        for _ in range(nodes):
            self.start("node", partial(family.run_home, kinds=callers.KINDS))

    def _judge(self):
        self.sim.sleep(self.scenario.length_s)
        self.faults.stop()
        self.closing = True
        self.say("judge", "all faults have ended")
        if self.scenario.has_disaster:
            self._judge_disaster()
            return
        self._await(lambda: (f"{n} does not end" for n in sorted(self.busy)), 0)
        self.model.check()
        with headwater.connect(self.config("judge")) as hw:
            self._await(partial(self._unsettled, hw, is_exact=True))
            self._check_erased(hw)
            copy = self.scenario.has("backup") and self.sim.rng.choice(["disturbed"] * 3 + ["all"])
            if copy == "all":
                self._keep_whole_backup(copy)
            self.model.check()
            self._check_rights()
            if not copy:
                self._finish(hw)
        if copy:
            self._judge_restored(copy)
        self.sim.done = True

    def _judge_disaster(self):
        """It strikes within the callers' acts. Every agent finishes, or was named."""
        self.model.check()
        self._check_rights()
        self._is_recovered, disaster = True, Disaster(self)
        nodes = {name: job for name, job in self.jobs.items() if name.startswith("node-")}
        disaster.strike()
        with headwater.connect(self.config("judge")) as hw:
            disaster.check_messages(hw)
            self._start_services(1, nodes=0)
            for name, job in nodes.items():
                self._launch(name, job)
            self._await(partial(self._stalled, hw, disaster))
            disaster.check_proofs(hw)
        disaster.rebuild_again()
        self.sim.done = True

    def _stalled(self, hw, disaster):
        agents, unfinished = self._look(hw), []
        for name, found in agents.items():
            if (start := start_of(found.document)) and outcome_of(found.document) is None:
                with suppress(AgentNotFound, AgentExists, RetryableError):
                    self._resume(hw, name, start)
                unfinished.append(name)
        excused = disaster.rewound.intersection(unfinished)
        for name in sorted(unfinished, reverse=True):  # a parent waits for its children
            if not any(f"{each}/".startswith(f"{name}/") for each in excused):
                try:
                    route = hw.locate(name)
                except AgentNotFound:  # the compactor has completed its deletion meanwhile
                    route = None
                    assert not hw._recovery.recover_or_empty(name).head.exists, (
                        f"{name} has no route"
                    )
                yield f"{name} does not finish: {route}; {agents[name]}"
        if not disaster.is_partial:
            yield from (*_impossible(agents), *_incomplete(agents))
        for name in agents.keys() - disaster.rewound if not disaster.is_uncertain else ():
            found = agents[name]
            reports = [*reports_in(found.document), *found.unread.get("children", ())]
            if len(reports) > len(found.reported):
                yield f"{name} has a report twice: {reports}"

    def _keep_whole_backup(self, copy):
        """After a long wait for a deleted topic, a pass copies everything again."""
        for _ in range(5):
            self.sim.sleep(3 * services.BACKUP_INTERVAL.total_seconds())
            services.keep_backup(copy)
            with suppress(PointNotFound):
                if not plan_restore(Archive(open_tier(f"memory:{copy}"))).contents().warnings:
                    return

    def _judge_restored(self, copy):
        """The installation is lost, and restored into an empty cluster."""
        self.jobs.clear()
        for proc in self.sim.processes:
            if proc.alive and proc.name != "judge":
                self.sim.kill(proc)
        self.prefix = f"{RESTORED}{copy}."
        archive = Archive(open_tier(f"memory:{copy}"))
        try:
            plan = plan_restore(archive)
        except PointNotFound:  # no backup had begun yet
            if copy == "all":
                raise
            return
        if warnings := plan.contents().warnings:  # as before the end of its first pass
            self.say("judge", f"the backup says that it is not one moment: {warnings}")
            if copy == "all":
                raise BrokenPromise(f"the complete backup has warnings: {warnings}")
            return
        restore(archive, self.config("judge"), plan)
        self.say("judge", f"has restored the backup {copy!r}")
        with headwater.connect(self.config("judge")) as hw:
            agents = self._look(hw)
            # While a deletion is undone, belongings are there before their owner.
            orphans = () if self.scenario.has("restores") else _orphans(agents)
            for problem in (*_impossible(agents), *orphans):
                raise BrokenPromise(f"the restored cluster never was: {problem}")
            self._start_services(1, nodes=1)
            self._await(partial(self._unsettled, hw, is_exact=copy == "all"))
            self._finish(hw)

    def _await(self, problems, lasting_s=LASTING_S):
        """Until there are none."""
        deadline_s, pause_s = self.sim.now + PATIENCE_S, 0.5
        while True:
            if (problem := next(problems(), None)) is None and lasting_s:
                self.sim.sleep(lasting_s)
                problem = next(problems(), None)
            if problem is None:
                return
            if self.sim.now > deadline_s:
                self.model.check()
                errors = {c.reconciler.problem() for c in self.compactors.values() if c.reconciler}
                raise BrokenPromise(" ".join([f"after {PATIENCE_S:.0f} s, {problem}", *errors]))
            self.sim.sleep(pause_s := min(1.5 * pause_s, 10))

    def _look(self, hw):
        found = {}
        for name in hw.agents():
            with suppress(AgentNotFound):
                recovered, unread = hw.recover(name), {}
                for message in hw.inbox(name):
                    unread.setdefault(message.topic, []).append(message.payload)
                found[name] = Found(recovered.agent.document, recovered.head.owned, unread)
        return found

    def _unsettled(self, hw, *, is_exact):
        """Unless the cluster ``is_exact``, it may lack any of the acts in the model."""
        if not self.prefix.startswith(RESTORED):
            yield from self.model.leftovers(is_disturbed=self.faults.count or self.scenario.delays)
        agents = self._look(hw)
        self.model.read()
        yield from _impossible(agents)
        yield from _incomplete(agents)
        for routes, labels in self._routes():
            for name in sorted({*agents, *routes, *labels}):
                route = routes.get(name) or resting(hw._recovery, name)
                yield from self._misrouted(name, agents.get(name), route, is_exact)
                allowed = self.model.labels(name) if is_exact else self._labels_ever(name, agents)
                if (found := labels.get(name) or hw.labels(name)) not in allowed:
                    yield f"{name} has the labels {found}, and none of {allowed}"
        yield from mislisted(hw)
        for name, found in agents.items() if is_exact else ():
            if lost := self.model.unread(name) - set(found.unread.get("orders", ())):
                yield f"{name} has lost the messages {lost}"

    def _labels_ever(self, name, agents):
        start = start_of(agents[name].document) if name in agents else None
        first = start.labels if start else {}
        return [first, {}, *(each.value for each in self.model.calls_of(name, "label"))]

    def _routes(self):
        """Routes and labels by agent: as readers resolve them, and as compaction leaves them."""
        table, last = RouteTable(), {}
        for log in brokers.cluster.topics.get(f"{self.prefix}routes", ()):
            messages, _ = log.read(log.start, log.high, committed=True, max_bytes=1 << 40)
            for message in decrypted(messages):
                last[key := message.key().decode()] = decoded(Route, message)
                if not key.startswith(LABELS):
                    table.take(key, last[key])
        last = {key: route for key, route in last.items() if not key.startswith(HOLDS)}
        last = {key: route for key, route in last.items() if route or not key.startswith(SET_ASIDE)}
        labels = {k.removeprefix(LABELS): labels_in(r) for k, r in last.items() if k[0] == "!"}
        yield {route.agent_id: route for route in table.all()}, labels
        yield {key: route for key, route in last.items() if route and key[0] != "!"}, labels

    def _misrouted(self, name, found, route, is_exact):
        start = found and start_of(found.document)
        if not start or route is None:
            yield from [f"{name} has the start {start}, and the route {route}"] * bool(
                start or route
            )
            return
        if outcome_of(found.document) is not None:
            allowed = {"DONE"}
        elif is_exact:
            life = self.model.present(name)
            allowed = self.model.statuses(life) if life else set()  # it was deleted just now
        else:
            stops = self.model.calls_of(name, "stop", "delete", "erase", "restore")
            allowed = {"RUNNING", "STOPPED", "DONE"} if stops else {"RUNNING"}
        if route.kind != start.kind or route.status.value not in allowed:
            yield f"{name} is a {start.kind} and {' or '.join(sorted(allowed))}, but has {route}"
        elif route.needs_node and (
            found.unread or not (route.is_asleep or (found.is_owned and route.node_id))
        ):
            yield f"{name} does not run, with the unread messages {found.unread} and {route}"
        elif (
            route.needs_node
            and start.parent
            and found.reported.keys() == children_of(found.document).keys()
        ):
            yield f"{name} does not finish, with {route}"

    def _check_erased(self, hw):
        for life in filter(self.model.is_erased, self.model.all()):
            with suppress(AgentNotFound, PointNotFound):
                hw.at(life.agent_id, life.versions[-1].number)
                raise BrokenPromise(f"{life} was erased, and can be read")

    def _finish(self, hw):
        self.say("judge", "has all agents finish")
        for name, found in self._look(hw).items():
            if (start := start_of(found.document)) and outcome_of(found.document) is None:
                with suppress(AgentNotFound):  # it has erased itself meanwhile
                    self._resume(hw, name, start)
        self._await(partial(self._unfinished, hw), 0)
        self.model.check()

    def _resume(self, hw, name, start):
        if not hw.locate(name).needs_node:
            with self.call("start", name):
                hw.start(name, kind=start.kind)
        if start.parent is None:
            hw._inboxes.send(name, callers.FINISH, topic="wishes", unlimited=True)

    def _unfinished(self, hw):
        agents = self._look(hw)
        yield from _impossible(agents)
        yield from _incomplete(agents)
        for name, found in agents.items():
            if start_of(found.document) and outcome_of(found.document) is None:
                yield f"{name} does not finish: it has {found.reported}; {list(hw.routes())}"


def _impossible(agents) -> Iterator[str]:
    """What no moment has."""
    accounts = [agents[name].document["data"] for name in callers.ACCOUNTS if name in agents]
    if sum(each.get("balance", 0) for each in accounts):
        yield f"half of a transaction counts: {accounts}"
    for name, found in agents.items():
        unread = found.unread.get("children", ())
        yield from (f"{name}: {each}" for each in wrong_reports(found.document, unread))
        for child, report in found.reported.items():
            if report["value"] and child in agents and outcome_of(agents[child].document) is None:
                yield f"{name} has the report of {child}, which has not finished"


def _orphans(agents) -> Iterator[str]:
    for name, found in agents.items():
        if (owner := name.rpartition("/")[0]) and (token := token_of(found.document)):
            above = agents[owner].document if owner in agents else new_document()
            listed = children_of(above) | attached_to(owner, above)
            if name not in listed or token_of(above) != token:
                yield f"{name} of {token} exists without the agent that it belongs to"


def _incomplete(agents) -> Iterator[str]:
    yield from _orphans(agents)
    for name, found in agents.items():
        for child in children_of(found.document).keys() - found.reported.keys():
            if child not in agents:
                yield f"{name} has spawned {child}, which neither exists nor has reported"
            elif outcome_of(agents[child].document) is not None:
                yield f"{name} lacks the report of {child}, which has finished"
