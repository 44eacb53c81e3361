"""``headwater result``, and the options ``--label`` and ``--status``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import connected
from headwater.cli.options import agent_argument, duration_option, json_option
from headwater.cli.output import emit_json, emit_text, emit_value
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
    from headwater.fleet.status import as_statuses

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
