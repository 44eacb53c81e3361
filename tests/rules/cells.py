"""Visits the cells of the table: an agent is put into each situation, and meets each event."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import headwater
from headwater import Done, Failed, HostedAgent, Wait
from headwater.errors import (
    AgentCancelled,
    AgentFailed,
    AgentNotFound,
    AgentOwned,
    ConfigError,
    HeadwaterError,
    ResultTimeout,
)
from headwater.fleet.routes.status import STATUSES
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation
from headwater.log.messages.inboxes import SourcePosition
from headwater.producer.messages.inboxes import new_message
from tests.rules.stages import Script, attempt

S, E, R = Situation, LifeEvent, Reaction
ONLY_ON_NODES = {S.ABANDONED, S.PENDING, S.READ_ONLY, S.DOWN, S.LIMITED}
UNHOSTED = {S.ABSENT, S.IDLE, S.OPEN, S.ABANDONED}
WOKEN = S.SLEEPING, S.WAITING
AFTER_RESTORE = {S.ABANDONED: S.IDLE, S.DOWN: S.PENDING, S.READ_ONLY: S.WAITING}
SLEEP_S = 3600
DUE_S = 90
QUOTA = headwater.Limit("quota", rate="1/24h")


class Probe(HostedAgent):
    """Its task says how its steps end. Its messages show all that it has noticed."""

    def step(self, agent):
        task, due_s = agent.state.task, agent.state.data.get("due_s")
        if error := {S.FAILING: ConnectionError, S.EXHAUSTED: ConfigError}.get(task):
            raise error("the shop is closed")
        while task == S.LIMITED:
            with QUOTA:
                pass
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())
            if due_s and agent.now().timestamp() >= due_s:
                state.messages.append("event")
                state.data["due_s"] = due_s = None
        ends = {S.RUNNING: timedelta(seconds=1), S.DONE: Done(7), S.FAILED: Failed("no")}
        return ends.get(task) or Wait("*", due_s and datetime.fromtimestamp(due_s, UTC))


KINDS = {
    S.PENDING: type("Unrun", (Probe,), {}),
    S.QUEUED: type("Single", (Probe,), {"max_running": 1}),
    S.SLEEPING: type("Sleeper", (Probe,), {}),
    S.DOWN: type("Stranded", (Probe,), {}),
    S.CANCELLING: type("Cleaner", (Probe,), {"on_cancel": Probe.step}),
}


def script(events):
    """Visits these columns, which commas separate."""
    nodes = {
        "node-a": ((Probe, KINDS[S.QUEUED], KINDS[S.CANCELLING]), None),
        "node-sleep": ((KINDS[S.SLEEPING],), 1),
        "node-down": ((KINDS[S.DOWN],), None),
    }
    run = partial(visit, [LifeEvent(each) for each in events.split(",")])
    return Script(run, (Probe, *KINDS.values()), SLEEP_S, nodes)


def visit(events, stage):
    """Returns the cells that it has checked."""
    situations = [each for each in S if stage.has_nodes or each not in ONLY_ON_NODES]
    cells = {f"{each}/{event}": (each, event) for event in events for each in situations}
    due_s = stage.now_s() + DUE_S + (0 if stage.has_nodes else SLEEP_S)
    _sessions = arrange(stage, cells, due_s)  # their agents are owned while these are referenced
    before = {name: look(stage, name) for name in cells}
    wrong = [f"{n} is {e.situation}" for n, e in before.items() if e.situation != cells[n][0]]
    assert not wrong, wrong
    assert E.DUE_TIME not in events or stage.now_s() < due_s
    answers = {name: attempt(apply, stage, name, *cell) for name, cell in cells.items()}
    if E.NODE_DEATH in events:
        stage.crash()
        stage.advance(40)  # a node claims the agents last that may have crashed it
    stage.advance(5 + max(0, due_s - stage.now_s()) * (E.DUE_TIME in events))
    after = {name: look(stage, name) for name in cells}
    wrong = [
        f"{name} should {RULES[cell]}: {before[name]} -> {answers[name]!r} -> {after[name]}"
        for name, cell in cells.items()
        if not follows(*cell, before[name], answers[name], after[name])
    ]
    assert not wrong, "\n".join(wrong)
    check_agreement(stage, {name: each.situation for name, each in after.items()})
    return list(cells)


def arrange(stage, cells, due_s):
    hw = stage.hw

    def each_in(*situations):
        return [name for name, (situation, _) in cells.items() if situation in situations]

    for name in each_in(*set(S) - {S.ABSENT}):
        create(hw, name, *cells[name], due_s)
    stage.occupy(KINDS[S.QUEUED])
    for name in each_in(S.SLEEPING):
        hw.start(name, kind=KINDS[S.SLEEPING])
    stage.advance(1 if stage.has_nodes else SLEEP_S)
    for name in each_in(*set(S) - UNHOSTED):
        hw.start(name, kind=KINDS.get(cells[name][0], Probe))
    stage.advance(4)
    acts = {S.PAUSED: stage.pause, S.STOPPED: hw.stop, S.QUARANTINED: stage.quarantine}
    acts |= {S.CANCELLING: hw.cancel, S.CANCELLED: hw.cancel}
    for name in each_in(*acts):
        acts[cells[name][0]](name)
    sessions = [hw.open(name, claim="steal") for name in each_in(S.OPEN, S.BORROWED)]
    if stage.has_nodes:
        stage.command("node", "command", "node-a", "read-only", *each_in(S.READ_ONLY))
        stage.sim.process("program", partial(abandon, stage, each_in(S.ABANDONED)))
        stage.kill("node-down")
    stage.advance(6)
    return sessions


def create(hw, name, situation, event, due_s):
    with hw.agent(name) as agent:
        with agent.change() as state:
            state.task, state.status = str(situation), "first"
        with agent.change() as state:
            state.status, state.data["due_s"] = "second", due_s if event is E.DUE_TIME else None
        if event is E.REDELIVERY:
            hw.send(name, "event")
            for _ in range(3):
                with suppress(ZeroDivisionError), agent.change() as state:
                    state.step = len(state.inbox.take()) // 0


def abandon(stage, names):
    _sessions = list(headwater.Client(stage.config("program")).open_many(names))
    stage.sim.die()


def apply(stage, name, situation, event):
    hw, kind = stage.hw, KINDS.get(situation, Probe)
    timeout = 0.2 if RULES[situation, event] is R.WAIT else 10
    letter = (
        new_message(stage.life.recovery.types, "event", "", None, "", 0),
        SourcePosition("t", 0),
    )
    return {
        E.START: lambda: hw.start(name, kind=kind),
        E.MESSAGE: lambda: hw.send(name, "event"),
        E.RECORD: lambda: stage.life.deliveries.deliver(name, kind, [letter]),
        E.REDELIVERY: lambda: hw.redeliver(name),
        E.STOP: lambda: hw.stop(name, timeout=timeout),
        E.PAUSE: lambda: stage.pause(name),
        E.CANCEL: lambda: hw.cancel(name, timeout=timeout),
        E.FORK: lambda: look(stage, hw.fork(name, hw.get(name).version, f"copy {name}").agent_id),
        E.RESTORE: lambda: hw.restore(name, 1, timeout=timeout),
        E.EXPIRY: lambda: stage.expire(name),
        E.DELETION: lambda: hw.delete(name, timeout=timeout),
        E.RESULT: lambda: hw.result(name, timeout=0),
        # These two come to all agents at once.
        E.DUE_TIME: lambda: None,
        E.NODE_DEATH: lambda: None,
    }[event]()


def look(stage, name):
    found = stage.life.recovery.recover_or_empty(name)
    exists, document = found.head.exists, found.agent.document
    return SimpleNamespace(
        situation=stage.life.statuses.situation(name) if exists else S.ABSENT,
        mark=document["status"],
        noticed=len(document["messages"]),
        unread=sum(not each.set_aside for each in stage.hw.inbox(name)) if exists else 0,
        version=found.version,
        owner=found.head.incarnation.hex() if found.head.owned else "",
    )


def follows(situation, event, before, answer, after):
    """Whether what happened is the cell's reaction."""
    reaction, is_woken = RULES[situation, event], (situation, after.situation) == WOKEN
    now = situation if is_woken else after.situation
    stays = now == situation
    errors = {R.REFUSE: HeadwaterError, R.WAIT: AgentOwned | ResultTimeout, R.RAISE: AgentFailed}
    if reaction in errors:
        has_waited = isinstance(answer, errors[R.WAIT])
        is_right = isinstance(answer, errors[reaction]) and has_waited == (reaction is R.WAIT)
        return is_right and after == before
    restored = S.STOPPED if situation in (S.DONE, S.FAILED) else situation
    restored = AFTER_RESTORE.get(situation, restored)
    moved = S.WAITING if situation in (S.DOWN, S.READ_ONLY) else situation
    outcomes = {
        R.IGNORE: lambda: after == before,
        R.BEGIN: lambda: now == S.WAITING and after.noticed == (event is E.RECORD),
        R.RESUME: lambda: now == S.WAITING,
        R.KEEP: lambda: stays and (after.noticed, after.unread) == (0, event is not E.DUE_TIME),
        R.STEP: lambda: stays and (after.noticed, after.unread) == (1, 0),
        R.REOPEN: lambda: stays and (after.noticed, after.unread) == (1, 0),
        R.STOP: lambda: now == S.STOPPED,
        R.PAUSE: lambda: now == S.PAUSED,
        R.CANCEL: lambda: now == S.CANCELLED,
        R.COPY: lambda: after == before and (answer.situation, answer.mark) == (S.IDLE, "second"),
        R.RESTORE: lambda: (now, after.mark) == (restored, "first"),
        R.DELETE: lambda: now == S.ABSENT,
        R.MOVE: lambda: now == moved and after.owner not in ("", before.owner),
        R.RETURN: lambda: answer == 7,
    }
    return not isinstance(answer, HeadwaterError) and outcomes[reaction]()


