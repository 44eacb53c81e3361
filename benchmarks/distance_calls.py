"""The calls and commands whose round trips `distance` and the simulator count."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

from benchmarks.distance_agents import TOPIC, Expense
from benchmarks.year_fill import labels_of, name_of
from headwater import Client, ResultTimeout
from headwater.log.checkpoints import Checkpoint

EXEMPT = {
    "clear_failure": "reads a partition of `recovery`, so the number of failures decides",
    "derive": "sends no request",
    "predict_fleet": "reads the whole index, so the number of agents decides",
    "report_failure": "reads a partition of `recovery`, as `clear_failure` does",
    "states": "a stream in a consumer group, which `bench feed` measures",
}
"""The client's public methods that have no row."""
_FIRST_OLD = 10
"""The simulator wakes the agents before it."""

Preparation = Callable[[Client, str], Any]
"""Makes the agent with an id, on another connection than the measured one."""


def _nothing(hw: Client, name: str) -> None:
    pass


def waiting(hw: Client, name: str) -> None:
    """A hosted agent that waits on its node."""
    hw.start(name, kind=Expense)


def _old(hw: Client, name: str) -> str:
    """An agent of the same partition that only the index's pages lead to."""
    partition_of = hw._recovery.partition_of
    olds = map(name_of, count(_FIRST_OLD))
    return next(each for each in olds if partition_of(each) == partition_of(name))


def _finished(hw: Client, name: str) -> None:
    hw.start(name, kind=Expense, task="end")
    hw.result(name, timeout=120)


def _changed(hw: Client, name: str) -> None:
    with hw.agent(name) as agent, agent.change() as state:
        state.step += 1


def _plain(hw: Client, name: str) -> None:
    for _ in range(2):
        _changed(hw, name)


def _queued_turn(hw: Client, name: str) -> None:
    """Its state is that of a chat before the first step."""
    _plain(hw, name)
    hw.send(name, "hello")


def _checkpointed(hw: Client, name: str) -> Checkpoint:
    _plain(hw, name)
    return hw.checkpoint(name)


def _exported(hw: Client, name: str) -> bytes:
    return hw.export_checkpoint(f"{name}-origin", _checkpointed(hw, f"{name}-origin").checkpoint_id)


def _restored(hw: Client, name: str) -> None:
    _plain(hw, name)
    hw.restore(name, 1)


def _scheduled(hw: Client, name: str) -> None:
    hw.schedule(name, kind=Expense, cron="0 0 29 2 *")


def _paused_schedule(hw: Client, name: str) -> None:
    _scheduled(hw, name)
    hw.pause_schedule(name)


def _time_out(hw: Client, name: str) -> None:
    with suppress(ResultTimeout):
        hw.result(name, timeout="1ms")


def _transact(hw: Client, name: str) -> None:
    with hw.transaction() as transaction:
        transaction.change(name).step += 1


def _reconstruct(hw: Client, name: str) -> None:
    hw.derive(name, lambda _: {}, agents=[name_of(0)])
    hw.reconstruct([name])


def _emergency(hw: Client, name: str) -> None:
    with hw.agent(name, claim=None):
        hw.emergency("distance")


@dataclass(frozen=True, slots=True)
class MeasuredCall:
    """``run`` gets a client, an id, and the result of ``prepare`` unless that is None. ``end`` gets
    the result of ``run``, and is not measured.
    """

    prepare: Preparation
    run: Callable[..., Any]
    end: Callable[[Any], object] = lambda _: None
    reads_all_partitions: bool = False


def _listing(run: Callable[[Client], Any], prepare: Preparation = _nothing) -> MeasuredCall:
    return MeasuredCall(prepare, lambda hw, _: run(hw), reads_all_partitions=True)


