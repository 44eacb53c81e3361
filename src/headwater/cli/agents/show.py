"""Commands that inspect agents: ``agents``, ``show``, ``history``, ``diff`` and ``snapshots``."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.agents.results import label_option, status_option
from headwater.cli.connection import reading
from headwater.cli.errors import Exit, NoTopics
from headwater.cli.options import (
    MOMENT,
    MomentCommand,
    agent_argument,
    count_given,
    json_option,
    long_option,
    number_option,
    step_and_label_options,
)
from headwater.cli.output import (
    counted,
    echo,
    emit_columns,
    emit_exactly,
    emit_fields,
    emit_json,
    emit_text,
    emit_value,
    local_time,
    record_json,
    say,
    size,
)
from headwater.diagnostics.text import shell_word

if TYPE_CHECKING:
    from headwater.fleet.routes.status import LifeStatus
    from headwater.log.fold import Head
    from headwater.log.lifecycle.timeline import Activity
    from headwater.log.snapshots.encoding import IndexEntry
    from headwater.recovery import Recovered
    from headwater.recovery.history.snapshots import SnapshotInfo
    from headwater.recovery.predict import FleetPrediction, Prediction
    from headwater.recovery.replay import Entry
    from headwater.state.compare import Difference, Place


@dataclass(frozen=True, slots=True, kw_only=True)
class _Row:
    partition: int
    entry: IndexEntry
    status: LifeStatus
    owner_gone: bool
    labels: dict[str, str]
    prediction: Prediction | None = None

    @property
    def snapshot_bytes(self) -> int:
        return sum(pointer.size for pointer in self.entry.snapshots)


_SORT_KEYS: dict[str, Callable[[_Row], Any]] = {
    "id": lambda row: row.entry.head.agent_id,
    "version": lambda row: -row.entry.head.version,
    "bytes": lambda row: -row.snapshot_bytes,
    "rto": lambda row: -row.prediction.seconds if row.prediction else 0,
}


@click.command()
@long_option
@click.option(
    "--sort",
    type=click.Choice(list(_SORT_KEYS)),
    default="id",
    help="Sort by id, or largest first; rto is the predicted recovery time.",
)
@label_option(
    "Only agents with this label; NAME alone: with any value. Repeat for more.", selects=True
)
@status_option
@click.option("--kind", metavar="NAME", help="Only hosted agents of this kind.")
@click.option(
    "--waiting-for",
    metavar="TOPIC",
    multiple=True,
    help="Only agents that wait for a message of this name. Repeat for any of several.",
)
@number_option("--limit", None, "Only the first N, in the order of their ids.")
@click.option("--after", metavar="ID", default="", help="Only agents whose ids follow this one.")
@json_option
def agents(long: bool, sort: str, as_json: bool, **filters: Any) -> None:
    """List the agents.

    OWNER is the process that owns the agent, or "-"; "(gone)" says that its lease has expired, so
    that another process can claim the agent. With --sort rto or --json, also predicts how long
    recovering each agent would take, which takes a second to measure.

    STATUS is that of the agent's life. Hosted agents are pending (no node has claimed it), running,
    waiting, failing (its last step failed), read only, down (its node is dead), paused, stopped,
    quarantined, cancelling, cancelled, done or failed. Others are owned, owner gone or idle.
    --status failed also lists the cancelled ones.
    """
    rows, fleet = _rows(**filters, predicting=as_json or sort == "rto")
    rows.sort(key=lambda row: (_SORT_KEYS[sort](row), row.entry.head.agent_id))
    if as_json:
        emit_json([_agent_json(row) for row in rows])
    elif rows:
        columns = _PREDICTED if fleet else _SHORT
        if long:
            columns = f"{_LONG} {_PREDICTION}" if fleet else _LONG
        emit_columns(f"{columns} STATUS", map(_agent_cells, rows), _NUMBERS)
        if fleet is not None:
            say(
                f"recovering all of them takes about {fleet.seconds:.3g} s and reads "
                f"{counted(fleet.records, 'record')}, {size(fleet.size_bytes)} of snapshots"
            )
    else:
        say("no agents")


def _rows(
    *,
    labels: dict[str, Any],
    statuses: frozenset[LifeStatus],
    kind: str | None,
    waiting_for: tuple[str, ...],
    limit: int | None,
    after: str,
    predicting: bool,
) -> tuple[list[_Row], FleetPrediction | None]:
    from headwater.fleet.routes.status import stages_of
    from headwater.lifecycle.queries.finder import FIRST_BATCH, Selection
    from headwater.lifecycle.queries.status import StatusReader
    from headwater.recovery.calibrate import Predictor
    from headwater.state.runtime.lifecycle import as_selector

    try:
        # Predict for a client that follows the index, as every node does.
        with reading(follow_index=predicting) as recovery:
            reader, kinds = StatusReader(recovery), () if kind is None else [kind]
            selection = Selection(
                labels=as_selector(labels),
                kinds=kinds,
                stages=stages_of(statuses),
                built_in=False,
                waits=frozenset(waiting_for),
            )
            first = FIRST_BATCH if limit is None or statuses else min(limit + 1, FIRST_BATCH)
            listed = reader.in_order(reader.finder.sorted(selection, after), first)
            matches = (each for each in listed if not statuses or each.status in statuses)
            found = list(islice(matches, limit))
            if next(matches, None) is not None:
                say(f"more agents follow: --after {shell_word(found[-1].entry.head.agent_id)}")
            entries = [each.entry for each in found]
            fleet = Predictor(recovery).fleet(entries) if predicting and entries else None
            predictions = fleet.agents if fleet else [None] * len(entries)
            return [
                _Row(
                    partition=recovery.partition_of(each.entry.head.agent_id),
                    entry=each.entry,
                    labels=each.labels,
                    status=each.status,
                    owner_gone=each.owner_gone,
                    prediction=prediction,
                )
                for each, prediction in zip(found, predictions, strict=True)
            ], fleet
    except NoTopics as error:
        say(str(error))
        return [], None


def _agent_json(row: _Row) -> dict[str, Any]:
    assert row.prediction is not None
    return {
        **_head_json(row.entry.head),
        "status": row.status.value,
        "owner_gone": row.owner_gone,
        "labels": row.labels,
        "partition": row.partition,
        "snapshots": len(row.entry.snapshots),
        "snapshot_bytes": row.snapshot_bytes,
        "predicted_ms": round(row.prediction.seconds * 1000, 3),
        "predicted_bytes": row.prediction.size_bytes,
        "predicted_records": row.prediction.records,
    }


def _head_json(head: Head) -> dict[str, Any]:
    names = "agent_id version epoch session_id request_id sequence updated_at node_id lease_ms hash"
    return {**record_json(head, names), "owner": head.node_id if head.owned else None}


_PREDICTION = "RTO_MS READS READ_BYTES"
_SHORT = "ID VERSION OWNER SESSION UPDATED"
_PREDICTED = f"ID VERSION OWNER {_PREDICTION}"
_LONG = "ID VERSION EPOCH OWNER SESSION REQUEST SEQUENCE UPDATED SNAPSHOTS BYTES PARTITION HEAD"
_NUMBERS = f"VERSION EPOCH SEQUENCE SNAPSHOTS PARTITION BYTES {_PREDICTION}"


def _agent_cells(row: _Row) -> dict[str, object]:
    head, prediction = row.entry.head, row.prediction
    cells: dict[str, object] = {
        "ID": head.agent_id,
        "VERSION": head.version,
        "EPOCH": head.epoch,
        "OWNER": f"{head.node_id}{' (gone)' if row.owner_gone else ''}" if head.owned else "-",
        "SESSION": head.session_id or "-",
        "REQUEST": head.request_id or "-",
        "SEQUENCE": head.sequence,
        "UPDATED": local_time(head.updated_at),
        "SNAPSHOTS": len(row.entry.snapshots),
        "BYTES": size(row.snapshot_bytes),
        "PARTITION": row.partition,
        "HEAD": head.hash.hex()[:16],
        "STATUS": row.status.value,
    }
    if prediction is not None:
        cells["RTO_MS"] = f"{prediction.seconds * 1000:.1f}"
        cells["READS"] = prediction.records
        cells["READ_BYTES"] = size(prediction.size_bytes)
    return cells


@click.command()
@agent_argument()
@click.option(
    "--field",
    metavar="PATH",
    help="Only this part of the state, such as status, data.plan or messages[-1].content.",
)
@click.option(
    "--at",
    "moment",
    type=MOMENT,
    metavar="MOMENT",
    help="The state at a version (42), a time ('10m ago'), a checkpoint or a snapshot.",
)
@step_and_label_options()
@json_option
def show(
    agent_id: str,
    field: str | None,
    moment: Any,
    step: int | None,
    label: str | None,
    as_json: bool,
) -> None:
    """Show an agent's state, current or past.

    With --json, values without a JSON type are tagged: {"$datetime": "2026-01-02T03:04:05+00:00"}.
    """
    from headwater.diagnostics.text import encodable
    from headwater.ext.graph_threads.messages import thread_messages
    from headwater.state.runtime.chat_messages import turn_messages
    from headwater.state.runtime.journal import is_function
    from headwater.state.runtime.lifecycle import wait_of
    from headwater.state.tagged import to_tagged
    from headwater.state.values.conversion import NO_TYPES

    if (choices := count_given(moment, step, label)) > 1:
        raise click.UsageError("pass only one of --at, --step and --label")
    is_past = choices == 1
    found = _recover(agent_id, {"moment": moment, "step": step, "label": label} if is_past else {})
    document = NO_TYPES.load(found.agent.document)
    beside: dict[str, Any] = {}
    if agent_id.startswith("langgraph/") and (thread := thread_messages(found.state)) is not None:
        beside["messages"] = thread
    if is_function(document):
        beside["turn_messages"] = NO_TYPES.load(turn_messages(found.agent.document))
    if field is not None:
        value = look_up(document | beside, field)
        if as_json:
            emit_json(to_tagged(value))
        elif isinstance(value, str) and not sys.stdout.isatty():
            emit_exactly(encodable(value))
        else:
            emit_value(value)
    elif as_json:
        emit_json(
            {
                **(record_json(found, _PAST) if is_past else _head_json(found.head)),
                **record_json(found, "state_hash inapplicable"),
                "state": to_tagged(document),
                **to_tagged(beside),
            }
        )
    else:
        fields = _head_fields(found.head)
        # Only id and version of a past head are certain.
        emit_fields(fields[:2] if is_past else fields)
        emit_fields([("state", found.state_hash.hex())])
        echo()
        emit_value(beside if "messages" in beside else document)
        if added := beside.get("turn_messages"):
            _emit_turn(added, is_waiting=wait_of(found.agent.document) is not None)


def _emit_turn(messages: list[Any], *, is_waiting: bool) -> None:
    echo()
    echo(f"The unfinished turn has added {counted(len(messages), 'message')}.")
    if not is_waiting:
        echo("Any that followed its last wait may be missing.")
    if None in messages:
        echo("None stands for one that is too large, or cannot be stored.")
    emit_value({"turn_messages": messages})


_PAST = "agent_id version warnings"


def _recover(agent_id: str, past: dict[str, Any]) -> Recovered:
    from headwater.log.records import check_agent_id
    from headwater.recovery.history.time_travel import select

    check_agent_id(agent_id)
    with reading() as recovery:
        found = select(recovery, agent_id, **past).recovered if past else recovery.recover(agent_id)
    for warning in found.warnings:
        say(warning)
    return found


def _head_fields(head: Head) -> list[tuple[str, object]]:
    return [
        ("agent", head.agent_id),
        ("version", head.version),
        ("epoch", head.epoch),
        ("owner", f"{head.node_id} (lease {head.lease_ms} ms)" if head.owned else "-"),
        ("session", head.session_id),
        ("request", head.request_id or "-"),
        ("sequence", head.sequence),
        ("updated", f"{local_time(head.updated_at)} by {head.node_id}"),
        ("head", head.hash.hex()),
    ]


def look_up(value: Any, path: str) -> Any:
    """The part of ``value`` at ``path``: keys after dots, positions in brackets.

    Keys may contain dots and brackets: the longest matching key is used.
    """
    from headwater.state.values.objects import StoredObject

    rest = path
    while rest:
        if isinstance(value, StoredObject):
            value = value.fields
        if isinstance(value, dict):
            value = {f"[{k}]" if type(k) is int else str(k): item for k, item in value.items()}
            rest = rest.removeprefix(".")
            matching = [key for key in value if _starts_with(rest, key)]
            if not matching:
                raise _not_in_state(path, f"the keys there are {', '.join(map(repr, value))}")
            key = max(matching, key=len)
            value, rest = value[key], rest[len(key) :]
        elif isinstance(value, list | tuple) and rest.startswith("["):
            number, closed, rest = rest[1:].partition("]")
            try:
                value = value[int(number)]
            except ValueError, IndexError:
                raise _not_in_state(path, f"there are {counted(len(value), 'item')}") from None
            if not closed:
                raise _not_in_state(path, "a ] is missing")
        else:
            raise _not_in_state(path, f"a {type(value).__name__} has no {rest!r}")
    return value


def _starts_with(path: str, key: str) -> bool:
    return path.startswith(key) and path[len(key) :][:1] in ("", ".", "[")


def _not_in_state(path: str, why: str) -> click.ClickException:
    error = click.ClickException(f"the state has nothing at {path!r}: {why}")
    error.exit_code = Exit.NOT_FOUND
    return error


@click.command()
@agent_argument()
@number_option("--limit", None, "Only the newest N records.")
@click.option("--timeline", is_flag=True, help="Show what the agent did, in place of records.")
@long_option
@json_option
def history(agent_id: str, limit: int | None, timeline: bool, long: bool, as_json: bool) -> None:
    """Show an agent's log, record by record.

    OUTCOME "admitted" marks the records that make up the agent's history. "repeat" (a duplicate),
    "stale" (written too late), "conflict" (another writer came first) and "undecodable" records
    are ignored. "not applicable": admitted, but the change did not fit the state. "unknown": cannot
    be checked, because earlier records were deleted.

    With --timeline: its steps with their durations, effects, messages, waits and moves, and the
    tracebacks of failed steps.

    Reads the events of the agent's whole partition, which can take a while.
    """
    from headwater.log.records import check_agent_id
    from headwater.recovery.history.checkpoints import head_of
    from headwater.recovery.replay import history as replay

    if timeline:
        _show_timeline(check_agent_id(agent_id), limit, long, as_json)
        return
    with reading() as recovery:
        entries = deque(replay(recovery, check_agent_id(agent_id)), maxlen=limit)
        if not entries:
            version = head_of(recovery, agent_id).version
            say(
                f"agent {agent_id!r} is at version {version}, and none of its records is kept, as "
                "is normal after retention or restore-cluster; see `headwater snapshots`"
            )
    if as_json:
        emit_json([_entry_json(entry) for entry in entries])
    elif entries:
        columns = _HISTORY_LONG if long else _HISTORY
        emit_columns(columns, map(_entry_cells, entries), "OFFSET EPOCH SEQ VERSION")


def _show_timeline(agent_id: str, limit: int | None, long: bool, as_json: bool) -> None:
    from headwater.recovery.history.checkpoints import head_of
    from headwater.recovery.history.timeline import TimelineReader

    with reading() as recovery:
        if not (activities := TimelineReader(recovery, agent_id, limit).read()):
            head_of(recovery, agent_id)
            say(f"agent {agent_id!r}: the events that are kept show no activity")
    if as_json:
        emit_json([record_json(each) for each in activities])
    elif activities:
        columns = "TIME KIND TOOK VERSION NODE WHAT" if long else "TIME KIND TOOK WHAT"
        emit_columns(columns, map(_activity_cells, activities), "TOOK VERSION")
        failed = [each for each in activities if each.traceback]
        for each in failed if long else failed[-1:]:
            emit_text(f"\nThe step of {local_time(each.at)} on {each.node_id}:\n{each.traceback}")


def _activity_cells(activity: Activity) -> dict[str, object]:
    from headwater.log.lifecycle.waits import short_site
    from headwater.state.values.previews import LINE_LENGTH, clipped

    result = (
        clipped(activity.result, LINE_LENGTH) if activity.outcome == "returned" else activity.result
    )
    text = f"{activity.text} -> {result}" if result else activity.text
    text += f" ({short_site(activity.where)})" if activity.where else ""
    return {
        "TIME": local_time(activity.at),
        "KIND": activity.title,
        "TOOK": activity.took or "-",
        "VERSION": activity.version,
        "NODE": activity.node_id or "-",
        "WHAT": "; ".join(filter(None, (activity.error, text))),
    }


_HISTORY = "OFFSET KIND VERSION OUTCOME TIME WHAT"
_HISTORY_LONG = "OFFSET KIND EPOCH SEQ VERSION OUTCOME NODE SESSION TIME WHAT"


def _entry_cells(entry: Entry) -> dict[str, object]:
    change = entry.change
    return {
        "OFFSET": entry.offset,
        "KIND": change.kind if change else "-",
        "EPOCH": change.epoch if change else "-",
        "SEQ": "-" if entry.sequence is None else entry.sequence,
        "VERSION": "-" if entry.version is None else entry.version,
        "OUTCOME": entry.outcome,
        "NODE": change.node_id if change else "-",
        "SESSION": change.session_id if change else "-",
        "TIME": local_time(change.created_at) if change else "-",
        "WHAT": entry.description,
    }


def _entry_json(entry: Entry) -> dict[str, Any]:
    names = "kind epoch node_id session_id request_id created_at digest"
    return {
        **record_json(entry, "offset sequence version outcome description size_bytes"),
        **(record_json(entry.change, names) if entry.change else dict.fromkeys(names.split())),
    }


@click.command(cls=MomentCommand)
@agent_argument()
@click.argument("moments", metavar="[A] [B]", type=MOMENT, nargs=-1)
@step_and_label_options(multiple=True)
@click.option("--long", is_flag=True, help="Show values in full.")
@json_option
def diff(
    agent_id: str,
    moments: tuple[Any, ...],
    step: tuple[int, ...],
    label: tuple[str, ...],
    long: bool,
    as_json: bool,
) -> Exit:
    """Show what changed in an agent's state.

    Compares the states at A and B: each a version (42), a time (2026-03-01T09:00, or "10m ago"), or
    the id of a checkpoint or snapshot. --step and --label can replace one or both; the older state
    then comes first. Headwater's own records, such as those of effects, are left out. Exits with 0
    if the states are the same, with 1 if they differ.
    """
    from headwater.log.records import check_agent_id
    from headwater.recovery.history.time_travel import select
    from headwater.state.compare import compare, without_records

    given: dict[str, tuple[Any, ...]] = {"moment": moments, "step": step, "label": label}
    choices = [{name: value} for name, values in given.items() for value in values]
    if len(choices) != 2:
        raise click.UsageError("name two states, each by a moment, --step or --label")
    check_agent_id(agent_id)
    with reading() as recovery:
        states = [select(recovery, agent_id, **choice).recovered for choice in choices]
    if step or label:  # the order among options and arguments is not known
        states.sort(key=lambda state: state.version)
    before, after = states
    documents = (without_records(each.agent.document) for each in states)
    found = compare(*documents, before=before.version, after=after.version)
    for warning in dict.fromkeys(before.warnings + after.warnings):
        say(warning)
    if as_json:
        emit_json({"agent_id": agent_id, **_difference_json(found)})
    else:
        for colour, line in difference_lines(found, None if long else 100):
            echo(lead=line, fg=colour)
        say(f"version {found.before} to {found.after}: {found.description}")
    return Exit.FAILED if found else Exit.OK


_MARKS = {"added": ("+", "green"), "removed": ("-", "red"), "changed": ("~", "yellow")}


def difference_lines(found: Difference, width: int | None) -> Iterator[tuple[str, str]]:
    """Colour and text of a line for each place that differs, its values cut to ``width``."""
    for place in found.places:
        mark, colour = _MARKS[place.kind]
        name = place.name.encode("unicode_escape").decode("ascii")
        yield colour, f"{mark} {name}: {_values(place, width)}"


def _only_in(members: Iterable[Any], others: Iterable[Any]) -> set[Any]:
    """The difference of two sets, in which 1 and 1.0 are different members."""
    shown = set(map(repr, others))
    return {member for member in members if repr(member) not in shown}


def _values(place: Place, width: int | None) -> str:
    if place.kind == "removed":
        return _short(place.old, width)
    if place.grown is not None:
        return f"... + {_short(place.grown, width)}"
    if type(place.old) is type(place.new) and type(place.old) in (set, frozenset):
        signed = ("-", _only_in(place.old, place.new)), ("+", _only_in(place.new, place.old))
        parts = [f"{sign} {_short(members, width)}" for sign, members in signed if members]
        return " ".join(["...", *parts])
    if place.kind == "added":
        return _short(place.new, width)
    return f"{_short(place.old, width)} -> {_short(place.new, width)}"


def _short(value: Any, width: int | None) -> str:
    # Python's notation distinguishes types, and escapes control characters.
    text = repr(value)
    return text if width is None or len(text) <= width else f"{text[: width - 4]} ..."


def _difference_json(found: Difference) -> dict[str, Any]:
    from headwater.state.tagged import to_tagged

    return {
        "before": found.before,
        "after": found.after,
        "same": not found,
        "description": found.description,
        "places": places_json(found),
        "new_messages": [to_tagged(message) for message in found.new_messages],
    }


def places_json(found: Difference) -> list[dict[str, Any]]:
    """The places that differ as JSON, values tagged as in ``show --json``."""
    from headwater.state.tagged import to_tagged

    return [
        {
            "path": list(place.path),
            "kind": place.kind,
            "old": to_tagged(place.old),
            "new": to_tagged(place.new),
        }
        for place in found.places
    ]


@click.command()
@agent_argument(required=False)
@click.option("--session", metavar="NAME", help="Only snapshots of this session.")
@number_option("--limit", None, "Only the newest N of each session; 10 unless configured.")
@long_option
@json_option
def snapshots(
    agent_id: str | None, session: str | None, limit: int | None, long: bool, as_json: bool
) -> None:
    """List an agent's snapshots.

    Lists what retention keeps, newest first. `show --at`, `diff`, `fork` and `restore` accept the
    ID. READS is the number of records that recovering the snapshot reads. With --session and no
    agent, lists that session across its agents.
    """
    from headwater.log.records import check_agent_id
    from headwater.recovery.history.snapshots import list_snapshots

    if agent_id is not None:
        check_agent_id(agent_id)
    elif session is None:
        raise click.UsageError("give an agent's ID, --session, or both")
    with reading() as recovery:
        found = list_snapshots(recovery, agent_id, session, limit)
    if as_json:
        emit_json([_snapshot_json(info) for info in found])
    elif found:
        columns = _SNAPSHOTS_LONG if long else _SNAPSHOTS
        columns = columns if agent_id else f"AGENT {columns}"
        emit_columns(columns, map(_snapshot_cells, found), "VERSION STEP SIZE READS")
    else:
        say("no snapshots")
    for info in found:
        if info.error is not None:
            say(f"{info.snapshot_id} FAILED: {info.error}")


_SNAPSHOTS = "ID KIND VERSION TIME WHAT"
_SNAPSHOTS_LONG = "ID KIND VERSION STATUS STEP SESSION TIME SIZE READS WHAT"


def _snapshot_cells(info: SnapshotInfo) -> dict[str, object]:
    return {
        "AGENT": info.agent_id,
        "ID": info.snapshot_id,
        "KIND": info.kind,
        "VERSION": info.version,
        "STATUS": "-" if info.status is None else info.status,
        "STEP": "-" if info.step is None else info.step,
        "SESSION": info.session_id or "-",
        "TIME": local_time(round(info.created_at.timestamp() * 1000)),
        "SIZE": size(info.size_bytes),
        "READS": info.records,
        "WHAT": info.changes.description if info.changes else "-",
    }


def _snapshot_json(info: SnapshotInfo) -> dict[str, Any]:
    names = "snapshot_id agent_id session_id kind base_id version status step created_at size_bytes"
    return {
        **record_json(info, f"{names} records error"),
        "changes": info.changes
        and {
            **record_json(
                info.changes,
                "description changed_fields removed_fields changed_metadata change_count",
            ),
            "new_messages": len(info.changes.new_messages),
        },
    }
