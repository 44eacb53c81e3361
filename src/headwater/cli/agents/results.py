"""``headwater result`` and ``cancel``, and the options ``--label`` and ``--status``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import audit_request, connected
from headwater.cli.options import (
    agent_argument,
    agents_argument,
    change_options,
    duration_option,
    json_option,
)
from headwater.cli.output import confirm, emit_json, emit_text, emit_value, say
from headwater.diagnostics.text import counted
from headwater.errors import ConfigError

if TYPE_CHECKING:
    from datetime import timedelta


def label_option(text: str, *, selects: bool = False) -> Callable[[Any], Any]:
    """``--label NAME=VALUE``, as a dictionary. If it ``selects``, NAME alone matches any value."""

    def parse(_: click.Context, __: click.Parameter, given: Iterable[str]) -> dict[str, Any]:
        labels: dict[str, Any] = {}
        for each in given:
            name, equals, value = each.partition("=")
            if not name or not (equals or selects):
                raise click.BadParameter(f"{each!r} is not NAME=VALUE")
            if name in labels:
                raise click.BadParameter(f"{name!r} is given twice; a label has one value")
            labels[name] = value if equals else ...
        return labels

    return click.option(
        "--label", "labels", metavar="NAME=VALUE", multiple=True, callback=parse, help=text
    )


def _statuses(_: click.Context, __: click.Parameter, given: Iterable[str]) -> frozenset[str]:
    from headwater.fleet.routes.status import as_statuses

    try:
        return as_statuses(given)
    except ConfigError as error:
        raise click.BadParameter(str(error)) from None


status_option = click.option(
    "--status",
    "statuses",
    metavar="STATUS",
    multiple=True,
    callback=_statuses,
    help="Only agents with this status, such as failed. Repeat for any of several.",
)


@click.command()
@agent_argument()
@duration_option("--timeout", None, "How long to wait. Default: until it has finished.")
@json_option
def result(agent_id: str, timeout: timedelta | None, as_json: bool) -> None:
    """Wait for an agent's result, and print it.

    Exits with 1 if the agent has failed, and with 5 if it has not finished in time.
    """
    from headwater.state.tagged import to_tagged

    with connected() as client:
        value = client.result(agent_id, timeout=timeout)
    if as_json:
        emit_json(to_tagged(value))
    elif isinstance(value, str):
        emit_text(value)
    else:
        emit_value(value)


@click.command()
@agents_argument()
@label_option("All agents with this label; NAME alone: with any value. Repeatable.", selects=True)
@click.option("--no-clean-up", is_flag=True, help="End them now, without their on_cancel.")
@duration_option("--timeout", "30s", "How long to wait for each owner.")
@change_options
def cancel(
    agent_ids: tuple[str, ...],
    labels: dict[str, Any],
    no_clean_up: bool,
    timeout: timedelta,
    **options: Any,
) -> None:
    """End agents and their descendants for good.

    It needs no node. An agent whose kind has on_cancel is "cancelling" until a node has called
    that. An agent that has finished keeps its outcome.
    """
    if bool(agent_ids) == bool(labels):
        raise click.UsageError("pass either ids or --label")
    reason, cancelled = options["reason"], []
    with connected() as client:
        names = list(client.agents(labels=labels) if labels else dict.fromkeys(agent_ids))
        shown = ", ".join(map(repr, names[:3]))
        if len(names) > 3:
            shown += ", ..."
        what = f"cancel {counted(len(names), 'agent')} with all descendants: {shown}"
        if not names:
            say("no agent has these labels")
        elif confirm(what, yes=options["yes"], dry_run=options["dry_run"], final=True):
            cancelled = client._cancel(names, reason, not no_clean_up, timeout, bool(labels))
            for agent_id in cancelled:
                audit_request(client, "cancel", agent_id, reason)
            left = len(names) - len(cancelled)
            say(f"cancelled {counted(len(cancelled), 'agent')}")
            if left:
                say(f"{left} had finished, or are not hosted" if labels else f"{left} had finished")
    if options["as_json"]:
        emit_json([{"agent_id": agent_id} for agent_id in cancelled])
