"""The agents of a run of lives, and the programs that start, change and delete them.

All callers use the same few ids, so each act meets stalled acts on earlier lives of its id.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial

import headwater
from headwater.errors import (
    AgentExists,
    AgentNotFound,
    Fenced,
    InboxFull,
    PointNotFound,
    RetryableError,
    SessionClosed,
    TopicMismatch,
)
from headwater.node.hosted import kind_of
from tests.simulation import kernel
from tests.simulation.biographies import token_of
from tests.support.at_once import at_once

ACCOUNTS = ("account-1", "account-2", "account-5")
"""In different partitions, if there are several. The sum of their balances is 0."""
CHILDREN = 3
FINISH, ERASE = "finish", "erase"
WAIT_S = 1.5
"""For an owner."""
EXPECTED = (RetryableError, Fenced, SessionClosed, AgentNotFound, AgentExists)


def _name_life(state, token):
    if "life" not in state.data:
        state.data["life"] = state.task or token


def _spawn(state, parent, number):
    state.spawn(f"{parent}/{number % CHILDREN}", kind=Worker, task=state.data["life"])


def _take_reports(state):
    """Whether all children have reported."""
    state.messages.extend(each.payload for each in state.inbox.take("children"))
    return {each["agent_id"] for each in state.messages if not isinstance(each, int)} >= set(
        state.children
    )


def _step(state, kind):
    state.step += 1
    state.data["by"] = kind
    _name_life(state, None)


def _obey(state, agent_id, kind):
    """A step of a boss; whether it was told to erase itself."""
    _step(state, kind)
    for order in state.inbox.take("orders"):
        state.messages.append(order.payload)
        _spawn(state, agent_id, order.payload)
    wishes = [each.payload for each in state.inbox.take("wishes")]
    if FINISH in wishes:
        state.data[FINISH] = True
    is_done = _take_reports(state) and FINISH in state.data
    state.then(headwater.Done(state.data["life"]) if is_done else headwater.Wait())
    return ERASE in wishes


class LoopBoss(headwater.HostedAgent):
    """Spawns a child for each order, and finishes when it is told to and all have reported."""

    kind = "loop-boss"
    world = None

    async def step(self, agent):
        async with agent.change() as state:
            erases = _obey(state, agent.agent_id, self.kind)
        if erases:
            with self.world.call(ERASE, agent.agent_id):
                await agent.delete(erase=True)


class ThreadBoss(LoopBoss):
    kind = "thread-boss"

    def step(self, agent):
        with agent.change() as state:
            erases = _obey(state, agent.agent_id, self.kind)
        if erases:
            with self.world.call(ERASE, agent.agent_id):
                agent.delete(erase=True)


class Worker(headwater.HostedAgent):
    """Returns its task. An agent's first child has a child of its own."""

    kind = "worker"
    pause = timedelta(seconds=0.3)

    def step(self, agent):
        with agent.change() as state:
            _step(state, self.kind)
            if agent.agent_id.partition("/")[2] == "0":
                _spawn(state, agent.agent_id, 1)
            if not _take_reports(state):
                state.then(headwater.Wait())
            elif state.step > 1:
                state.then(headwater.Done(state.task))


KINDS = {each.kind: kind_of(each) for each in (LoopBoss, ThreadBoss, Worker)}


