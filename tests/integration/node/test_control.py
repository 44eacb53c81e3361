"""Each command that controls an agent meets each situation, and each way in which a step can fail
or last, on real nodes. What a command has acknowledged holds when abandoned steps return, when a
recovery acts, and when the node is replaced.
"""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from functools import partial
from itertools import product

import pytest

import headwater
from headwater import Done, Failed, HostedAgent, Wait
from headwater.cli import cli
from headwater.client.internals import lifecycle_of
from headwater.errors import AgentOwned, ConfigError, HeadwaterError
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import CommandKind, RouteStatus
from headwater.lifecycle import start_stop
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.ownership import reclaim
from headwater.producer.sessions import lifetime
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs

pytestmark = pytest.mark.kafka

S, E, R = Situation, LifeEvent, Reaction
PATIENCE_S = 120
LEASE = "20s"
QUOTA = headwater.Limit("quota", rate="1/24h")

begun = Counter()
"""How many steps each agent has begun."""
returning = threading.Event()
"""Ends all long and hung steps."""
lasting, obeyed = set(), set()
"""The runs that are in such a step, and those that could still act at its end."""


def run_of(agent):
    return agent.agent_id, agent.epoch


class Plain(HostedAgent):
    """Its task says how its steps end."""

    deadline = "1h"

    def step(self, agent):
        begun[agent.agent_id] += 1
        task = agent.state.task
        if error := {S.FAILING: ConnectionError, S.EXHAUSTED: ConfigError}.get(task):
            raise error("the shop is closed")
        while task == S.LIMITED:
            with QUOTA:
                pass
        if task.startswith(("hung", "long", "overdue")) and not returning.is_set():
            self.last(agent, writes=task.startswith("long"))
        ends = {S.RUNNING: timedelta(seconds=1), S.DONE: Done(), S.FAILED: Failed("no")}
        return ends.get(task, Wait())

    def last(self, agent, writes):
        lasting.add(run := run_of(agent))
        while not returning.wait(1):
            if writes:
                with suppress(HeadwaterError), agent.change() as state:
                    state.step += 1
        with suppress(HeadwaterError):
            with agent.change() as state:
                state.step += 1
            obeyed.add(run)
        for is_idempotent in (False, True):
            name = f"send {is_idempotent}"
            with suppress(HeadwaterError), agent.effect(name, idempotent=is_idempotent) as effect:
                effect.run(partial(obeyed.add, run))
        lasting.discard(run)


class Async(HostedAgent):
    """Its step ignores its cancellation."""

    deadline = "1h"

    async def step(self, agent):
        begun[agent.agent_id] += 1
        if returning.is_set():
            return Wait()
        lasting.add(run := run_of(agent))
        while not returning.is_set():
            with suppress(HeadwaterError, asyncio.CancelledError):
                await asyncio.sleep(1)
                if agent.state.task.startswith("long"):
                    async with agent.change() as state:
                        state.step += 1
        with suppress(HeadwaterError):
            async with agent.effect("send") as effect:
                await effect.run(asyncio.to_thread, partial(obeyed.add, run))
        lasting.discard(run)
        return Wait()


@headwater.function(deadline="1h")
def function(ctx, task):
    """A call counts as a step."""
    agent = headwater.current_agent()
    run = run_of(agent)

    def call():
        begun[agent.agent_id] += 1
        if task.startswith("failing"):
            raise ConnectionError("the shop is closed")
        return returning.wait(None if task.startswith("hung") else 1)

    lasting.add(run)
    try:
        while not ctx.read(call, attempts=None):
            pass
        ctx.run(partial(obeyed.add, run))
    finally:
        lasting.discard(run)
    ctx.receive()


