"""The public API on two connections to a real broker, compared with plain dicts and lists."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import NewTopic
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

import headwater
from headwater import STRONG, Conflict
from headwater.errors import InputRevoked, TooStale
from headwater.kafka import clients
from headwater.log.causal_past import CausalPast
from tests.simulation.mutations import MUTATIONS
from tests.support.at_once import at_once
from tests.support.clusters import fresh_config
from tests.support.effect_model import EffectModel, lapse

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(900)]

NUMBERS = itertools.count()
OVERLAP_S = 0.003
"""Lets other callers run; no result depends on it."""

sides = st.sampled_from([0, 1])
values = st.integers(0, 2)
edits = st.tuples(st.sampled_from(["set", "keep", "take", "decline"]), values)


class Declined(Exception):
    """What an application raises inside a block, with what it saw."""


def apply(edit, data):
    """Edits the model's dict or Headwater's, and returns the value that it saw."""
    kind, value = edit
    seen = data.get("x")
    if kind == "decline":
        raise Declined(seen)
    if kind == "take":
        data.pop("x", None)
    elif kind == "set" or seen is not None:
        data["x"] = value if kind == "set" else seen
    return seen


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except Declined as declined:
        return "declined", declined.args


class Machine(RuleBasedStateMachine):
    """One example, with agents of its own."""

    def __init__(self, connections):
        super().__init__()
        self.hw, self.name = connections, f"agent-{next(NUMBERS)}"
        self.opened = ExitStack()

    def teardown(self):
        self.opened.close()


class SharedMachine(Machine):
    """A shared state with a resolver, which keeps the highest bid."""

    def __init__(self, connections):
        super().__init__(connections)
        self.states = [
            hw.shared("shared", conflicts=lambda _, *both: max(both)) for hw in connections
        ]
        self.hw[0].shared("shared").write(x=0)
        self.hw[0].shared("shared").delete("x", "bid")
        self.data = {}
        self.has_seen_bid = [True, True]

    @rule(side=sides, edit=edits)
    def update(self, side, edit):
        found = outcome(self.states[side].update, partial(apply, edit))
        assert found == outcome(apply, edit, self.data)

    @rule(side=sides)
    def delete(self, side):
        self.states[side].delete("x")
        self.data.pop("x", None)

    @rule(side=sides, value=values)
    def bid(self, side, value):
        seen = self.has_seen_bid[side]
        assert self.states[side].write(bid=value) == (() if seen else ("bid",))
        self.data["bid"] = value if seen else max(value, self.data["bid"])
        self.has_seen_bid[1 - side] = False

    @rule(side=sides)
    def read(self, side):
        assert self.states[side].read() == self.data
        self.has_seen_bid[side] = True

    @invariant()
    def the_log_has_the_model(self):
        assert self.hw[1].get("shared").state.data == self.data


class UnownedMachine(Machine):
    """Two agents without an owner: changes without a claim, transactions, and reads."""

    def __init__(self, connections):
        super().__init__(connections)
        self.names = [f"{self.name}-left", f"{self.name}-right"]
        self.data = [{}, {}]
        with self.hw[0].transaction() as tx:
            for name in self.names:
                tx.change(name).status = "open"
        self.sessions = [
            self.opened.enter_context(hw.agent(self.names[0], claim=None)) for hw in connections
        ]
        self.stale = [False, False]

    def _apply(self, agent, edit):
        before = dict(self.data[agent])
        expected = outcome(apply, edit, self.data[agent])
        if agent == 0 and self.data[agent] != before:
            self.stale = [True, True]
        return expected

    @rule(side=sides, edit=edits)
    def change(self, side, edit):
        def block():
            with self.sessions[side].change() as state:
                return apply(edit, state.data)

        if self.stale[side]:
            with pytest.raises(Conflict):
                outcome(block)
        assert outcome(block) == self._apply(0, edit)
        self.stale[side] = False

    @rule(
        side=sides,
        plan=st.dictionaries(sides, st.tuples(st.sampled_from(["set", "keep"]), values)),
        rival=st.none() | st.tuples(sides, values),
    )
    def transact(self, side, plan, rival):
        """A transaction of the other connection may commit before the block ends."""
        read = {agent: self.data[agent].get("x") for agent in plan}
        with suppress(Conflict), self.hw[side].transaction() as tx:
            for agent, edit in plan.items():
                assert apply(edit, tx.change(self.names[agent]).data) == read[agent]
            if rival is not None:
                self.transact(1 - side, {rival[0]: ("set", rival[1])}, None)
        assert tx.committed == all(self.data[agent].get("x") == x for agent, x in read.items())
        for agent, edit in plan.items() if tx.committed else ():
            self._apply(agent, edit)

    @rule(side=sides, agent=sides)
    def read_with_a_token(self, side, agent):
        found = self.hw[side].get(self.names[agent], after=self.hw[1 - side].token, timeout=10)
        assert found.state.data == self.data[agent]

    @rule(side=sides, partition=sides)
    def read_with_a_foreign_token(self, side, partition):
        with suppress(TooStale):
            self.hw[side].get(self.names[0], after=CausalPast({partition: 10**9}).token)

    @rule(side=sides, agent=sides)
    def read_on_threads(self, side, agent):
        read = partial(self.hw[side].get, self.names[agent], level="strong", timeout=30)
        assert all(found.state.data == self.data[agent] for found in at_once([read] * 4))


class InputMachine(Machine):
    """A partition that moves between two consumers, which keep the messages that they have."""

    def __init__(self, connections):
        super().__init__(connections)
        config = self.hw[0].config
        self.topic = f"{config.prefix}input"
        properties = {
            "bootstrap.servers": config.bootstrap_servers,
            "group.id": config.prefix + self.name,
            "enable.auto.commit": False,
            "fetch.wait.max.ms": 10,
        }
        self.consumers = [self.opened.enter_context(closing(Consumer(properties))) for _ in "ab"]
        self.held, self.consumed, self.side = [[], []], [], 0
        self.move()

    @rule()
    def move(self):
        self.consumers[self.side].unassign()
        self.side = 1 - self.side
        self.consumers[self.side].assign([TopicPartition(self.topic, 0, len(self.consumed))])
        self.held[self.side] += self.consumers[self.side].consume(2, 30)
        self.position = len(self.consumed) + 2

    @rule(side=sides)
    def consume(self, side):
        fitting = [each for each in self.held[side] if each.offset() <= len(self.consumed)]
        if not fitting:
            return
        message = fitting[0]
        self.held[side] = [each for each in self.held[side] if each is not message]
        with suppress(InputRevoked), self.hw[side].transaction() as tx:
            state = tx.change(self.name)
            assert state.messages == self.consumed
            state.messages.append(message.offset())
            tx.consume(self.consumers[side], message)
        unconsumed = range(len(self.consumed), self.position)
        assert tx.committed == (side == self.side and message.offset() in unconsumed)
        self.consumed += [message.offset()] * tx.committed


class OwnedMachine(Machine):
    """An agent that the connections own in turn, used by threads and tasks at once."""

    calls = st.lists(
        st.sampled_from(["change", "decline", "flush", "checkpoint", "transact"]),
        min_size=2,
        max_size=4,
    )

    def __init__(self, connections):
        super().__init__(connections)
        self.count, self.side = 0, 0
        self.hand_over()

    @rule()
    def hand_over(self):
        self.opened.close()
        self.side = 1 - self.side
        self.agent = self.opened.enter_context(self.hw[self.side].agent(self.name))

    @rule()
    def lapse(self):
        lapse(self.hw[self.side])

    @contextmanager
    def _counting(self, state, call):
        count = state.data.get("count", 0)
        state.data["count"] = "unfinished"
        yield
        if call == "decline":
            raise Declined
        state.data["count"] = count + 1

    def _call(self, call):
        if call in ("flush", "checkpoint"):
            getattr(self.agent, call)()
            return
        block = self.hw[self.side].transaction() if call == "transact" else self.agent.change()
        with suppress(Declined), block as entered:
            state = entered.change(self.agent) if call == "transact" else entered
            with self._counting(state, call):
                time.sleep(OVERLAP_S)

    async def _call_async(self, call):
        hw, agent = headwater.AsyncClient(self.hw[self.side]), headwater.AsyncSession(self.agent)
        if call in ("flush", "checkpoint"):
            await getattr(agent, call)()
            return
        with suppress(Declined):
            async with hw.transaction() if call == "transact" else agent.change() as entered:
                state = await entered.change(agent) if call == "transact" else entered
                with self._counting(state, call):
                    await asyncio.sleep(OVERLAP_S)

    @rule(threads=calls, tasks=calls)
    def call_at_once(self, threads, tasks):
        async def gather():
            await asyncio.gather(*map(self._call_async, tasks))

        at_once([lambda: asyncio.run(gather()), *(partial(self._call, each) for each in threads)])
        self.count += sum(call in ("change", "transact") for call in threads + tasks)

    @invariant()
    def both_connections_have_the_model(self):
        found = self.hw[1 - self.side].get(self.name, level=STRONG, timeout=30)
        counts = [each.state.data.get("count", 0) for each in (self.agent, found)]
        assert counts == [self.count] * 2


class EffectsMachine(Machine):
    """Effects with and without keys, across steps, restores, lapses and owners."""

    def __init__(self, connections):
        super().__init__(connections)
        self.model = EffectModel(connections[0], self.name)

    def teardown(self):
        self.model.agent.release()

    @rule(name=st.sampled_from(["charge", "search"]), key=st.sampled_from("abc"))
    def keyed(self, name, key):
        self.model.keyed(name, key)

    @rule()
    def unstorable(self):
        self.model.unstorable()

    @rule()
    def lapse(self):
        lapse(self.model.hw)

    @rule(arguments=st.lists(values, min_size=1, max_size=3))
    def make_steps(self, arguments):
        for argument in arguments:
            self.model.keyless(argument)
            self.model.step(reset=False)

    @rule(argument=values)
    def reset_the_step(self, argument):
        self.model.step(reset=True)
        self.model.keyless(argument)

    @rule(argument=values)
    def restore(self, argument):
        self.model.restore()
        self.model.keyless(argument)

    @rule(side=sides, before=values, after=values)
    def restart(self, side, before, after):
        self.model.keyless(before)
        self.model.reopen(self.hw[side])
        self.model.keyless(after)


MACHINES = {
    "effects": EffectsMachine,
    "shared": SharedMachine,
    "unowned": UnownedMachine,
    "input": InputMachine,
    "owned": OwnedMachine,
}


@pytest.fixture(scope="module")
def connections(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=2, profile="default", lease="60s")
    topic, admin, producer = (
        f"{config.prefix}input",
        clients.admin(config),
        clients.producer(config),
    )
    admin.create_topics([NewTopic(topic, 1, 1)])[topic].result()
    for _ in range(100):
        producer.produce(topic, b"")
    producer.flush(30)
    with headwater.connect(config) as one, headwater.connect(config.with_(node_id="there")) as two:
        yield one, two


@pytest.mark.parametrize("examples", [5, pytest.param(40, marks=pytest.mark.long)])
@pytest.mark.parametrize("machine", MACHINES)
def test_the_api_behaves_as_the_model(connections, machine, examples):
    limits = settings(
        max_examples=examples,
        stateful_step_count=15,
        phases=[Phase.generate],  # with threads, a failure need not repeat for shrinking
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(1)(lambda: MACHINES[machine](connections)), settings=limits)


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, each in MUTATIONS.items() if each.machine])
def test_a_defect_that_is_put_back_is_found(headwater_kafka, monkeypatch, name):
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", headwater_kafka.bootstrap_servers)
    test = f"{__file__}::test_the_api_behaves_as_the_model[{MUTATIONS[name].machine}-40]"
    command = [sys.executable, "-m", "tests.support.mutated", name, "pytest", "-m", "long", test]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert "write the mutation anew" not in run.stdout + run.stderr
    assert run.returncode == 1 and "state.teardown()" in run.stdout, run.stdout + run.stderr
