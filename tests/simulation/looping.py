"""A run of loops: each streams a model's replies, places an order for each page, and waits for an
approval on the way. Operators stop, pause, move and cancel the loops, while nodes fail and drain.

The model's and the shop's own books are compared with the final states. A call of the model whose
reply is in no final state is *wasted*, and needs a fault of its own.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial

import headwater
from headwater.errors import AgentCancelled, EffectUnknown, RetryableError
from headwater.fleet.records import CommandKind
from tests.simulation import kernel
from tests.simulation.controlling import ask_node, persist
from tests.simulation.ledger import BrokenPromise
from tests.simulation.programs import TRANSIENT, ProgramWorld
from tests.simulation.world import CALM_S

LOOPS, PAGES, CHUNKS = 4, 8, 2
PAGE_S = 1.2
"""The longest time that a page's calls take: well within the grace time and the deadline."""
DEADLINE = "3s"
"""Shorter than a whole loop."""
PATIENCE_S = 150.0
APPROVAL = "approval"
WAITS = ("wait_for_message", "returned", "stored")
COMMANDS = {"stop": 4, "pause": 4, "migrate": 4, "drain": 1, "cancel": 1}
"""With their weights."""
SHOWN_AS = {"stop": "stopped", "pause": "paused"}

world: LoopWorld


def needs_approval(state, task):
    return state.step == task["gate"] and APPROVAL not in state.data


def take_approval(state, task):
    if state.inbox.take(APPROVAL):
        state.data[APPROVAL] = True
    elif task["wait"] == "stored":
        state.then(headwater.Wait(APPROVAL))


def order(agent, task):
    """With a key, or identified by the rising step."""
    return agent.effect("order", key=f"order-{agent.state.step}" if task["has_keys"] else None)


def store(state, reply):
    state.messages.append(reply)
    state.step += 1


def place_order(page):
    time.sleep(world.duration_s())
    world.book_order(page)
    time.sleep(world.duration_s())


async def place_order_async(page):
    await asyncio.sleep(world.duration_s())
    world.book_order(page)
    await asyncio.sleep(world.duration_s())


def decide(agent, effects):
    for each in effects:
        is_made = world.look_up_order(agent, each)
        (agent.effect.confirm if is_made else agent.effect.withdraw)(each.key)


async def decide_async(agent, effects):
    for each in effects:
        is_made = world.look_up_order(agent, each)
        await (agent.effect.confirm if is_made else agent.effect.withdraw)(each.key)


@headwater.loop(deadline=DEADLINE, decide_effects=decide)
def plain(agent, task):
    with world.observing(agent):
        while (page := agent.state.step) < PAGES:
            if needs_approval(agent.state, task):
                if task["wait"] == "wait_for_message":
                    agent.wait_for_message(APPROVAL)
                with agent.change() as state:
                    take_approval(state, task)
                if needs_approval(agent.state, task):
                    return None if task["wait"] == "stored" else headwater.Wait(APPROVAL)
            reply = world.call_model(agent)
            for chunk in range(CHUNKS):
                time.sleep(world.duration_s())
                with agent.change(level=headwater.WEAK) as state:
                    state.data["draft"] = f"{reply}, chunk {chunk}"
            with order(agent, task) as effect:
                effect.run(place_order, page)
            with agent.change() as state:
                store(state, reply)
            world.acknowledged.add(reply)
        return PAGES


@headwater.loop(deadline=DEADLINE, decide_effects=decide_async)
async def awaited(agent, task):
    with world.observing(agent):
        while (page := agent.state.step) < PAGES:
            if needs_approval(agent.state, task):
                if task["wait"] == "wait_for_message":
                    await agent.wait_for_message(APPROVAL)
                async with agent.change() as state:
                    take_approval(state, task)
                if needs_approval(agent.state, task):
                    return None if task["wait"] == "stored" else headwater.Wait(APPROVAL)
            reply = world.call_model(agent)
            for chunk in range(CHUNKS):
                await asyncio.sleep(world.duration_s())
                async with agent.change(level=headwater.WEAK) as state:
                    state.data["draft"] = f"{reply}, chunk {chunk}"
            async with order(agent, task) as effect:
                await effect.run(place_order_async, page)
            async with agent.change() as state:
                store(state, reply)
            world.acknowledged.add(reply)
        return PAGES


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCall:
    reply: str
    page: int
    epoch: int
    proc: kernel.Process
    began_s: float


