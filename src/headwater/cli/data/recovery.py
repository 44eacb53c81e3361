"""Commands that verify and repair stored data: ``recover``, ``verify``, ``replay``, ``repair``
and ``skip-record``.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stdout
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from headwater.cli import apps
from headwater.cli.agents.show import difference_lines, places_json
from headwater.cli.connection import (
    check_topics,
    connected,
    load_config,
    reading,
    record_in_audit,
    silence_client_logs,
    user,
)
from headwater.cli.errors import Exit
from headwater.cli.options import (
    agent_argument,
    agents_argument,
    change_options,
    json_option,
)
from headwater.cli.output import (
    Advance,
    confirm,
    counted,
    emit_json,
    emit_table,
    local_time,
    progress,
    record_json,
    say,
    say_invalid,
    size,
)
from headwater.diagnostics.text import suggested
from headwater.errors import (
    AgentNotFound,
    ConfigError,
    HeadwaterError,
    PointNotFound,
    Unavailable,
)
from headwater.loader import add_project_folder

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.lifecycle.repair import Repaired
    from headwater.recovery import Failed, Recovered, Recovery
    from headwater.recovery.rehearse import Rehearsed
    from headwater.recovery.verify import Verified
    from headwater.testing.dry_run import DryRunVerdict

_MAX_PLACES = 10
_MAX_RECORDS = 20

AgentIds = tuple[str, ...]
_all_option = click.option("--all", "everything", is_flag=True, help="Every agent.")


def _results(
    agent_ids: AgentIds, read: Callable[[Recovery, list[str] | None, Advance], Iterable[Any]]
) -> Iterator[Any]:
    """What ``read`` yields for these agents, or for all if there are no ids."""
    from headwater.log.records import check_agent_id

    ids = [check_agent_id(each) for each in dict.fromkeys(agent_ids)]
    with reading() as recovery, progress() as advance:
        yield from read(recovery, ids or None, advance)


def _exit_code(failures: Iterable[Any]) -> Exit:
    """NOT_FOUND if the agents that failed are just not in the log."""
    errors = [getattr(failure, "error", None) for failure in failures]
    if not errors:
        return Exit.OK
    missing = all(isinstance(error, AgentNotFound) for error in errors)
    return Exit.NOT_FOUND if missing else Exit.FAILED


def _check_selection(agent_ids: AgentIds, everything: bool) -> None:
    if bool(agent_ids) == everything:
        raise click.UsageError("pass either agent ids or --all")


@click.command()
@agents_argument()
@_all_option
@json_option
def recover(agent_ids: AgentIds, everything: bool, as_json: bool) -> Exit:
    """Measure how long agents take to recover.

    Recovers each agent from its index entry, snapshots and latest events, verifies the state, and
    shows what was read. Claims and writes nothing. Exits with 1 if an agent cannot be recovered,
    with 3 if it is not in the log.
    """
    from headwater.recovery import Failed

    _check_selection(agent_ids, everything)
    found: list[Recovered | Failed] = list(_results(agent_ids, _recover))
    failures = [each for each in found if isinstance(each, Failed)]
    recovered = [each for each in found if not isinstance(each, Failed)]
    if as_json:
        emit_json([_recovered_json(each) for each in found])
        return _exit_code(failures)
    if recovered:
        headings = ["ID", "VERSION", "RECORDS", "BYTES", "MS", "SNAPSHOTS", "TAIL", "STATE"]
        emit_table(
            headings, map(_recovered_row, recovered), "VERSION RECORDS BYTES MS SNAPSHOTS TAIL"
        )
    elif not found:
        say("no agents")
    for each in recovered:
        for warning in each.warnings:
            say(f"{each.agent_id}: {warning}")
        say_invalid(each.invalid)
    for failure in failures:
        say(f"{failure.agent_id} FAILED: {failure.error}")
    return _exit_code(failures)


def _recover(
    recovery: Recovery, agent_ids: list[str] | None, advance: Advance
) -> Iterator[Recovered | Failed]:
    from headwater.recovery import Failed
    from headwater.recovery.bulk import recover_many

    if agent_ids is None:
        for number, found in enumerate(recover_many(recovery), 1):
            advance(f"{number} agents recovered")
            yield found
    for agent_id in agent_ids or ():
        try:
            yield recovery.recover(agent_id)
        except ConfigError, Unavailable:
            raise
        except HeadwaterError as error:
            yield Failed(agent_id=agent_id, error=error)


def _recovered_json(found: Recovered | Failed) -> dict[str, Any]:
    from headwater.recovery import Failed

    if isinstance(found, Failed):
        return {**record_json(found), "kind": type(found.error).__name__}
    names = "agent_id version records size_bytes snapshots tail_records inapplicable state_hash"
    return {
        **record_json(found, f"{names} warnings tried", bytes="size_bytes"),
        "ms": round(found.seconds * 1000, 3),
        "head_hash": found.head.hash.hex(),
        "invalid": found.invalid.check if found.invalid else None,
    }


def _recovered_row(found: Recovered) -> list[object]:
    return [
        found.agent_id,
        found.version,
        found.records,
        size(found.size_bytes),
        f"{found.seconds * 1000:.1f}",
        found.snapshots,
        found.tail_records,
        found.state_hash.hex()[:12],
    ]


@click.command()
@agents_argument()
@json_option
def verify(agent_ids: AgentIds, as_json: bool) -> Exit:
    """Verify agents: replay the log and compare.

    Without an ID, verifies every agent. Replays all events, from the first one or from the snapshot
    that replaces deleted ones, and compares the state with the one that recovery returns and with
    each snapshot. Exits with 1 if anything differs, with 3 if an agent is missing or there is none.
    """
    from headwater.log.messages.inboxes import is_inbox

    found: list[Verified | Failed] = list(_results(agent_ids, _verify))
    failures = [each for each in found if not getattr(each, "ok", False)]
    if as_json:
        emit_json([_verified_json(each) for each in found])
    if not found:
        # An operator deletes the old topics once this passes, so finding nothing must not pass.
        say("no agents, so nothing was verified; check the brokers and the prefix")
        return Exit.NOT_FOUND
    if as_json:
        return _exit_code(failures)
    headings = ["ID", "RESULT", "VERSION", "FROM", "RECORDS", "REFUSED", "SNAPSHOTS", "STATE"]
    emit_table(headings, map(_verified_row, found), "VERSION FROM RECORDS REFUSED SNAPSHOTS")
    for each in found:
        for problem in _verified_json(each)["problems"]:
            say(f"{each.agent_id} FAILED: {problem}")
        for warning in getattr(each, "warnings", ()):
            say(f"{each.agent_id}: {warning}")
        say_invalid(getattr(each, "invalid", None))
    result = f"{len(failures)} FAILED" if failures else "all ok"
    replayed, left = (
        sum(getattr(e, name, 0) for e in found) for name in ("replayed", "unreplayed")
    )
    say(f"{counted(replayed, 'event')} replayed" + (f", {left:,} skipped" if left else ""))
    if left and not failures:
        say(
            "nothing is lost: the replay starts from a stored state that includes the skipped "
            "events, as is normal after retention or restore-cluster"
        )
    count = sum(not is_inbox(each.agent_id) for each in found)
    say(f"{counted(count, 'agent')} verified: {result}")
    return _exit_code(failures)


def _verify(
    recovery: Recovery, agent_ids: list[str] | None, advance: Advance
) -> Iterator[Verified | Failed]:
    from headwater.recovery.verify import verify as replay_and_compare

    def show(partition: int, records: int) -> None:
        advance(f"partition {partition}: {records:,} events replayed")

    return replay_and_compare(recovery, agent_ids, show)


def _verified_json(found: Verified | Failed) -> dict[str, Any]:
    from headwater.recovery import Failed

    if isinstance(found, Failed):
        return {"agent_id": found.agent_id, "ok": False, "problems": [str(found.error)]}
    failed_check = found.invalid.check if found.invalid else None
    return {
        **record_json(found),
        "ok": found.ok,
        "replayed": found.replayed,
        "invalid": failed_check,
    }


def _verified_row(found: Verified | Failed) -> list[object]:
    from headwater.recovery import Failed

    if isinstance(found, Failed):
        return [found.agent_id, "FAILED", *["-"] * 6]
    outcomes = found.outcomes
    refused = sum(outcomes.get(name, 0) for name in ("repeat", "stale", "conflict", "undecodable"))
    return [
        found.agent_id,
        "ok" if found.ok else "FAILED",
        found.version,
        found.from_version or "first",
        found.replayed,
        refused,
        found.snapshots,
        found.state_hash.hex()[:12],
    ]


@click.command()
@agents_argument()
@_all_option
@click.option(
    "--app",
    "specs",
    multiple=True,
    metavar="APP",
    help="The new code of functions, as for `node run`. May be repeated.",
)
@click.option(
    "--through",
    metavar="MODULE:FUNCTION",
    help="The new code: function(state, event) returns the new state, or changes the given one.",
)
@json_option
def replay(
    agent_ids: AgentIds,
    everything: bool,
    specs: tuple[str, ...],
    through: str | None,
    as_json: bool,
) -> Exit:
    """Test new code on agents (to recover by replay, use `rebuild`).

    With --app, reruns each unfinished function on a copy of its state, up to its first operation
    without a record. Makes no call. Lists the agents that diverge, raise an exception, cannot be
    read, or have a kind that APP lacks. A rerun that exceeds its kind's deadline ends the check.
    Skips classes and graphs. Used outside of a call, ctx.hw finds no other agents.

    With --through, passes each agent's events to the new code, and compares the states with the
    recorded ones. Shows the first version at which they differ, and how.

    Writes nothing. Exits with 1 if an agent does not pass, if one that you named is skipped, or if
    none is checked; with 3 if an agent or the topics do not exist.
    """
    _check_selection(agent_ids, everything)
    if bool(specs) == (through is not None):
        raise click.UsageError("pass either --app or --through")
    if through is None:
        return _replay_functions(agent_ids, specs, as_json)
    return _replay_events(agent_ids, through, as_json)


def _replay_functions(agent_ids: AgentIds, specs: tuple[str, ...], as_json: bool) -> Exit:
    from headwater.testing.dry_run import DryRunOutcome

    shown, checked, skipped = list["DryRunVerdict"](), 0, Counter[str]()
    with redirect_stdout(sys.stderr):  # the application may print
        for each in _dry_run(agent_ids, specs):
            if each.outcome is DryRunOutcome.SKIPPED and not each.problem:
                skipped[each.kind] += 1
            else:
                checked += 1
            if as_json or each.problem:
                shown.append(each)
    problems = [[e.agent_id, e.kind, e.outcome, e.problem] for e in shown if e.problem]
    if as_json:
        emit_json([record_json(each) for each in shown])
    elif problems:
        emit_table(["ID", "KIND", "OUTCOME", "PROBLEM"], problems)
    passed = checked - len(problems)
    say(f"{counted(checked, 'agent')} checked: {passed} passed, {len(problems)} did not")
    if skipped:
        kinds = ", ".join(f"{count} of kind {kind!r}" for kind, count in sorted(skipped.items()))
        say(f"{skipped.total()} skipped (finished, or not a function): {kinds}")
    if not checked:
        say("FAILED: no unfinished function exists, so the new code was not tried")
    return Exit.FAILED if problems or not checked else Exit.OK


def _dry_run(agent_ids: AgentIds, specs: tuple[str, ...]) -> Iterator[DryRunVerdict]:
    from headwater.lifecycle.queries.finder import AgentFinder
    from headwater.node.hosted import load_kinds
    from headwater.testing.dry_run import DryRun

    kinds = load_kinds(specs)  # first, since the application may set the address of Kafka
    silence_client_logs("headwater.node", "headwater.effects", "headwater.migrations")

    def run(recovery: Recovery, ids: list[str] | None, advance: Advance) -> Iterator[DryRunVerdict]:
        dry_run = DryRun(recovery, AgentFinder.of(recovery), kinds)
        for number, verdict in enumerate(dry_run.verdicts(ids), 1):
            advance(counted(number, "agent"))
            yield verdict

    return _results(agent_ids, run)


def _replay_events(agent_ids: AgentIds, through: str, as_json: bool) -> Exit:
    from headwater.recovery.rehearse import rehearse

    function = load_function(through)

    def run(
        recovery: Recovery, ids: list[str] | None, advance: Advance
    ) -> Iterator[Rehearsed | Failed]:
        def show(partition: int, records: int) -> None:
            advance(f"partition {partition}: {records:,} events replayed")

        return rehearse(recovery, ids, function, show)

    rows, failures = [], []
    for found in _results(agent_ids, run):
        rows.append(row := _replayed_json(found))
        if row["outcome"] == "skipped" and agent_ids:
            say(f"{found.agent_id} FAILED: none of its changes is kept in the log")
        if row["outcome"] not in (("same",) if agent_ids else ("same", "skipped")):
            failures.append(found)
        if not as_json:
            _print_difference(found)
    same = sum(row["outcome"] == "same" for row in rows)
    if as_json:
        emit_json(rows)
    elif rows:
        columns = ["agent_id", "from_version", "version", "events", "outcome"]
        known = [[row[name] for name in columns] for row in rows if row["version"] is not None]
        if known:
            headings = ["ID", "FROM", "VERSION", "EVENTS", "OUTCOME"]
            emit_table(headings, known, "FROM VERSION EVENTS")
        say(f"{counted(len(rows), 'agent')}: {same} the same, {len(failures)} different or failed")
    if not (same or failures):
        say("FAILED: the log has no change of any agent, so the new code was not tried")
        return Exit.FAILED
    return _exit_code(failures)


def load_function(name: str) -> Callable[..., Any]:
    """Import ``package.module:function``, from the current directory too."""
    module, _, attribute = name.partition(":")
    if not module or not attribute:
        raise click.UsageError(f"--through must be MODULE:FUNCTION, not {name!r}")
    add_project_folder(Path.cwd())
    try:
        found: Any = import_module(module)
        for part in attribute.split("."):
            found = getattr(found, part)
    except Exception as error:
        reason = traceback.format_exception_only(error)[-1].strip()
        raise click.UsageError(f"--through {name}: {reason}") from error
    if not callable(found):
        raise click.UsageError(f"--through {name}: a {type(found).__name__} is not a function")
    return found  # type: ignore[no-any-return]


def _replayed_json(found: Rehearsed | Failed) -> dict[str, Any]:
    from headwater.recovery import Failed

    if isinstance(found, Failed):
        failed = {"outcome": "failed", "version": None, "kind": type(found.error).__name__}
        return {**record_json(found), **failed}
    names = "agent_id from_version version events recorded_hash state_hash error"
    return {
        **record_json(found, names),
        "different_at": found.different_at,  # a version
        "outcome": _replayed_outcome(found),
        "difference": _replayed_places(found),
    }


def _replayed_outcome(found: Rehearsed) -> str:
    if not found.same:
        return "failed" if found.error else "different"
    return "same" if found.events else "skipped"


def _replayed_places(found: Rehearsed) -> list[dict[str, Any]] | None:
    if not found.difference:
        return None
    pairs = zip(places_json(found.difference), found.difference.places, strict=True)
    return [row | {"place": place.name, "recorded": row["old"]} for row, place in pairs]


def _print_difference(found: Rehearsed | Failed) -> None:
    version = getattr(found, "different_at", None)
    if isinstance(found.error, HeadwaterError):
        say(f"{found.agent_id} FAILED: {found.error}")
    elif found.error is not None:
        at = "" if version is None else f" at version {version}"
        say(f"{found.agent_id} FAILED{at}:\n{found.error}")
    difference = getattr(found, "difference", None)
    if difference is not None:
        say(f"{found.agent_id} is DIFFERENT from version {version} on (recorded -> new code):")
        for _, line in islice(difference_lines(difference, 60), _MAX_PLACES):
            say(f"  {line}")
        if (more := len(difference.places) - _MAX_PLACES) > 0:
            say(f"  and {counted(more, 'more difference')}")


@click.command()
@agent_argument()
@change_options
def repair(agent_id: str, reason: str, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Repair an agent whose state is corrupt.

    Appends its last verified state as a new event. Later events, which cannot be applied to that
    state, go to dead-letters. An agent that can be recovered is not changed. First replaces the
    agent's index entry if it cannot be read; nothing is lost by that.
    """
    done = False
    config = load_config()
    replaced = _replace_index_entry(config, agent_id, reason, dry_run=dry_run, yes=yes)
    if replaced is False:
        if as_json:
            emit_json({"agent_id": agent_id, "index_entry_replaced": False, "dry_run": True})
        return
    with connected(config) as client:
        found = client.repair(agent_id, dry_run=True)
        if found.broken:
            if not as_json:
                _print_repair(found)
            what = _repair_action(found)
            if found.copies:
                what = f"write the copy on node {' or '.join(found.copies)}; without one, {what}"
            if confirm(what, yes=yes, dry_run=dry_run, final=True):
                found = client.repair(agent_id, reason=reason)
                done = True
                detail = record_json(found, "version head dropped derived_from copies")
                component = f"agent:{agent_id}"
                record_in_audit(config, "agent.repaired", component, what, reason, detail)
    if as_json:
        repaired = record_json(
            found, "agent_id broken version dropped derived_from copies tried", head_version="head"
        )
        for row, event in zip(repaired["dropped"], found.dropped, strict=True):
            row.update(bytes=event.size_bytes, created_at_ms=event.created_at)
        actions = {"repaired": done, "index_entry_replaced": bool(replaced), "dry_run": dry_run}
        emit_json({**repaired, **actions})
    elif done:
        say(f"done: {agent_id!r} has the state of version {found.version}")
        if found.version < found.head:
            say(f"if a backup appears later: {suggested('restore', agent_id, found.head)}")
    elif not found.broken:
        say(f"nothing to repair: {agent_id!r} is intact at version {found.version}")