class Caller:
    """A program that makes random calls until the faults end."""

    def __init__(self, world, name):
        self.world, self.name, self.rng = world, name, kernel.sim.rng
        acts = {
            "lives": [self.start] * 3
            + [self.order] * 4
            + [self.finish] * (self.rng.random() < 0.3),
            "crowds": [self.spawn_from_threads, self.spawn_unclaimed],
            "transactions": [self.transact] * 2,
            "deletions": [self.delete] * 2,
            "erasures": [self.erase, self.erase, self.have_erased],
            "attachments": [self.attach] * 2,
            "stops": [self.stop] * 2,
            "labels": [self.label] * 2,
            "restores": [self.restore] * 2,
        }
        self._acts = [
            act for name, some in acts.items() if world.scenario.has(name) for act in some
        ]

        self._deletions = [act for act in self._acts if act in (self.delete, self.erase)]

    def run(self):
        self.world.busy.add(self.name)
        while not self.world.closing:
            with self._trying(), headwater.connect(self.world.config(self.name)) as self.hw:
                while not self.world.closing:
                    with self._trying():
                        self.turn(self.rng.choice(self.world.roots))
        self.world.busy.discard(self.name)

    def turn(self, root):
        """Half of the runs end with a deletion, so that no later call hides its remains."""
        scenario, acts = self.world.scenario, self._acts
        is_last = kernel.sim.now > kernel.START_S + scenario.length_s - 1.5
        if is_last and self._deletions and scenario.seed % 2:
            self.world.closing, acts = True, self._deletions
        try:
            self.rng.choice(acts)(root)
        finally:
            kernel.sim.sleep(self.rng.choice([0.01, 0.1, 0.5, 1.0]) * kernel.sim.rnd())

    @contextmanager
    def _trying(self):
        expected = (*EXPECTED, TopicMismatch) if self.world.scenario.has("routes") else EXPECTED
        try:
            yield
        except expected as error:
            self.world.say(self.name, f"{type(error).__name__}: {str(error)[:120]}")

    def _token(self):
        return f"life-{self.world.count()}"

    def _relative(self, root):
        """Mostly the agent itself."""
        return root if self.rng.random() < 0.75 else f"{root}/{self.rng.randrange(CHILDREN)}"

    def start(self, root):
        token, kind = self._token(), self.rng.choice([LoopBoss, ThreadBoss])
        labels = {"of": token} if self.world.scenario.has("labels") else None
        with self.world.call("start", root, f"{kind.kind} {token}", refusals=AgentExists):
            self.hw.start(root, kind=kind, task=token, labels=labels)

    def order(self, root):
        number = self.world.count()
        with self.world.call("send", root, number, refusals=(AgentNotFound, InboxFull)):
            self.hw.send(root, number, topic="orders")

    def finish(self, root):
        self.hw.send(root, FINISH, topic="wishes")

    def have_erased(self, root):
        self.hw.send(root, ERASE, topic="wishes")

    def _change(self, session):
        with session.change() as state:
            self._work(state, session.agent_id)

    def _work(self, state, agent_id):
        _name_life(state, self._token())
        _spawn(state, agent_id, self.rng.randrange(CHILDREN))
        if "by" not in state.data and self.rng.random() < 0.5:
            _take_reports(state)

    def spawn_from_threads(self, root):
        with self.world.call("open", root), self.hw.agent(root, timeout=WAIT_S) as session:
            at_once([partial(self._change, session)] * 3)

    def spawn_unclaimed(self, root):
        with self.world.call("open", root), self.hw.agent(root, claim=None) as session:
            self._change(session)

    def attach(self, root):
        """As an adapter does: first the owner's change, and then only a first version."""
        with self.world.call("open", root), self.hw.agent(root, timeout=WAIT_S) as session:
            with session.change() as state:
                _name_life(state, self._token())
                state.attach(name := f"{root}/page-{self.world.count()}")
            token = session.state.data["life"]
        with self.hw.agent(name, claim=None) as page, page.change(expected_version=0) as state:
            state.data["life"] = token

    def transact(self, root):
        """Pays, and spawns a child of the payer or of ``root``."""
        payer, payee = self.rng.sample(ACCOUNTS, 2)
        parent = self.rng.choice([payer, root])
        with self.world.call("open", parent, "in a transaction"), self.hw.transaction() as tx:
            for name, amount in ((payer, -1), (payee, 1)):
                state = tx.change(name)
                state.data["balance"] = state.data.get("balance", 0) + amount
                _name_life(state, self._token())
            state = tx.change(parent)
            _name_life(state, self._token())
            _spawn(state, parent, self.rng.randrange(CHILDREN))

    def stop(self, root):
        with self.world.call("stop", root, refusals=AgentNotFound):
            self.hw.stop(root, timeout=10)

    def delete(self, root):
        self._delete(self._relative(root))
        self._use_again(root)

    def _delete(self, name):
        if name in self.world.roots and self.rng.random() < 0.8:
            with suppress(AgentNotFound):
                self.stop(name)
        with self.world.call("delete", name), suppress(AgentNotFound):
            self.hw.delete(name, timeout=WAIT_S)

    def erase(self, root):
        name = self._relative(root)
        with self.world.call(ERASE, name), suppress(AgentNotFound):
            self.hw.delete(name, erase=True, timeout=10)
        self._use_again(root)

    def _use_again(self, root):
        if self.rng.random() < 0.4 and not self.world.closing:
            self.start(root)

    def label(self, root):
        labels = {"of": f"label-{self.world.count()}"}
        with self.world.call("label", root, labels):
            self.hw.set_labels(root, labels)

    def restore(self, root):
        """To a version of the present life; or of the last one, which undoes its deletion."""
        if self._deletions and self.rng.random() < 0.3:
            self._delete(root)
        with suppress(AgentNotFound):
            self.stop(root)
        with self.world.call("restore", root), self.hw.agent(root, timeout=WAIT_S) as session:
            self.world.model.read()
            lives = [each for each in self.world.model.lives[root] if each.versions]
            if lives and token_of(session._document) in (None, lives[-1].token):
                number = self.rng.choice(lives[-1].versions).number
                self.world.say(self.name, f"restores version {number}")
                with suppress(PointNotFound):
                    session.restore(number)
        if self.rng.random() < 0.5:
            self.start(root)


class Rival(Caller):
    """While another process is suspended within an act, ends the life that the act is about."""

    def turn(self, root):
        faults = self.world.faults
        if faults.overtaken is None:
            kernel.sim.sleep(0.1)
            return
        try:
            if self.rng.random() < 0.4:
                kernel.sim.sleep(2.5)  # the reconciler comes first
            endings = self._deletions + [self.stop] * (self.stop in self._acts)
            self.rng.choice(endings or self._acts)(root)
            for _ in range(self.rng.randrange(3)):
                self.rng.choice(self._acts)(root)
        finally:
            faults.resume_overtaken()
