"""A run of cancellations: callers start families, and cancel each at a random moment.

Each family has a child that finishes above a grandchild, one that fails and is retried, and one
that waits for ever. No call is repeated, so the compactor completes what a dead caller leaves.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import partial

import headwater
from headwater.errors import AgentNotFound, RetryableError
from headwater.node.hosted import kind_of
from headwater.recovery.bulk import read_life
from headwater.state.runtime.child_reports import round_of
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import CLEANS, cancel_reason, children_of, outcome_of
from tests.simulation import callers, family, services
from tests.simulation.ledger import BrokenPromise
from tests.simulation.lives import LivesWorld

LATER = "later"
"""The task of an agent whose id was that of a family which was being cancelled."""
FAMILIES = 3


def _take(state):
    state.step += 1
    state.messages.extend(each.payload for each in state.inbox.take("children"))


class Head(headwater.HostedAgent):
    """Spawns a child in each step. Its task is the step in which it finishes, if any."""

    kind, pause = "head", timedelta(seconds=0.3)

    async def step(self, agent):
        async with agent.change() as state:
            _take(state)
            for role in ("middle", "flaky", "waiter")[: state.step * (state.task != LATER)]:
                kind = Flaky if role == "flaky" else Member
                state.spawn(f"{agent.agent_id}/{role}", kind=kind, task=role, retry=kind is Flaky)
            if state.step == state.task:
                state.then(headwater.Done("in time"))
            elif state.step > 5:
                state.then(headwater.Wait())

    async def on_cancel(self, agent):
        async with agent.change() as state:
            state.data["cleaned"] = True


class Member(headwater.HostedAgent):
    kind = "member"

    def step(self, agent):
        with agent.change() as state:
            _take(state)
            if state.task == "middle":
                state.spawn(f"{agent.agent_id}/waiter", kind=Member, task="waiter")
            state.then(headwater.Done() if state.task == "middle" else headwater.Wait())

    def on_cancel(self, agent):
        with agent.change() as state:
            state.data["cleaned"] = True


class Flaky(headwater.HostedAgent):
    """Fails twice. It has no clean-up."""

    kind = "flaky"

    def step(self, agent):
        with agent.change() as state:
            _take(state)
            state.then(headwater.Failed("not yet") if state.step < 3 else headwater.Done())


KINDS = {each.kind: kind_of(each) for each in (Head, Member, Flaky)}


class CancellingWorld(LivesWorld):
    def _populate(self):
        self.model.check = lambda: None  # that model is of other kinds
        self.cancelling = {}
        """By process, the agent of its call."""
        self.returned = {}
        """By agent: whether the call said that it is cancelled, and the steps of its family."""
        for _ in range(self.scenario.compactors):
            self.start("compactor", services.run_compactor)
        for _ in range(self.sim.rng.choice([1, 2])):
            self.start("node", partial(family.run_home, kinds=KINDS))
        for _ in range(min(2, self.scenario.clients)):
            self.start("client", CancellingWorld._call)
        self.sim.process("client-rival", self._use_ids_again)
        self.sim.process("judge", self._judge)
        self.faults.start()

    def _call(self, name):
        self.busy.add(name)
        while not self.closing:
            with suppress(*callers.EXPECTED), headwater.connect(self.config(name)) as hw:
                while not self.closing:
                    self._start_and_cancel(hw, name)
                    self.sim.sleep(self.scenario.length_s / FAMILIES * self.sim.rnd())
        self.busy.discard(name)

    def _start_and_cancel(self, hw, who):
        root, rng = f"family-{self.count()}", self.sim.rng
        self.cancelling.pop(who, None)
        hw.start(root, kind=Head, task=rng.choice([0, 0, 1, 3]))
        self.sim.sleep(rng.choice([0.05, 1, 3]) * self.sim.rnd())
        if rng.random() < 0.2:
            hw.stop(root, timeout=10)
        self.say(who, f"cancels {root}")
        self.cancelling[who] = root
        is_cancelled = bool(hw.cancel(root, reason=root, timeout=10))
        self.say(who, f"has cancelled {root}: {is_cancelled}")
        steps = {name: found["step"] for name, found in _family(hw, root)}
        self.returned[root] = is_cancelled, steps
        if rng.random() < 0.5:
            with suppress(headwater.AgentExists):  # unless a rival has erased it
                hw.start(root, kind=Head, task=LATER)

    def _use_ids_again(self):
        """While a caller is suspended within its cancellation."""
        while not self.closing:
            self.sim.sleep(0.2)
            if (proc := self.faults.overtaken) is None:
                continue
            if root := self.cancelling.pop(proc.name, None):
                with suppress(*callers.EXPECTED), headwater.connect(self.config("rival")) as hw:
                    self.say("rival", f"erases {root}, and starts it again")
                    hw.delete(root, erase=True, timeout=10)
                    hw.start(root, kind=Head, task=LATER)
                self.returned[root, "erased"] = None
            self.faults.resume_overtaken()

    def _judge(self):
        self.sim.sleep(self.scenario.length_s)
        self.faults.stop()
        self.closing = True
        self.say("judge", "all faults have ended")
        self._await(lambda: (f"{n} does not end" for n in sorted(self.busy)), 0)
        with headwater.connect(self.config("judge")) as hw:
            self._await(partial(self._problems, hw))
        self.sim.done = True

    def _problems(self, hw):
        try:
            for root in [name for name in hw.agents() if "/" not in name]:
                yield from self._problems_of(hw, root, dict(_family(hw, root)))
        except (RetryableError, AgentNotFound) as error:
            yield str(error)

    def _problems_of(self, hw, root, members):
        if not members:
            return
        is_cancelled = cancel_reason(members[root]) is not None
        if members[root]["task"] == LATER:
            if is_cancelled:
                raise BrokenPromise(f"the cancellation of {root} has hit a later agent")
            return
        said, steps = self.returned.get(root, (is_cancelled, None))
        if (root, "erased") not in self.returned and steps is not None:
            now = {name: document["step"] for name, document in members.items()}
            if (said, steps) != (is_cancelled, now):
                raise BrokenPromise(f"{root} had {said}, {steps}; now {is_cancelled}, {now}")
        if read_life(hw._recovery, root).cancel is not None:
            yield f"the cancellation of {root} is not completed"
        for name, document in members.items():
            if (is_cancelled or steps) and outcome_of(document) is None:
                yield f"{name} has not ended: it is {hw.status(name)}"
            elif cancel_reason(document) is not None:
                _check_clean_up(name, document)
            yield from _wrong_reports(hw, name, members)


def _family(hw, name):
    with suppress(AgentNotFound):
        yield name, (document := hw.recover(name).agent.document)
        for child in children_of(document):
            yield from _family(hw, child)


def _check_clean_up(name, document):
    is_due = CLEANS in runtime_of(document) or (document["step"] and document["task"] != "flaky")
    if outcome_of(document) is not None and bool(is_due) != ("cleaned" in document["data"]):
        raise BrokenPromise(f"{name} has ended after {document['step']} steps: {document['data']}")


def _wrong_reports(hw, name, members):
    """One for each run of a child, and the last has its outcome."""
    document = members[name]
    reports = [*document["messages"], *(each.payload for each in hw.inbox(name))]
    for child in children_of(document):
        if child not in members:
            yield f"{child} does not exist"
            continue
        outcome, own = outcome_of(members[child]), [r for r in reports if r["agent_id"] == child]
        runs = 1 + runtime_of(document).get("retries", {}).get(child, 0)
        if child.endswith("flaky") and members[child]["step"] > runs:
            yield f"{child} ran more often than {runs} times"  # or since its parent was read
        if outcome is None:
            yield from [f"{child} is not retried"] * (round_of(document, child) < 0)
        elif len(own) != runs or own[-1]["error"] != outcome.error:
            yield f"{name} has {own} for {runs} runs of {child}, which has {outcome}"