def _replace_index_entry(
    config: Config, agent_id: str, reason: str, *, dry_run: bool, yes: bool
) -> bool | None:
    """Whether an unreadable index entry was replaced; None if the entry can be read."""
    app = apps.snapshots_reindex
    unreadable = app.find_unreadable_entry(config, check_topics(config), agent_id)
    if unreadable is None:
        return None
    version = unreadable.replacement.head.version
    say(f"the index entry of agent {agent_id!r} cannot be read: {unreadable.problem}")
    what = f"replace it with the entry for version {version}, which snapshots and events prove"
    if not confirm(what, yes=yes, dry_run=dry_run, final=True):
        return False
    app.replace_entry(config, unreadable)
    record_in_audit(
        config, "index.replaced", f"agent:{agent_id}", what, reason, {"version": version}
    )
    return True


def _repair_action(found: Repaired) -> str:
    moved = f"move the {counted(len(found.dropped), 'event')} since then to dead-letters"
    if found.derived_from:
        sources = ", ".join(found.derived_from)
        return f"derive the state of agent {found.agent_id!r} again from {sources}"
    return (
        f"revert agent {found.agent_id!r} from version {found.head} to {found.version}, its last "
        f"verified state, and {moved}"
    )


def _print_repair(found: Repaired) -> None:
    for attempt in found.tried:
        say(str(attempt))
    if found.dropped:
        rows = (
            [d.offset, d.kind, d.sequence, size(d.size_bytes), local_time(d.created_at)]
            for d in found.dropped
        )
        headings = ["OFFSET", "KIND", "SEQUENCE", "BYTES", "TIME"]
        emit_table(headings, rows, "OFFSET SEQUENCE BYTES")


