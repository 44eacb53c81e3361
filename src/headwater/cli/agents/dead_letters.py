"""``headwater dead-letters``: list them, show one, and deliver those of sources again."""

from __future__ import annotations

import base64
import re
import sys
from collections import Counter, deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import connected, load_config, reading, record_in_audit
from headwater.cli.data.recovery import RecordPosition, record_text
from headwater.cli.errors import Exit
from headwater.cli.options import change_options, duration_option, json_option, number_option
from headwater.cli.output import (
    confirm,
    emit_fields,
    emit_json,
    emit_table,
    local_time,
    record_json,
    say,
    size,
)
from headwater.diagnostics.text import counted
from headwater.errors import PointNotFound

if TYPE_CHECKING:
    from datetime import timedelta

    from headwater.config import Config
    from headwater.log.messages.dead_letters import DeadLetter
    from headwater.node.sources.redelivery import LetterAttempt

_MAX_VALUE_BYTES = 2000
_DONE = "delivered {ready}, and skipped {skipped:,}"


class _LetterPosition(RecordPosition):
    """Also a record of a source: ``tickets[3]@1234``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Topic, partition and offset; the topic is empty for events."""
        found = re.fullmatch(r"([\w.-]+)\[(\d+)\]@(\d+)", str(value))
        if found is None:
            return "", *super().convert(value, param, ctx)
        return found[1], int(found[2]), int(found[3])


@click.group("dead-letters", invoke_without_command=True)
@number_option("--limit", None, "Only the newest N.")
@json_option
@click.pass_context
def dead_letters(ctx: click.Context, /, limit: int | None, as_json: bool) -> None:
    """List records that were set aside.

    These are records that are not an agent's event, events that `headwater repair` removed,
    records skipped with `headwater skip-record`, and records of a source that no agent can take;
    oldest first.
    """
    if ctx.invoked_subcommand is not None:
        return
    letters = deque(_read_letters(), maxlen=limit)
    if as_json:
        emit_json([_letter_json(letter) for letter in letters])
    elif letters:
        own = _own_topics()
        rows = (
            [
                f"{each.partition}@{each.offset}" if each.topic in own else each.place,
                local_time(each.found_at),
                record_text(each.key),
                size(each.value_size),
                each.reason,
            ]
            for each in letters
        )
        emit_table(["RECORD", "SET ASIDE", "KEY", "BYTES", "REASON"], rows, "BYTES")
    else:
        say("no dead letters")


@dead_letters.command()
@click.argument("position", metavar="PARTITION@OFFSET", type=_LetterPosition())
@json_option
def show(position: tuple[str, int, int], as_json: bool) -> None:
    """Show one dead letter: why it was set aside, and its contents.

    Name a record of a source with its topic, as in `tickets[3]@1234`.
    """
    topic, partition, offset = position
    topics = {topic, *(_own_topics() if topic in ("", "events") else ())}
    wanted = {(each, partition, offset) for each in topics}
    matching = [e for e in _read_letters() if (e.topic, e.partition, e.offset) in wanted]
    if not matching:
        raise PointNotFound(f"no dead letter for {topic or 'events'}[{partition}]@{offset}")
    found = matching[-1]
    if as_json:
        contents = {"key_base64": _base64(found.key), "value_base64": _base64(found.value)}
        headers = [{"name": name, "value_base64": _base64(v)} for name, v in found.headers]
        emit_json({**_letter_json(found), **contents, "headers": headers})
    else:
        emit_fields(_letter_fields(found))