CALLS = {
    "start": MeasuredCall(_nothing, waiting),
    "status": MeasuredCall(waiting, Client.status),
    "get": MeasuredCall(waiting, Client.get),
    "send": MeasuredCall(waiting, lambda hw, name: hw.send(name, 1, topic="note")),
    "call": MeasuredCall(waiting, lambda hw, name: hw.call(name, 1, topic=TOPIC, timeout=120)),
    "result": MeasuredCall(_finished, Client.result),
    "cancel": MeasuredCall(waiting, Client.cancel),
    "delete": MeasuredCall(_finished, Client.delete),
    "agents": _listing(lambda hw: list(hw.agents(waiting_for=TOPIC, limit=10))),
    "agents_by_label": _listing(lambda hw: list(hw.agents(labels=labels_of(0)))),
    "get_old": MeasuredCall(_old, lambda hw, _, old: hw.get(old)),
    "status_old": MeasuredCall(_old, lambda hw, _, old: hw.status(old)),
    "result_old": MeasuredCall(_old, lambda hw, _, old: _time_out(hw, old)),
    "get_strong": MeasuredCall(waiting, lambda hw, name: hw.get(name, level="strong", timeout=60)),
    "result_timeout": MeasuredCall(waiting, _time_out),
    "inbox": MeasuredCall(waiting, Client.inbox),
    "redeliver": MeasuredCall(waiting, Client.redeliver),
    "wake": MeasuredCall(waiting, Client.wake),
    "stop": MeasuredCall(waiting, Client.stop),
    "labels": MeasuredCall(waiting, Client.labels),
    "set_labels": MeasuredCall(waiting, lambda hw, name: hw.set_labels(name, {"team": "a"})),
    "locate": MeasuredCall(waiting, Client.locate),
    "routes": _listing(lambda hw: next(hw.routes())),
    "watch": MeasuredCall(waiting, lambda hw, name: next(hw.watch(name))),
    "open": MeasuredCall(_plain, Client.open, lambda session: session.release()),
    "open_many": MeasuredCall(
        _plain, lambda hw, name: list(hw.open_many([name])), lambda got: got[0].session.release()
    ),
    "agent": MeasuredCall(_plain, _changed),
    "transaction": MeasuredCall(_plain, _transact),
    "shared": MeasuredCall(_nothing, lambda hw, name: hw.shared(name).write(count=1)),
    "recover": MeasuredCall(_plain, Client.recover),
    "recover_many": MeasuredCall(_plain, lambda hw, name: list(hw.recover_many([name]))),
    "schedule": MeasuredCall(_nothing, _scheduled),
    "schedules": _listing(Client.schedules, _scheduled),
    "pause_schedule": MeasuredCall(_scheduled, Client.pause_schedule),
    "resume_schedule": MeasuredCall(_paused_schedule, Client.resume_schedule),
    "delete_schedule": MeasuredCall(_scheduled, Client.delete_schedule),
    "predict": MeasuredCall(_plain, Client.predict, reads_all_partitions=True),
    "at": MeasuredCall(_plain, lambda hw, name: hw.at(name, 1)),
    "snapshots": MeasuredCall(_plain, Client.snapshots),
    "diff": MeasuredCall(_plain, lambda hw, name: hw.diff(name, 1, 2)),
    "fork": MeasuredCall(_plain, lambda hw, name: hw.fork(name, 1, f"{name}-fork")),
    "restore": MeasuredCall(_plain, lambda hw, name: hw.restore(name, 1)),
    "before_restore": MeasuredCall(_restored, Client.before_restore),
    "undo_restore": MeasuredCall(_restored, Client.undo_restore),
    "checkpoint": MeasuredCall(_plain, Client.checkpoint),
    "checkpoints": MeasuredCall(_restored, Client.checkpoints),
    "checkpoint_policy": MeasuredCall(_plain, Client.checkpoint_policy),
    "set_checkpoint_policy": MeasuredCall(_plain, Client.set_checkpoint_policy),
    "delete_checkpoint": MeasuredCall(
        _checkpointed, lambda hw, name, made: hw.delete_checkpoint(name, made.checkpoint_id)
    ),
    "export_checkpoint": MeasuredCall(
        _checkpointed, lambda hw, name, made: hw.export_checkpoint(name, made.checkpoint_id)
    ),
    "import_checkpoint": MeasuredCall(
        _exported, lambda hw, name, data: hw.import_checkpoint(data, name)
    ),
    "emergency": MeasuredCall(_plain, _emergency),
    "rehearse": MeasuredCall(
        _plain, lambda hw, name: list(hw.rehearse([name], lambda state, event: event.apply(state)))
    ),
    "repair": MeasuredCall(_plain, Client.repair),
    "reconstruct": MeasuredCall(_plain, _reconstruct),
    "stop_turn": MeasuredCall(_queued_turn, Client.stop_turn),
}

COMMANDS: dict[str, tuple[Preparation, str]] = {
    "cli_start": (_nothing, "start {} --kind Expense --yes"),
    "cli_start_task": (_nothing, "start {} --kind Expense --task end --yes"),
    "cli_send": (waiting, "send {} 1 --topic note"),
    "cli_result": (_finished, "result {}"),
    "cli_stop": (waiting, "stop {} --yes"),
    "cli_cancel": (waiting, "cancel {} --yes"),
    "cli_pause": (waiting, "pause {} --yes"),
    "cli_resume": (waiting, "resume {} --yes"),
    "cli_wake": (waiting, "wake {} --yes"),
    "cli_delete": (_finished, "delete {} --yes"),
    "cli_agents": (_nothing, f"agents --waiting-for {TOPIC} --limit 10"),
    "cli_show": (waiting, "show {}"),
    "cli_inbox": (waiting, "inbox {}"),
    "cli_history": (waiting, "history {}"),
    "cli_locate": (waiting, "locate {}"),
    "cli_nodes": (_nothing, "nodes"),
    "cli_failures": (_nothing, "failures"),
}
"""The arguments of ``headwater``, with a place for the id."""