class RecordPosition(click.ParamType):
    """A record of the events topic: ``3@1234``, or ``events[3]@1234`` as in logs."""

    name = "position"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, int]:
        """Partition and offset."""
        found = re.fullmatch(r"(?:events\[(\d+)\]|(\d+))@(\d+)", str(value))
        if found is None:
            self.fail(f"{value!r} is not PARTITION@OFFSET, such as 3@1234", param, ctx)
        return int(found[1] or found[2]), int(found[3])


_position_argument = click.argument("position", metavar="PARTITION@OFFSET", type=RecordPosition())


def record_text(data: bytes | None) -> str:
    """A key or value of a record, for a person."""
    return "-" if data is None else data.decode(errors="backslashreplace")


@click.command("skip-record")
@_position_argument
@click.option("--all", "following", is_flag=True, help="Also every unreadable record after it.")
@change_options
def skip_record(
    position: tuple[int, int],
    following: bool,
    reason: str,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Skip an unreadable record that blocks a partition.

    First try a newer release of the compactor, which may be able to read the record. Once skipped,
    every release ignores it, and its change is lost to the agent; a dead letter keeps its bytes.
    """
    partition, offset = position
    silence_client_logs("headwater.compactor")
    config = load_config()
    check_topics(config)
    app = apps.snapshots_skip
    unreadable = app.unreadable_records(config, partition, offset)
    records = list(unreadable if following else islice(unreadable, 1))
    if not records or records[0].offset != offset:
        raise PointNotFound(f"events[{partition}]@{offset} does not block its partition")
    if not as_json:
        _print_unreadable(records)
    if not dry_run and not reason:
        raise click.UsageError("--reason is required; it is recorded in the log")
    what = f"skip {counted(len(records), 'record')} of events[{partition}], from {offset} on"
    done = confirm(what, yes=yes, dry_run=dry_run, final=True)
    if done:
        _skip(config, app, partition, records, what, reason)
    if as_json:
        shown = [
            {
                **record_json(each, "offset size_bytes problem"),
                "key": each.key and record_text(each.key),
            }
            for each in records
        ]
        emit_json({"records": shown, "skipped": done, "dry_run": dry_run, "reason": reason})
    elif done:
        say("done: the compactor resumes within seconds")


def _skip(
    config: Config, app: Any, partition: int, records: list[Any], what: str, reason: str
) -> None:
    app.skip_records(config, partition, records, reason=reason, decided_by=user(config))
    detail = {"partition": partition, "offsets": [record.offset for record in records[:1000]]}
    record_in_audit(config, "records.skipped", f"events:{partition}", what, reason, detail)


def _print_unreadable(records: list[Any]) -> None:
    emit_table(
        ["OFFSET", "KEY", "BYTES", "PROBLEM"],
        (
            [r.offset, record_text(r.key), size(r.size_bytes), r.problem]
            for r in records[:_MAX_RECORDS]
        ),
        "OFFSET BYTES",
    )
    if len(records) > _MAX_RECORDS:
        say(f"and {len(records) - _MAX_RECORDS:,} more")
