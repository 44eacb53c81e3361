"""A generated program of `tests/programs` on nodes, with a compactor, a detector and strategies.

The judge of that package plays the callers and the operator, and checks the accounts. Its process
is never killed, suspended or cut off, but it meets all faults of the brokers.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections import Counter, defaultdict
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import count

import headwater
import headwater.node.node
import headwater.node.ownership.reclaim
import headwater.node.steps.agent_slot
from consumers.strategies.runs.admission import RecoveryLimits
from headwater.errors import (
    AgentExists,
    AgentNotFound,
    EffectUnknown,
    Fenced,
    HeadwaterError,
    ResultTimeout,
    RetryableError,
    SessionClosed,
)
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.commands import CommandClient
from headwater.fleet.components import effects_component
from headwater.fleet.failures.alerts import firing
from headwater.fleet.records import (
    CommandKind,
    Escalation,
    FailureEvent,
    RecoveryResult,
    RouteStatus,
)
from headwater.log.lifecycle.causes import PERSON
from headwater.node.hosted import kind_of
from headwater.node.steps.agent_slot import back_off_s
from tests.programs.drawing import draw
from tests.programs.functions.drawing import OUTAGE
from tests.programs.judging import CLEAN_UP, KEEP_DAYS, Judge
from tests.programs.language import IDEMPOTENT, QUERY
from tests.simulation import family, fleet, kernel, services
from tests.simulation.disasters import OLD, Disaster
from tests.simulation.ledger import BrokenPromise
from tests.simulation.world import World

DAY_S = 0.05
PATIENCE_S = 50.0
"""For an alert, or for a call of the judge. Much longer than the faults last."""
TRANSIENT = (RetryableError, Fenced, SessionClosed)
HOOKS = ("step", "decide_effects", "on_failure")
DESK = "desk"


class ProgramWorld(World):
    def __init__(self, scenario):
        super().__init__(scenario)
        self.kinds, self.is_calm = {}, False
        self.disaster, self._disaster_s = None, kernel.FOREVER_S
        self._stops: dict[kernel.Process, threading.Event] = {}
        headwater.node.ownership.reclaim.ORPHANED_AFTER_S = 5.0
        headwater.node.steps.agent_slot._FIRST_BACK_OFF_S = 0.15
        headwater.node.node.exit_after = lambda _: None

    def config(self, name):
        keep = timedelta(seconds=KEEP_DAYS * DAY_S)
        return super().config(name).with_(effects_keep=keep, max_inbox_messages=1000)

    def _populate(self):
        self._start_services()
        if self.scenario.has_disaster:
            self.start("backup", services.run_backup)
            self._disaster_s = self.sim.now + (after_s := self.sim.rng.uniform(3, 9))
            self.sim.after(after_s * self.sim.rng.uniform(0.4, 1), services.keep_backup, OLD)
        self.sim.process("judge", self._judge)

    def _start_services(self):
        self.start("compactor", services.run_compactor)
        self.start("detector", fleet.run_detector)
        self.start("strategies", fleet.run_strategies)

    def start_nodes(self, kinds):
        self.kinds = {each.__name__: each for each in kinds}
        for _ in range(self.sim.rng.choice([2, 2, 3])):
            self.start("node", ProgramWorld._run_node)

    def _run_node(self, name):
        proc, kinds = self.sim.running().proc, {n: kind_of(k) for n, k in self.kinds.items()}
        stop = self._stops[proc] = threading.Event()
        with suppress(HeadwaterError):
            node = headwater.node.node.Node(self.config(name), kinds, family.node_settings(self, 2))
            headwater.node.node.run(node, stop)
            if node.fault is not None:
                raise BrokenPromise(f"a thread of {name} died") from node.fault
        self.say(name, "has ended")
        self.sim.after(0.3, self.restart, name)
        self.sim.die()

    # Faults.

    def node(self, name=None):
        """The live node of that name, or else any; None while all are down."""
        live = [proc for proc in self._stops if proc.alive]
        chosen = [proc for proc in live if proc.name == name] or live
        return self.sim.rng.choice(chosen) if chosen else None

    def kill(self, proc):
        if proc is not None and proc.alive:
            self.faults.count += 1
            self.faults.kill(proc)

    def drain(self, proc):
        if proc is not None and proc.alive:
            self.faults.count += 1
            self.say(proc.name, "FAULT: drains")
            self._stops[proc].set()

    def _deploy(self):
        while True:
            self.sim.sleep(self.sim.rng.expovariate(1 / 4))
            if self.is_calm:
                return
            self.drain(self.node())

    def end_faults(self):
        if not self.is_calm:
            self.is_calm = True
            self.faults.stop()
            self.say("judge", "all faults have ended")

    def _new_judge(self):
        case = draw(self.scenario.seed)
        judge = NodeJudge(case, stage := NodeStage(self, case))
        judge.bank.post = partial(stage.post, judge.bank.post)
        return judge

    def _judge(self):
        self.judge = judge = self._new_judge()
        self.say("judge", repr(judge.case))
        self.faults.start()
        self.sim.after(self.scenario.length_s, self.end_faults)
        if self.scenario.has("deploys"):
            self.sim.process("deployer", self._deploy)
        try:
            judge.run()
            judge.stage.check_desk()
            self.strike_if_due(kernel.FOREVER_S - 1)
        except AccountsLost:
            self._finish_unnamed()
        if self.disaster is None:
            self._check_rights()
        else:
            self.disaster.check_proofs(judge.hw.client)
            judge.hw.client.close()
            self.disaster.rebuild_again()
        self.sim.done = True

    def strike_if_due(self, now_s):
        """After a whole rebuild or restore, the accounts must stay exact."""
        if self.disaster is not None or now_s < self._disaster_s:
            return
        self.end_faults()
        self._check_rights()
        stage, self.disaster = self.judge.stage, Disaster(self)
        stage.hw.client.close()
        self.disaster.strike()
        stage.reconnect()
        self.disaster.check_messages(stage.hw.client)
        self._start_services()
        self.start_nodes(self.kinds.values())
        if self.disaster.is_partial:
            raise AccountsLost

    def _finish_unnamed(self):
        """The operator cancels the agents that lack changes. All others have to finish."""
        judge, hw, disaster = self.judge, self.judge.hw, self.disaster
        judge._check = judge.calls.clear
        accounts, existing = judge.bank.accounts, set(hw.agents())
        ignored = disaster.rewound - existing
        for name in sorted(accounts.keys() & existing):
            if name in disaster.rewound or disaster.is_uncertain or not hw.locate(name):
                with suppress(HeadwaterError):  # nodes never ran what is left of it
                    hw.cancel(name, clean_up=False)
                ignored.add(name)
        for name in ignored & accounts.keys():
            accounts[name].is_given_up = True
        if judge.stage.has_desk:
            hw.start(DESK, kind=Desk)
        statuses = judge._statuses
        judge._statuses = lambda: {n: s for n, s in statuses().items() if n not in ignored}
        judge._finish()


class AccountsLost(Exception):
    """Ends a case's script after a partial rebuild or restore."""