class LoopWorld(ProgramWorld):
    def __init__(self, scenario):
        global world
        super().__init__(scenario)
        world = self
        self.acknowledged: set[str] = set()
        """The replies whose changes have returned."""
        self._tasks: dict[str, dict] = {}
        self._calls: defaultdict[str, list[ModelCall]] = defaultdict(list)
        self._orders: Counter[tuple[str, int]] = Counter()
        """By agent and page."""
        self._voided: set[tuple[str, int]] = set()
        """The agents and epochs whose orders the shop drops."""
        self._started: set[str] = set()
        self._approved: set[str] = set()
        self._cancelled: set[str] = set()
        self._halted: dict[str, tuple[str, set[int]]] = {}
        """The command that is in force for an agent, and the epochs that have called since."""
        self._in_doubt: dict[str, set[str]] = {}
        """For each agent whose operator has left, the commands that have failed, and may still
        take effect.
        """
        self._disturbances: list[tuple[kernel.Process, float, float]] = []

    def disturb(self, proc, seconds):
        super().disturb(proc, seconds)
        if seconds:
            self._disturbances.append((proc, self.sim.now, self.sim.now + seconds))

    def _producer_failed(self, producer):
        self.disturb(producer.proc, 0.5)

    def _fail(self, problem):
        """The node would take an exception for a failed step."""
        self.sim.fail(self.sim.running(), problem)

    def _say(self, text):
        self.say(self.sim.running().proc.name, text)

    # The model and the shop.

    def duration_s(self):
        return self.sim.rng.uniform(0.01, PAGE_S / (CHUNKS + 2))

    @contextmanager
    def observing(self, agent):
        name = agent.agent_id
        self._say(f"calls {name} in epoch {agent.epoch}, at page {agent.state.step}")
        try:
            yield
        except BaseException as error:
            self._say(f"{name} raises {error!r:.160}")
            if isinstance(error, Exception) and not isinstance(error, (EffectUnknown, *TRANSIENT)):
                self._fail(error)
            raise

    def call_model(self, agent):
        name, page, epoch = agent.agent_id, agent.state.step, agent.epoch
        reply, proc = f"{name}/{page}/{self.count()}", self.sim.running().proc
        self._say(f"calls the model for {reply}")
        self._calls[name].append(
            ModelCall(reply=reply, page=page, epoch=epoch, proc=proc, began_s=self.sim.now)
        )
        if page >= self._tasks[name]["gate"] and name not in self._approved:
            self._fail(BrokenPromise(f"{name} has continued without its approval"))
        # A loop may be past its stop point when the command comes.
        command, epochs = self._halted.get(name, ("", set()))
        if epoch in epochs:
            self._fail(BrokenPromise(f"{name} has begun a second call after its {command}"))
        epochs.add(epoch)
        return reply

    def book_order(self, page):
        agent = headwater.current_agent()
        if (agent.agent_id, agent.epoch) not in self._voided:
            self._orders[agent.agent_id, page] += 1

    def look_up_order(self, agent, effect):
        """The answer "not made" is true only if the shop then drops a late call."""
        self._voided.add((agent.agent_id, effect.epoch))
        is_made = (agent.agent_id, agent.state.step) in self._orders
        self._say(f"looks up {effect.key} of {agent.agent_id}: {'made' if is_made else 'not made'}")
        return is_made

    # The operators.

    def _connect(self):
        config = self.config(self.sim.running().proc.name)
        return closing(persist(self, partial(headwater.Client, config)))

    def _approve(self, hw, name):
        self._approved.add(name)
        self._say(f"approves {name}")
        try:
            persist(self, partial(hw.send, name, True, topic=APPROVAL, key=APPROVAL))
        except AgentCancelled:
            if name not in self._cancelled:
                raise

    def _operate(self, name, kind):
        rng, failed = self.sim.rng, set()
        approval_s = self.sim.now + rng.uniform(0.2, 1.2) * self.scenario.length_s
        with self._connect() as hw:
            persist(self, partial(hw.start, name, kind=kind, task=self._tasks[name]))
            self._started.add(name)
            self._say(f"has started {name}")
            while not self.is_calm and name not in self._cancelled:
                self.sim.sleep(rng.uniform(0.3, 3))
                if self.sim.now > approval_s and name not in self._approved:
                    self._approve(hw, name)
                    continue
                (command,) = rng.choices(list(COMMANDS), list(COMMANDS.values()))
                if not self._command(hw, name, kind, command):
                    failed.add(command)
            if name not in self._approved:
                self.sim.sleep(max(0.0, approval_s - self.sim.now))
                self._approve(hw, name)
        self._in_doubt[name] = failed

    def _command(self, hw, name, kind, command):
        """Tries it once, and ends a stop or a pause after a while. False if it has failed."""
        self._say(f"asks for the {command} of {name}")
        try:
            self._give(hw, name, command)
        except RetryableError as error:
            self._say(f"the {command} of {name} has failed: {str(error)[:120]}")
            return False
        self._say(f"the {command} of {name} is acknowledged")
        if command in SHOWN_AS or command == "cancel":
            self._halted[name] = command, set()
        if command in SHOWN_AS:
            self.sim.sleep(self.sim.rng.uniform(0.01, 2.5))
            del self._halted[name]
            persist(self, partial(self._continue, hw, name, kind, command))
            self._say(f"has ended the {command} of {name}")
        return True

    def _give(self, hw, name, command):
        if command == "stop":
            hw.stop(name, timeout=10)
        elif command == "cancel":
            self._cancelled.add(name)
            persist(self, partial(hw.cancel, name, timeout=10))
        elif command == "drain":
            self.drain(self.node(hw.locate(name).node_id))
        elif command == "migrate":
            target = self.node()
            ask_node(hw, CommandKind.MIGRATE, name, {"target": target.name if target else ""})
        else:
            ask_node(hw, CommandKind.PAUSE, name)

    def _continue(self, hw, name, kind, command):
        if command == "stop":
            hw.start(name, kind=kind)
        elif hw.status(name) not in ("done", "cancelled") and not hw.locate(name).is_asleep:
            ask_node(hw, CommandKind.RESUME, name)  # a sleeper was resumed by an attempt in doubt

    # What must hold.

    def _judge(self):
        rng, kinds = self.sim.rng, {}
        self.start_nodes([plain, awaited])
        self.faults.start()
        if self.scenario.has("deploys"):
            self.sim.process("deployer", self._deploy)
        for number in range(LOOPS):
            kind, wait = (plain, awaited)[number % 2], rng.choice(WAITS)
            kinds[name := f"{kind.__name__}-{number}"] = kind
            task = {"wait": wait, "gate": rng.randrange(PAGES), "has_keys": rng.random() < 0.5}
            self._tasks[name] = task
            self._say(f"{name} has the task {task}")
            self.sim.process(f"operator-{number}", partial(self._operate, name, kind))
        self.sim.sleep(self.scenario.length_s)
        self.end_faults()
        with self._connect() as hw:
            self._await_ends(hw, kinds)
            for name in kinds:
                state = persist(self, partial(hw.get, name, level=headwater.STRONG)).state
                self._check_books(name, list(state.messages))
                self._check_wasted(name, state.messages)
                self._check_outcome(hw, name, state)
        self._check_rights()
        self.sim.done = True

    def _await_ends(self, hw, kinds):
        deadline_s = self.sim.now + PATIENCE_S
        left = dict.fromkeys(kinds, "not started")
        while left:
            if self.sim.now > deadline_s:
                raise BrokenPromise(f"these loops do not finish: {left}")
            self.sim.sleep(1)
            for name in sorted(self._started.intersection(left)):
                left[name] = status = str(persist(self, partial(hw.status, name)))
                if status in ("done", "cancelled", "failed"):
                    del left[name]
                for command in sorted(self._in_doubt.get(name, ())):
                    if status == SHOWN_AS.get(command):
                        persist(self, partial(self._continue, hw, name, kinds[name], command))

    def _check_outcome(self, hw, name, state):
        try:
            result = persist(self, partial(hw.result, name, timeout=10))
        except AgentCancelled:
            if name not in self._cancelled:
                raise
            return
        if APPROVAL not in state.data:
            raise BrokenPromise(f"{name} has finished without its approval")
        if not result == len(state.messages) == PAGES:
            raise BrokenPromise(f"{name} has finished with {result!r} at page {state.step}")

    def _check_books(self, name, stored):
        calls = self._calls[name]
        for call in calls:
            if call.reply in self.acknowledged and call.reply not in stored:
                raise BrokenPromise(f"the acknowledged change {call.reply} is lost: {stored}")
        if [call.page for call in calls if call.reply in stored] != list(range(len(stored))):
            raise BrokenPromise(f"{name} does not have one reply for each page: {stored}")
        for page in range(PAGES):
            if not (page < len(stored)) <= (made := self._orders[name, page]) <= 1:
                raise BrokenPromise(f"{name} has made the order of page {page} {made} times")

    def _check_wasted(self, name, stored):
        """An epoch wastes at most one call. So does a fault, where faults can be counted."""
        wasted = [call for call in self._calls[name] if call.reply not in stored]
        self._say(f"{name} has stored {len(stored)} replies, and wasted {len(wasted)} calls")
        if len({call.epoch for call in wasted}) < len(wasted):
            raise BrokenPromise(f"one epoch has wasted several of {[c.reply for c in wasted]}")
        if self.scenario.delays:
            return
        blamed = set()
        for call in wasted:
            is_last = call is self._calls[name][-1] and name in self._cancelled
            if is_last and not self._orders[name, call.page]:
                continue  # a cancelled loop ends before its order, and so stores no reply
            if not (causes := self._faults_around(call) - blamed):
                raise BrokenPromise(f"the call {call.reply} was wasted without a fault of its own")
            blamed.add(min(causes))

    def _faults_around(self, call):
        """The end and the start of each fault that may have abandoned a call. The judge is only
        disturbed by faults of the brokers, which also affect nodes that start meanwhile.
        """
        affected = call.proc, self.sim.running().proc
        faults = [(end, start) for proc, start, end in self._disturbances if proc in affected]
        faults += [(end, start) for start, end in self.faults.splits]
        faults += [(at_s, at_s) for proc, at_s in self.faults.deaths if proc is call.proc]
        first_s, last_s = call.began_s - CALM_S, call.began_s + 2 * PAGE_S
        return {(end, start) for end, start in faults if end > first_s and start < last_s}