KINDS = {
    S.PENDING: type("Unrun", (Plain,), {}),
    S.QUEUED: type("Single", (Plain,), {"max_running": 1}),
    S.SLEEPING: type("Sleeper", (Plain,), {}),
    S.DOWN: type("Stranded", (Plain,), {}),
    S.CANCELLING: type("Cleaner", (Plain,), {"on_cancel": Plain.step}),
    "overdue": type("Overdue", (Plain,), {"deadline": "2s"}),
    **dict.fromkeys(("hung-async", "long-async"), Async),
    **dict.fromkeys(("hung-function", "long-function", "failing-function"), function),
}
CONDITIONS = {
    **dict.fromkeys(("hung", "hung-async", "hung-function"), S.RUNNING),
    **dict.fromkeys(("long", "long-async", "long-function"), S.RUNNING),
    **dict.fromkeys(("overdue", "failing-function"), S.FAILING),
}
"""The situation of an agent with such steps."""
UNHOSTED = S.ABSENT, S.IDLE, S.OPEN, S.ABANDONED
COMMANDS = {
    "stop": E.STOP,
    "hw.stop": E.STOP,
    "pause": E.PAUSE,
    "cancel": E.CANCEL,
    "delete": E.DELETION,
    "restore": E.RESTORE,
}
RESULTS = {R.STOP: S.STOPPED, R.PAUSE: S.PAUSED, R.CANCEL: S.CANCELLED, R.DELETE: S.ABSENT}
RESTORED = {
    **dict.fromkeys((S.DONE, S.FAILED), S.STOPPED),
    S.ABANDONED: S.IDLE,
    S.DOWN: S.PENDING,
    S.READ_ONLY: S.WAITING,
}


class Cell:
    def __init__(self, row, command):
        self.row, self.command, self.name = row, command, f"{row}/{command}"
        self.kind, self.situation = KINDS.get(row, Plain), CONDITIONS.get(row, row)
        self.reaction = RULES[self.situation, COMMANDS[command]]
        self.steps = 0
        """As of the command's answer."""

    @property
    def result(self):
        if self.reaction is R.RESTORE:
            return RESTORED.get(self.situation, self.situation)
        return RESULTS.get(self.reaction, self.situation)


class Rig(ExitStack):
    def __init__(self, kafka, directory, cells):
        super().__init__()
        self.cells = cells
        self.config = fresh_config(kafka, profile="default", partitions=2, lease=LEASE)
        self.hw = self.enter_context(headwater.connect(self.config))
        self.life = lifecycle_of(self.hw)
        if self.names(S.SLEEPING):
            self.enter_context(programs(self.config, directory)).compactor()
        self.pool = self.enter_context(ThreadPoolExecutor(16))
        self.callback(returning.set)
        self.node = self.start_main_node("n1")

    def start_main_node(self, name):
        elsewhere = [KINDS[each] for each in (S.PENDING, S.SLEEPING, S.DOWN)]
        return self.start_node(name, {Plain, *KINDS.values()}.difference(elsewhere), threads=200)

    def start_node(self, name, kinds, lease=LEASE, **settings):
        by_name = {each.name: each for each in map(kind_of, kinds)}
        settings = NodeSettings(replicas=0, leaves_agents=True, **settings)
        node = Node(self.config.with_(node_id=name, lease=lease), by_name, settings)
        node.start()
        self.callback(node.close)
        return node

    def cli(self, *words):
        config = self.config
        options = ["--bootstrap-servers", config.bootstrap_servers, "--prefix", config.prefix]
        with pytest.raises(SystemExit) as end:
            cli.main([*options, *words, "--yes"])
        if end.value.code:
            raise HeadwaterError(f"exit code {end.value.code}")

    def each(self, call, items):
        return list(self.pool.map(call, items))

    def names(self, *rows):
        return [cell.name for cell in self.cells if cell.row in rows]

    def await_situations(self, wanted):
        """By the agent's id."""
        left = dict(wanted)

        def have_come():
            for name in list(left):
                exists = self.life.recovery.recover_or_empty(name).head.exists
                left[name] = self.life.statuses.situation(name) if exists else S.ABSENT
                if left[name] == wanted[name]:
                    del left[name]
            return not left

        eventually(have_come, PATIENCE_S, lambda: f"these are {left}", 0.5, progress=left.__len__)

    def create(self, cell):
        with self.hw.agent(cell.name) as agent:
            for status in ("first", "second"):
                with agent.change() as state:
                    state.task, state.status = str(cell.row), status
        if cell.row not in UNHOSTED:
            self.hw.start(cell.name, kind=cell.kind)

    def arrange(self):
        hw, names = self.hw, self.names
        if names(S.QUEUED):
            hw.start("occupant", kind=KINDS[S.QUEUED], task=str(S.LIMITED))
            self.await_situations({"occupant": S.LIMITED})
        self.each(self.create, [cell for cell in self.cells if cell.row != S.ABSENT])
        if names(S.SLEEPING):
            self.start_node("sleepy", [KINDS[S.SLEEPING]], sleep_after_s=1)
        if names(S.DOWN):
            with closing(self.start_node("dead", [KINDS[S.DOWN]], lease="3s")):
                self.await_situations(dict.fromkeys(names(S.DOWN), S.WAITING))
        if names(S.ABANDONED):
            with closing(headwater.Client(self.config.with_(node_id="gone", lease="3s"))) as gone:
                _sessions = list(gone.open_many(names(S.ABANDONED)))
        acts = {
            S.PAUSED: partial(self.cli, "pause"),
            S.READ_ONLY: partial(self.cli, "node", "command", "n1", "read-only"),
            S.STOPPED: hw.stop,
            S.QUARANTINED: self.quarantine,
            S.CANCELLING: hw.cancel,
            S.CANCELLED: hw.cancel,
        }
        self.await_situations(dict.fromkeys(names(*acts, S.BORROWED), S.WAITING))
        self.each(lambda c: acts[c.row](c.name), [c for c in self.cells if c.row in acts])
        self.each(self.borrow, names(S.OPEN, S.BORROWED))
        self.await_situations({cell.name: cell.situation for cell in self.cells})
        eventually(lambda: all(begun[n] for n in names(*CONDITIONS)), PATIENCE_S, "steps begin")

    def borrow(self, name):
        self.callback(self.hw._borrow(name, None, PATIENCE_S).release_soon)

    def quarantine(self, name):
        self.hw.stop(name)
        route = self.hw.locate(name)
        self.life.directory.set_status(name, route.kind, RouteStatus.QUARANTINED, route.epoch)

    def apply(self, cell):
        """Returns what is wrong with the answer."""
        hw, name, fails = self.hw, cell.name, cell.reaction in (R.WAIT, R.REFUSE)
        timeout, error = 1 if fails else PATIENCE_S, None
        calls = {
            "hw.stop": partial(hw.stop, name, timeout=timeout),
            "cancel": partial(hw.cancel, name, clean_up=cell.row == S.CANCELLING, timeout=timeout),
            "delete": partial(hw.delete, name, timeout=timeout),
            "restore": partial(hw.restore, name, 1, timeout=timeout),
        }
        command = partial(self.cli, cell.command, name, "--timeout", f"{timeout}s")
        try:
            calls.get(cell.command, command)()
        except HeadwaterError as raised:
            error = raised
        cell.steps = begun[name]
        has_waited = isinstance(error, AgentOwned) or cell.command not in calls
        is_right = (error is not None) == fails and (cell.reaction is not R.WAIT or has_waited)
        return "" if is_right else f"{name} should {cell.reaction}: {error!r}"

    def recover(self, cells):
        """What strategies send when they act on a failure that was detected before the commands."""
        agents = [(cell.name, kind_of(cell.kind).name) for cell in cells]
        with closing(CommandClient(self.config, "strategies")) as control:
            for kind in (CommandKind.RESTART, CommandKind.START):
                sent = control.command("n1", kind, agents, failure_id="earlier")
                assert all(each.answered for each in control.ask([sent], PATIENCE_S).outcomes)

    def check_halted(self, cells):
        self.await_situations({cell.name: cell.result for cell in cells})
        assert [cell.name for cell in cells if begun[cell.name] != cell.steps] == []