class PersistentClient:
    """Repeats each call of a client after a transient error.

    The judge's messages have keys. A repeated `restore` or `undo_restore` ends at the restored
    version or at the one before the restore, and the judge accepts both.
    """

    def __init__(self, world):
        self._world = world
        self.connect()
        self.first_versions: dict[str, int] = {}
        """Of copies. Earlier versions belong to failed attempts."""

    def connect(self):
        self.client = self.persist(headwater.Client, self._world.config("judge"))
        self.agent = self.client.agent  # only its user can repeat a block

    def __getattr__(self, name):
        # A disaster may replace the client while the arguments are evaluated.
        return lambda *args, **options: self.persist(getattr(self.client, name), *args, **options)

    def persist(self, call, *args, **options):
        sim = self._world.sim
        deadline_s = sim.now + PATIENCE_S
        while True:
            try:
                return call(*args, **options)
            except TRANSIENT as error:
                if isinstance(error, ResultTimeout) or sim.now > deadline_s:
                    raise
                self._world.say("judge", f"tries again after {error!r:.160}")
            sim.sleep(0.3)

    def fork(self, agent_id, at, new_id, **options):
        self._create(new_id, partial(self.client.fork, agent_id, at, new_id, **options))

    def import_checkpoint(self, data, new_id):
        self._create(new_id, partial(self.client.import_checkpoint, data, new_id))

    def _create(self, new_id, create):
        """A failed attempt may leave the agent behind, with or without its state."""
        attempts = count()

        def attempt():
            is_repeated = next(attempts)
            try:
                return create()
            except AgentExists:
                if not is_repeated:
                    raise
                with suppress(AgentNotFound):
                    self.client.delete(new_id)
                return create()

        self.first_versions[new_id] = self.persist(attempt).version


