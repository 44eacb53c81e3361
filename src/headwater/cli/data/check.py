"""The command ``check``: whether a recorded history has a consistency level."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from headwater.checking import (
    MODELS,
    NEVER,
    Answer,
    Consistency,
    ConsistencyVerdict,
    read_history,
)
from headwater.checking import (
    check as check_history,
)
from headwater.cli.errors import Exit
from headwater.cli.options import duration_option, json_option
from headwater.cli.output import echo, emit_json, emit_text, record_json, say
from headwater.config.convert import as_size
from headwater.errors import InvalidHistory

if TYPE_CHECKING:
    from headwater.checking import Operation

_EXITS = {Answer.YES: Exit.OK, Answer.NO: Exit.FAILED, Answer.UNKNOWN: Exit.TIMEOUT}


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--model",
    type=click.Choice(list(MODELS), case_sensitive=False),
    required=True,
    help="The kind of store.",
)
@click.option(
    "--level",
    type=click.Choice([level.value for level in Consistency], case_sensitive=False),
    default=Consistency.LINEARIZABLE.value,
    help="The consistency level to check for.",
)
@duration_option("--timeout", "1m", "The answer is unknown after this time.")
@click.option(
    "--svg",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Draw the counterexample, if there is one, to this file.",
)
@click.option("--max-size", default="128 MiB", metavar="SIZE", help="Refuse a larger FILE.")
@json_option
def check(
    file: Path,
    model: str,
    level: str,
    timeout: timedelta,
    svg: Path | None,
    max_size: str,
    as_json: bool,
) -> Exit:
    """Check a recorded history for a consistency level.

    FILE has one JSON object a line for each invocation and completion. Exits with 0 if the history
    has the level, with 1 if it does not, with 2 if FILE is empty, malformed or too large, and with
    5 if the answer is unknown.
    """
    history = _read(file, as_size(max_size, "--max-size"))
    verdict = check_history(history, model=MODELS[model], level=Consistency(level), timeout=timeout)
    found = verdict.counterexample
    if svg is not None and found is not None:
        svg.write_text(found.to_svg(f"{file.name} is not {level}"), encoding="utf-8")
    if as_json:
        emit_json(_verdict_json(verdict, model=model, level=level, operations=len(history)))
        return _EXITS[verdict.answer]
    echo(f"{level}: {verdict.answer}")
    if verdict.reason:
        say(verdict.reason)
    if found is not None:
        emit_text(str(found))
        say(
            "Without any one of the operations marked >, the others are consistent."
            if found.minimal
            else "Some of these operations may be unnecessary: raise --timeout to find out."
        )
    return _EXITS[verdict.answer]


def _read(file: Path, max_bytes: int) -> list[Operation]:
    """The history. Every failure is an :class:`InvalidHistory`: exit code 1 would be a verdict."""
    try:
        if history := read_history(file, max_bytes=max_bytes):
            return history
        cause = "it has no operations"
    except OSError as error:
        cause = str(error.strerror)
    except MemoryError:
        cause = "it does not fit into memory; split it by key"
    raise InvalidHistory(f"cannot check {file}: {cause}")


def _verdict_json(verdict: ConsistencyVerdict, **about: Any) -> dict[str, Any]:
    found = verdict.counterexample
    return about | {
        "answer": str(verdict.answer),
        "reason": verdict.reason,
        "counterexample": found
        and {
            "operations": [_operation_json(each) for each in found.operations],
            "context": [_operation_json(each) for each in found.context],
            "minimal": found.minimal,
        },
    }


def _operation_json(operation: Operation) -> dict[str, Any]:
    completed = None if operation.completed == NEVER else operation.completed
    return record_json(operation) | {"completed": completed}