def visit(kafka, directory, cells):
    for each in (begun, returning, lasting, obeyed):
        each.clear()
    with Rig(kafka, directory, cells) as rig:
        rig.arrange()
        paused = {cell.name for cell in cells if cell.reaction is R.PAUSE}
        interrupted = {run for run in lasting.copy() if run[0] not in paused}
        assert list(filter(None, rig.each(rig.apply, cells))) == []
        rig.await_situations({cell.name: cell.result for cell in cells})
        restored = [cell.name for cell in cells if cell.reaction is R.RESTORE]
        assert [name for name in restored if rig.hw.get(name).state.status != "first"] == []
        halted = [cell for cell in cells if cell.reaction in RESULTS]
        for cell in (each for each in halted if each.name in paused):
            cell.steps = begun[cell.name]  # a step that had begun may have been counted late

        returning.set()
        eventually(lambda: not lasting, PATIENCE_S, lambda: f"these steps do not end: {lasting}")
        assert not interrupted & obeyed
        rig.check_halted(halted)

        rig.recover([cell for cell in halted if cell.reaction is not R.CANCEL])
        rig.check_halted(halted)

        rig.start_main_node("n2")
        rig.node.drain("a deploy")
        rig.hw.start("last", kind=Plain, task=str(S.DONE))
        rig.hw.result("last", timeout=PATIENCE_S)
        rig.check_halted(halted)


def test_a_failing_agent_obeys_each_command(headwater_kafka, tmp_path):
    visit(headwater_kafka, tmp_path, [Cell(S.FAILING, command) for command in COMMANDS])