@dead_letters.command()
@click.argument("specs", metavar="MODULE[:CLASS]...", nargs=-1, required=True)
@click.option(
    "--topic", "topics", metavar="TOPIC", multiple=True, help="Only this source. Repeatable."
)
@click.option(
    "--record",
    "places",
    metavar="RECORD",
    multiple=True,
    help="Only this record, as in tickets[3]@1234. Repeatable.",
)
@duration_option("--timeout", "30s", "How long to wait for room in a full inbox.")
@change_options
def redeliver(
    specs: tuple[str, ...],
    topics: tuple[str, ...],
    places: tuple[str, ...],
    timeout: timedelta,
    **options: Any,
) -> None:
    """Deliver the dead letters of sources again, after a fix.

    Name the kinds as for `headwater node run`: their sources' functions run in this process. No
    letter is delivered twice, so it is safe to repeat. Letters that still fail stay listed, and
    the exit code is then 1.
    """
    from headwater.client.internals import lifecycle_of
    from headwater.node.hosted import load_kinds
    from headwater.node.sources.redelivery import LetterRedelivery

    kinds = load_kinds(specs)
    known = {source.topic for kind in kinds.values() for source in kind.sources}
    if (unknown := sorted(set(topics) - known)) or not known:
        raise click.UsageError(" ".join([f"no kind in {', '.join(specs)} has a source", *unknown]))
    missing = set(places)

    def is_wanted(letter: DeadLetter) -> bool:
        missing.discard(letter.place)
        return letter.topic in (topics or known) and (not places or letter.place in places)

    with connected(types=[each for kind in kinds.values() for each in kind.cls.types]) as client:
        run = LetterRedelivery(lifecycle_of(client), kinds)
        attempts = run.plan(is_wanted)
        if missing:
            raise PointNotFound(f"these kinds have no dead letter for {', '.join(sorted(missing))}")
        what = _summary(attempts, "deliver {ready}, and skip {skipped:,}")
        if attempts and not confirm(what, yes=options["yes"], dry_run=options["dry_run"]):
            _report(attempts, {"ready", "skipped", "failed"}, options["as_json"])
            return
        if not options["dry_run"]:
            run.deliver(timeout.total_seconds())
    _audit(client.config, attempts, options["reason"])
    say(_summary(attempts, _DONE) if attempts else "these kinds have no dead letters to deliver")
    _report(attempts, {"failed"}, options["as_json"])


def _summary(attempts: list[LetterAttempt], form: str) -> str:
    counts = Counter(each.outcome for each in attempts)
    ready = counted(counts["ready"] + counts["delivered"], "dead letter")
    failed = f"; still failing: {counts['failed']:,}" if counts["failed"] else ""
    return form.format(ready=ready, skipped=counts["skipped"]) + failed


def _audit(config: Config, attempts: list[LetterAttempt], reason: str) -> None:
    from headwater.fleet.components import source_component

    by_source: dict[str, list[LetterAttempt]] = {}
    for each in attempts:
        by_source.setdefault(source_component(each.kind.name, each.letter.topic), []).append(each)
    for source, own in by_source.items():
        if any(each.outcome != "failed" for each in own):
            record_in_audit(config, "source.redelivered", source, _summary(own, _DONE), reason)


def _report(attempts: list[LetterAttempt], shown: set[str], as_json: bool) -> None:
    if as_json:
        emit_json([_attempt_json(each) for each in attempts])
    elif listed := [each for each in attempts if each.outcome in shown]:
        rows = ([e.letter.place, e.agent_id or "-", e.reason or e.outcome] for e in listed)
        emit_table(["RECORD", "AGENT", "OUTCOME"], rows)
    if any(each.outcome == "failed" for each in attempts):
        sys.exit(Exit.FAILED)


def _attempt_json(attempt: LetterAttempt) -> dict[str, Any]:
    return {
        **record_json(attempt.letter, "topic partition offset"),
        "kind": attempt.kind.name,
        "agent_id": attempt.agent_id or None,
        "outcome": attempt.outcome,
        "reason": attempt.reason or None,
    }


def _own_topics() -> tuple[str, ...]:
    return tuple(map(load_config().topic, ("events", "snapshots")))


def _read_letters() -> Iterator[DeadLetter]:
    from headwater.recovery.history.replaced import read_letters

    with reading() as recovery:
        yield from read_letters(recovery)


def _base64(data: bytes | None) -> str | None:
    return None if data is None else base64.b64encode(data).decode()


def _letter_json(letter: DeadLetter) -> dict[str, Any]:
    return {
        **record_json(
            letter,
            "topic partition offset reason found_at sha256",
            key_bytes="key_size",
            value_bytes="value_size",
            headers_bytes="headers_size",
            whole="is_whole",
        ),
        "kind": letter.kind or None,
        "key": None if letter.key is None else record_text(letter.key),
    }


def _letter_fields(letter: DeadLetter) -> Iterator[tuple[str, object]]:
    yield "record", letter.place
    if letter.kind:
        yield "kind", letter.kind
    yield "set aside", local_time(letter.found_at)
    yield "reason", letter.reason
    yield "key", record_text(letter.key)
    for name, value in letter.headers:
        yield "header", f"{name}: {record_text(value)}"
    stored = "complete" if letter.is_whole else "only the beginning is stored"
    yield "bytes", f"{letter.value_size:,}, {stored}; --json prints them"
    yield "sha256", letter.sha256.hex() if letter.sha256 else "-"
    yield "value", record_text(letter.value and letter.value[:_MAX_VALUE_BYTES])
