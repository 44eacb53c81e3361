"""100 loops of the research example survive kills, a drain and a deploy, on three brokers.

The evidence is outside of Kafka: the mock's log of calls, and the loops' journal of acknowledged
changes. No two replies are equal, so a change that was lost and made again would differ from its
line in the journal. The mock asks for searches until the last fault is over.
HEADWATER_LOOPS sets the number of loops, and HEADWATER_LOOPS_LEASE the nodes' lease, which is long
because a lease that expires on a busy machine repeats calls.
"""

import itertools
import os
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

import headwater
from examples.mock_server import mock_server, tool_call
from headwater.local import LocalKafka
from tests.support import loop_journal
from tests.support.clusters import fresh_config
from tests.support.fleet import fleet_on, spread
from tests.support.processes import count_down, eventually

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]

LOOPS = spread(int(os.environ.get("HEADWATER_LOOPS") or 100))
PATIENCE_S, GRACE_S, CALL_S = 120, 10, (2.0, 4.0)
LEASE = os.environ.get("HEADWATER_LOOPS_LEASE") or "10s"
PATIENT_BROKERS = {
    "broker.heartbeat.interval.ms": "500",
    "broker.session.timeout.ms": "6000",
    "controller.quorum.election.timeout.ms": "1000",
    "controller.quorum.fetch.timeout.ms": "4000",
    "controller.quorum.request.timeout.ms": "4000",
    "group.consumer.heartbeat.interval.ms": "1000",
    "group.consumer.session.timeout.ms": "10000",
    "metadata.max.idle.interval.ms": "500",
    "replica.fetch.wait.max.ms": "500",
    "replica.lag.time.max.ms": "10000",
}


@dataclass(kw_only=True)
class Call:
    loop: str
    position: int | str
    """The number of messages in a request to the model, or the id of a tool call."""
    has_returned: bool = False


class Model:
    """The model and the tool's library, with a log of their calls."""

    def __init__(self):
        self.calls = []
        self.may_answer = False
        self._to_hold = set()
        self.closed, self._hurry = threading.Event(), threading.Event()
        self._serials = itertools.count()

    def __call__(self, messages):
        is_tool, subject = messages[0]["role"] == "system", messages[0]["content"]
        loop, serial = subject.removeprefix("call_").partition("/")[0], next(self._serials)
        self.calls.append(call := Call(loop=loop, position=subject if is_tool else len(messages)))
        if loop in self._to_hold:
            self._to_hold.remove(loop)
            self.closed.wait()
        self._hurry.wait(random.Random(serial).uniform(*CALL_S))
        call.has_returned = True
        if is_tool:
            return {"role": "assistant", "content": f"{subject} found {serial}"}
        if self.may_answer:
            return {"role": "assistant", "content": summary(messages)}
        calls = [tool_call(f"{loop}/{serial}/{word}", "Search", word=word) for word in "ab"]
        return {"role": "assistant", "content": None, "tool_calls": calls}

    def hold_three(self, loops):
        """Wait until three of these loops are in calls that outlast the test, and return them."""
        held = set(sorted(loops)[:3])
        self._to_hold |= held
        count_down(lambda: len(self._to_hold), PATIENCE_S, "the long calls have begun")
        return held

    def hurry(self):
        """Return from all calls in progress now, except for the held ones."""
        event, self._hurry = self._hurry, threading.Event()
        event.set()

    def in_call(self):
        latest = {call.loop: call for call in self.calls.copy()}
        return {loop for loop, call in latest.items() if not call.has_returned}

    def repeats(self):
        """By loop: how many of its calls were made before."""
        counts = Counter((call.loop, call.position) for call in self.calls.copy())
        return Counter(loop for (loop, _), count in counts.items() for _ in range(count - 1))


def summary(messages):
    return " ".join(each["content"] for each in messages if each["role"] == "tool")


class Institute:
    """The processes, and the evidence of their work."""

    def __init__(self, fleet, cluster, hw, model, environment):
        self.fleet, self.cluster, self.hw, self.model = fleet, cluster, hw, model
        self.journal = loop_journal.LoopJournal(fleet.programs.directory / "journal")
        self._environment = environment | {
            loop_journal.VARIABLE: str(self.journal.path),
            "XDG_DATA_HOME": str(fleet.programs.directory),
        }
        self.nodes, self._names = {}, (f"n{number}" for number in itertools.count(1))
        self.compactor = fleet.compactor()
        self.services = [self.start(name, name) for name in ("detect", "heal")]

    def start(self, name, *words):
        return self.fleet.programs.start(name, "headwater", ["-v", *words], **self._environment)

    def start_node(self, release="first"):
        name, kind = next(self._names), f"tests.support.research_releases:{release}"
        options = ["--no-supervise", "--grace", f"{GRACE_S}s"]
        self.nodes[name] = self.start(name, "node", "run", kind, *options)
        self.nodes[name].await_logged(" started at ", 2 * PATIENCE_S)

    def places(self):
        """By loop: the node of its last acknowledged change."""
        return {line["loop"]: line["node"] for line in self.journal.lines("acknowledged")}

    def loops_on(self, node):
        return {loop for loop, place in self.places().items() if place == node}

    def busiest_node(self):
        return max(self.nodes, key=lambda node: len(self.loops_on(node)))

    def await_calls(self, loops):
        """Wait until nine in ten of these loops are in a call."""
        eventually(
            lambda: len(loops & self.model.in_call()) >= 0.9 * len(loops),
            PATIENCE_S,
            f"{len(loops)} loops are in their calls",
        )

    def await_writes(self, loops):
        """End all calls at once, and return at the first acknowledgement. A kill then finds some
        loops before their change, some within it, and some after it.
        """
        self.await_calls(loops)
        before = len(self.journal.lines("acknowledged"))
        self.model.hurry()
        eventually(
            lambda: any(x["loop"] in loops for x in self.journal.lines("acknowledged")[before:]),
            PATIENCE_S,
            "the first of their changes is acknowledged",
            0.005,
        )

    def await_progress(self):
        """Wait for two more changes of each loop on the nodes that run."""
        before = len(self.journal.lines("acknowledged"))

        def missing():
            lines = self.journal.lines("acknowledged")[before:]
            made = Counter(line["loop"] for line in lines if line["node"] in self.nodes)
            return Counter(dict.fromkeys(LOOPS, 2)) - made

        count_down(lambda: missing().total(), PATIENCE_S, lambda: f"changes: {missing()}", 0.2)