@pytest.mark.long
def test_a_steal_asks_again_if_the_node_takes_the_agent_back(
    headwater_kafka, tmp_path, monkeypatch
):
    cell, ask = Cell(S.WAITING, "restore"), lifetime._ask_for_release

    def ask_and_stall(context, head):
        def is_back():
            now = context.recovery.recover_or_empty(head.agent_id).head
            return now.owned and now.epoch > head.epoch

        with monkeypatch.context() as impatient:
            impatient.setattr(reclaim, "_UNCLAIMED_S", 0.0)
            ask(context, head)
            eventually(is_back, PATIENCE_S, "the node takes it back")
        monkeypatch.setattr(lifetime, "_ask_for_release", ask)

    with Rig(headwater_kafka, tmp_path, [cell]) as rig:
        rig.arrange()
        monkeypatch.setattr(lifetime, "_ask_for_release", ask_and_stall)
        monkeypatch.setattr(start_stop, "patience_s", lambda *_: 0.5)
        rig.hw.open(cell.name, claim="steal").release()


@pytest.mark.long
def test_a_repeated_start_keeps_the_pause_of_an_agent_whose_node_has_left(
    headwater_kafka, tmp_path
):
    cell = Cell(S.PAUSED, "pause")
    with Rig(headwater_kafka, tmp_path, [cell]) as rig:
        rig.arrange()
        rig.node.drain("a deploy")
        rig.hw.start(cell.name, kind=cell.kind)
        assert rig.hw.status(cell.name) == "paused"
        rig.start_main_node("n2")
        eventually(lambda: rig.hw.locate(cell.name).node_id == "n2", PATIENCE_S, "it is claimed")
        rig.cli("resume", cell.name)
        rig.await_situations({cell.name: S.WAITING})


def test_a_resume_is_not_acknowledged_if_the_agent_moves_before_kafka_has_its_route(
    headwater_kafka, tmp_path, monkeypatch
):
    cell, delayed, has_moved = Cell(S.PAUSED, "pause"), [], threading.Event()
    with Rig(headwater_kafka, tmp_path, [cell]) as rig:
        rig.arrange()
        rig.start_main_node("n2")
        control = rig.enter_context(closing(CommandClient(rig.config, "operator")))
        outbox = rig.node.outbox
        dispatch, confirm = outbox._dispatch, outbox.confirm

        def delay_status(topic, key, send):
            if key != cell.name:
                return dispatch(topic, key, send)
            delayed.append((topic, key, send))
            return None

        def confirm_after_move(_reports):
            assert has_moved.wait(PATIENCE_S)
            return confirm([dispatch(*each) for each in delayed])

        monkeypatch.setattr(outbox, "_dispatch", delay_status)
        monkeypatch.setattr(outbox, "confirm", confirm_after_move)
        eventually(lambda: rig.node.fleet.peer("n2"), PATIENCE_S, "n1 knows of n2")
        resume = control.command("n1", CommandKind.RESUME, [(cell.name, "")])
        answer = rig.pool.submit(control.ask, [resume], PATIENCE_S)
        eventually(lambda: delayed, PATIENCE_S, "n1 resumes it")
        (moved,) = rig.node.handover.move_to("n2", [rig.node.host.slots[cell.name]], 0.0, None)
        has_moved.set()

        assert moved.ok
        (outcome,) = answer.result().outcomes
        assert outcome.detail.get("absent"), "the caller must repeat it on the next node"


def test_a_node_that_reads_routes_late_keeps_only_a_pause_that_still_holds(
    headwater_kafka, tmp_path, monkeypatch
):
    cell = Cell(S.PAUSED, "pause")
    with Rig(headwater_kafka, tmp_path, [cell]) as rig:
        rig.arrange()
        host, paused = rig.node.host, rig.hw.locate(cell.name)
        monkeypatch.setattr(host.routes, "known", lambda _: paused)

        def is_paused_after_claim():
            host.release(host.slots[cell.name], 0.0, None, "")
            rig.node.orphans.claim([paused], "it was orphaned")
            return host.slots[cell.name].paused

        assert is_paused_after_claim()
        rig.cli("resume", cell.name)
        assert not is_paused_after_claim()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_each_command_does_its_job_in_each_situation(headwater_kafka, tmp_path):
    cells = [Cell(*each) for each in product([*S, *CONDITIONS], COMMANDS)]
    visit(headwater_kafka, tmp_path, cells)