class Desk(headwater.HostedAgent):
    """Serves the calls of other agents' steps. No two of its replies are equal."""

    def step(self, agent):
        with agent.change() as state:
            served = state.data.setdefault("served", [])
            for call, reply in state.data.get("open", ()):
                state.inbox.reply(call, reply)
            state.data["open"] = []
            for message in state.inbox.take():
                key, is_deferred = message.payload
                served.append(key)
                reply = f"{key} has number {len(served)}"
                if is_deferred:
                    state.data["open"].append([state.inbox.defer(message), reply])
                else:
                    state.inbox.reply(message, reply)
        return timedelta(seconds=0.5) if agent.state.data["open"] else headwater.Wait()


class NodeStage:
    """See `tests.programs.judging`."""

    day_s, call_s = DAY_S, 0.02

    def __init__(self, world, case):
        self.world, self.sim = world, world.sim
        self.has_desk = "Consult(" in repr(case)
        has_outage = any(each.times >= OUTAGE for each in case.errors)
        self._patience_s = PATIENCE_S + back_off_s(OUTAGE) * has_outage
        self._kills, self._calls = case.kills, count()
        self._replies: dict[str, str] = {}
        self._escalations: list[Escalation] = []
        self.alerted: list[str] = []
        """The keys of the effects whose alerts the operator has seen."""
        self._epochs: Counter[str] = Counter()
        """The latest epoch in which each agent has run."""
        self._decided: defaultdict[str, set[tuple[str, int]]] = defaultdict(set)
        """For each agent, the names and epochs of the unknown effects that were looked up."""
        self.active_s = self.sim.now
        """When the story last got a line."""

    def open(self, kinds):
        self.world.start_nodes([*map(self._observed, kinds), Desk])
        self.hw = PersistentClient(self.world)
        self._feed = None
        self._alerts_checked = Counter()
        if self.has_desk:
            self.hw.start(DESK, kind=Desk)
        self.sim.sleep(1.5)  # faults begin after a second or more

    def reconnect(self):
        self.hw.connect()
        self._feed, self.active_s = None, self.sim.now

    def now_s(self):
        return kernel.wall()

    def pass_time(self, seconds):
        self.sim.sleep(seconds)

    def let_run(self):
        """Longer while nothing happens, so that the judge's rounds outlast a recovery."""
        self.world.strike_if_due(self.sim.now)
        if (idle_s := self.sim.now - self.active_s) > self._patience_s:
            statuses = self.world.judge._statuses()
            for name in (n for n, status in statuses.items() if status != "done"):
                self._describe_reports(name)
            raise BrokenPromise(f"nothing has happened for {idle_s:.0f} s: {statuses}")
        longest_s = 1.0 if self._patience_s == PATIENCE_S else 10.0
        self.pass_time(min(longest_s, self.sim.rng.uniform(0.05, 0.4) + idle_s * longest_s / 10))

    # The operator.

    def _node_of(self, agent_id):
        return self.world.node(self.hw.recover(agent_id).head.node_id)

    def kill(self, agent_id):
        self.world.kill(self._node_of(agent_id))

    def drain(self, agent_id):
        self.world.drain(self._node_of(agent_id))

    def resume(self, agent_id):
        """If this fails, the judge finds the agent paused again."""
        with (
            suppress(*TRANSIENT),
            closing(CommandClient(self.hw.client.config, "judge")) as control,
        ):
            if node_id := self.hw.locate(agent_id).node_id:
                control.ask([control.command(node_id, CommandKind.RESUME, [(agent_id, "")])], 3)

    def check_alert(self, agent_id, keys):
        """An open alert names the agent and these effects. The operator then looks them up."""
        limit = RecoveryLimits().component
        self._alerts_checked[agent_id] += 1
        queued_s = max(0, self._alerts_checked[agent_id] - limit.burst) * limit.every_s
        deadline_s = self.sim.now + PATIENCE_S + queued_s
        while not any(all(repr(key) in each for key in keys) for each in self._alerts(agent_id)):
            if self.sim.now > deadline_s:
                self._describe_reports(agent_id)
                raise BrokenPromise(f"{agent_id} has stopped for {keys}, and no alert names them")
        self.active_s = self.sim.now
        self.alerted += keys
        self._note_decision(agent_id, headwater.current_agent().effect.pending())

    def _describe_reports(self, agent_id):
        self.say(f"{agent_id} has the route {self.hw.locate(agent_id)}")
        for topic, record in (("recovery", FailureEvent), ("outcomes", RecoveryResult)):
            for message in FleetConsumer(self.world.config("judge"), topic).read_all():
                if (each := decoded(record, message)) and each.component.endswith(agent_id):
                    self.world.say(topic, str(each))

    def _alerts(self, agent_id):
        self._feed = self._feed or FleetConsumer(self.world.config("judge"), "escalations")
        for each in filter(None, (decoded(Escalation, m) for m in self._feed.read(0.2))):
            self._escalations.append(each)
            self.world.say("alerts", f"{each.status} {each.component}: {each.message}")
        wanted = "EffectUnknown", effects_component(agent_id)
        return [a.message for a in firing(self._escalations) if (a.name, a.component) == wanted]

    # Steps.

    def _observed(self, kind):
        for name in (each for each in HOOKS if each in vars(kind)):
            setattr(kind, name, self._observed_hook(getattr(kind, name)))
        return kind

    def _observed_hook(self, hook):
        def plain(hosted, agent, *effects):
            with self._attempt(agent, *effects):
                return hook(hosted, agent, *effects)

        async def awaited(hosted, agent, *effects):
            with self._attempt(agent, *effects):
                return await hook(hosted, agent, *effects)

        return awaited if inspect.iscoroutinefunction(hook) else plain

    @contextmanager
    def _attempt(self, agent, effects=()):
        name = agent.agent_id
        if agent.epoch > self._epochs[name]:
            self._epochs[name] = agent.epoch
            self.say(f"runs {name} in epoch {agent.epoch}, from version {agent.version}")
        self._note_decision(name, effects)
        try:
            yield
        except Exception as error:
            self.say(f"a step of {name} raises {error!r:.160}")
            is_rewound = self.world.disaster and self.world.disaster.is_partial
            if not (is_rewound or self._expects(name, error)):
                self.sim.fail(self.sim.running(), error)
            raise

    def _expects(self, agent_id, error):
        return isinstance(error, (OSError, EffectUnknown, *TRANSIENT))

    def say(self, text):
        self.active_s = self.sim.now
        self.world.say(self.sim.running().proc.name, text)

    # Calls of the bank.

    def travel(self):
        self.sim.sleep(self._depart())

    async def travel_async(self):
        await asyncio.sleep(self._depart())

    def _depart(self):
        """The call's duration. The case's crash points become four moments of each call."""
        number, proc = next(self._calls), self.sim.running().proc
        seconds = 10 ** self.sim.rng.uniform(-2.5, -0.2)
        moments = (
            (seconds / 2, self.world.kill),
            (seconds + self.world.scenario.latency_s / 2, self.world.kill),
            (seconds + 4 * self.world.scenario.latency_s, self.world.kill),
            (0.0, self.world.drain),
        )
        for each in self._kills:
            if each // len(moments) == number:
                self.sim.after(*moments[each % len(moments)], proc)
        return seconds

    def _note_decision(self, agent_id, effects):
        self._decided[agent_id] |= {(each.name, each.epoch) for each in effects}

    def post(self, post, agent_id, version, request):
        """The bank drops a late call of a former owner, which no log could prevent.

        A call that is not idempotent is late only after its own effect was looked up: the answer
        "not paid" is true only if the bank then voids the call.
        """
        epoch, site = headwater.current_agent().epoch, request.site
        if request.how in (IDEMPOTENT, QUERY):
            is_late = epoch < self._epochs[agent_id]
        else:
            name = site if site.startswith("undo") else site.partition("/")[2]
            is_late = (name, epoch) in self._decided[agent_id]
        if is_late:
            raise ConnectionError(f"{site} is void, since it is a late call of epoch {epoch}")
        return post(agent_id, version, request)

    # Calls between steps.

    async def consult(self, attempt, hw, statement):
        key = f"{attempt.name}/{attempt.run}/{statement.name}"
        call = hw.call(DESK, [key, statement.is_deferred], key=key, timeout=20)
        reply = await attempt.result_of(call)
        self.say(f"the desk replies: {reply}")
        if self.world.disaster and self.world.disaster.is_partial:  # it may have lost the key
            self._replies.pop(key, None)
        if not reply.startswith(f"{key} has") or reply != self._replies.setdefault(key, reply):
            raise BrokenPromise(f"the call {key} got {reply!r}; all replies: {self._replies}")

    def check_desk(self):
        if self._replies:
            served = list(self.hw.get(DESK, level=headwater.STRONG).state.data["served"])
            numbered = {f"{key} has number {number}" for number, key in enumerate(served, 1)}
            if len(set(served)) < len(served) or not numbered >= set(self._replies.values()):
                raise BrokenPromise(f"the desk has served {served}, and replied {self._replies}")