def check_agreement(stage, situations):
    """``status``, listings, ``result``, the command line and the console say the same."""
    hw = stage.hw
    statuses = {name: STATUSES[each] for name, each in situations.items() if each != S.ABSENT}
    readers = {"status": {name: hw.status(name) for name in statuses}}
    # The filter for "failed" includes "cancelled", which comes later.
    readers["filter"] = {n: each for each in headwater.LifeStatus for n in hw.agents(status=each)}
    if stage.has_nodes:
        rows = json.loads(stage.cli("agents", "--json")[1])
        readers |= {"cli": {r["agent_id"]: r["status"] for r in rows}, "console": stage.console()}
    for reader, found in readers.items():
        wrong = {n: found.get(n) for n in situations if found.get(n) != statuses.get(n)}
        assert not wrong, (reader, wrong)
    ends = {R.REFUSE: (AgentNotFound, 3), R.WAIT: (ResultTimeout, 5), R.RAISE: (AgentFailed, 1)}
    for name, situation in situations.items():
        wanted, code = ends.get(RULES[situation, E.RESULT], (int, 0))
        answer = attempt(hw.result, name, timeout=0)
        assert isinstance(answer, wanted), (name, answer)
        assert isinstance(answer, AgentCancelled) == (situation == S.CANCELLED), (name, answer)
        assert ("shop is closed" in str(answer)) == (situation in (S.FAILING, S.EXHAUSTED)), name
        if wanted is ResultTimeout:
            assert f"status: {statuses[name]}" in str(answer), (name, answer)
        if stage.has_nodes:
            assert stage.cli("result", name, "--timeout", "1ms")[0] == code, name