# Each fault returns the loops that may repeat one call.


def kill_node(institute):
    victim = institute.busiest_node()
    loops, before = institute.loops_on(victim), institute.model.repeats()
    held = institute.model.hold_three(loops)
    institute.await_writes(loops)
    institute.nodes.pop(victim).kill()
    institute.start_node()
    institute.await_progress()
    assert set(institute.model.repeats() - before) >= held
    return loops


def kill_compactor(institute):
    institute.await_writes(set(LOOPS))
    institute.compactor.kill()
    institute.await_progress()
    institute.compactor = institute.fleet.compactor("second-compactor")
    institute.fleet.await_compacted()
    institute.await_progress()
    return set()


def kill_broker(institute):
    """It leads the events of at least a quarter of the loops."""
    leader = institute.fleet.leader(LOOPS[0])
    institute.await_writes(set(LOOPS))
    institute.cluster.kill(leader)
    institute.await_progress()
    institute.cluster.start_node(leader)
    institute.fleet.await_in_sync()
    institute.await_progress()
    return set(LOOPS)


def drain(institute):
    """Three calls outlast the grace time, and only those are repeated."""
    victim, model = institute.busiest_node(), institute.model
    loops, before = institute.loops_on(victim), model.repeats()
    held = model.hold_three(loops)
    institute.await_calls(loops)
    institute.nodes.pop(victim).end(PATIENCE_S)
    institute.start_node()
    institute.await_progress()
    assert set(model.repeats() - before) >= held
    return held


def deploy(institute):
    interrupted = set()
    for old in list(institute.nodes):
        institute.start_node("second")
        interrupted |= (loops := institute.loops_on(old))
        institute.await_calls(loops)
        institute.nodes.pop(old).end(PATIENCE_S)
        institute.await_progress()
    assert len(interrupted) >= len(LOOPS) / 2
    return set()


@pytest.fixture
def institute(tmp_path):
    with ExitStack() as stack:
        enter, model = stack.enter_context, Model()
        cluster = enter(LocalKafka(3, properties=PATIENT_BROKERS))
        config = fresh_config(cluster, profile="default", lease=LEASE)
        environment = enter(mock_server(model))
        stack.callback(model.closed.set)
        fleet = enter(fleet_on(cluster, config, tmp_path))
        yield Institute(fleet, cluster, enter(headwater.connect(config)), model, environment)


def check_conversation(loop, messages, result):
    """The question, then replies that each have their two results, then the answer."""
    question, *rounds, answer = messages
    assert question == {"role": "user", "content": loop}
    for reply, *results in itertools.batched(rounds, 3, strict=True):
        ids = [call["id"] for call in reply["tool_calls"]]
        assert [each["tool_call_id"] for each in results] == ids
        assert [each["content"].partition(" found ")[0] for each in results] == ids
    assert result == {"answer": answer["content"]} == {"answer": summary(rounds)}


@pytest.mark.timeout(900)
def test_loops_lose_no_change_and_repeat_at_most_the_interrupted_call(institute):
    hw, model = institute.hw, institute.model
    institute.start_node()
    institute.start_node()
    with ThreadPoolExecutor(20) as pool:
        list(pool.map(lambda loop: hw.start(loop, kind="research", task=loop), LOOPS))
    institute.await_progress()

    repeats = model.repeats()
    assert not repeats
    for fault in (kill_node, kill_compactor, kill_broker, kill_node, drain, deploy):
        began_s, places = time.monotonic(), Counter(institute.places().values())
        may_repeat = fault(institute)
        repeats += (new := model.repeats() - repeats)
        took_s = time.monotonic() - began_s
        print(f"{fault.__name__} with {dict(places)}: {new.total()} repeats, {took_s:.0f} s")
        assert not new - Counter(may_repeat), f"{fault.__name__} repeated too many calls"

    model.may_answer = True
    results = {loop: hw.result(loop, timeout=PATIENCE_S) for loop in LOOPS}
    assert model.repeats() == repeats
    assert all(service.running for service in institute.services)
    institute.fleet.await_compacted()
    for loop, result in results.items():
        state = hw.get(loop, level="strong").state
        messages = list(state.messages)
        check_conversation(loop, messages, result)
        assert (state.step, state.data["release"]) == (len(messages), 2)
        for line in institute.journal.lines("acknowledged", loop):
            assert messages[line["index"]] == line["message"], f"a change was lost: {line}"
        calls = sum(call.loop == loop for call in model.calls)
        assert calls == len(messages) - 1 + repeats[loop]
    print(f"{len(model.calls)} calls, {len(institute.journal.lines('acknowledged'))} changes")