class _Story(list):
    def __init__(self, say):
        self._say = say

    def append(self, line):
        super().append(line)
        self._say(line)


class NodeJudge(Judge):
    """Repeats the operator's sessions after transient errors."""

    def __init__(self, case, stage):
        super().__init__(case, stage)
        self.story = self.bank.story = _Story(stage.say)

    def _kill(self, name, _):
        self.stage.kill(name)

    def _replace(self, name, share):
        self.hw.persist(super()._replace, name, share)

    def _start_copy(self, name, copy, version):
        super()._start_copy(name, copy, version)
        self.bank.accounts[copy].reset_at = self.hw.first_versions[copy]

    def _attend(self, name, status):
        """Between the record that runs a finished agent again and its new route, the status is
        "stopped", as after a restore. That is no stop, and must end without the operator. So must
        the operator's own stop, if `settle_life` has derived its route during the next start.
        """
        route = self.hw.locate(name) if status == "stopped" else None
        if route and (route.status is not RouteStatus.STOPPED or route.cause == PERSON):
            return True
        return super()._attend(name, status)

    def _decide(self, name, account):
        """An attempt that raised may have decided the effects."""
        alerted, decide = self.stage.alerted, super()._decide
        alerted.clear()

        def is_decided():
            with self.hw.agent(name) as agent:
                if CLEAN_UP in alerted:
                    account.reset_at = agent.version
                return not agent.effect.pending()

        def attempt():
            if alerted and is_decided():
                self.hw.start(name, kind=self.agents.kind(account.program))
            else:
                decide(name, account)

        self.hw.persist(attempt)

    def _settle(self):
        """Once all agents have ended, the callers get the time to learn that."""
        statuses = super()._settle()
        if set(statuses.values()) == {"done"} and self.calls:
            deadline_s = self.stage.sim.now + PATIENCE_S
            while self.calls and self.stage.sim.now < deadline_s:
                self.stage.let_run()
                self._check()
        return statuses
