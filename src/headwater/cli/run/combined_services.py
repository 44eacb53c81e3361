"""``headwater services``: the services of a small installation in one process."""

from __future__ import annotations

import socket
from collections.abc import Callable

import click

from headwater.cli.connection import load_config
from headwater.cli.fleet.console import hosted_console
from headwater.cli.output import say
from headwater.cli.run.services import bind, check_strategy, check_webhooks, default_options
from headwater.process.services import SERVICES, missing_services

_ALIVE_S = 1.0
_PATIENT = {"retention", "backup", "insights"}
"""No agent waits for these, and they catch up with what they have missed."""


@click.command()
@click.argument("names", metavar="[NAME]...", nargs=-1, type=click.Choice([*SERVICES, "console"]))
@click.option("--socket-fd", type=int, hidden=True)
def services(names: tuple[str, ...], socket_fd: int | None) -> None:
    """Run several services in one process.

    NAME is compactor, retention, detector, strategies, backup, insights or console; by default all
    but the console. They read their options from the environment. A service that fails is started
    again, while the others continue. SIGTERM and Ctrl-C stop all of them.
    """
    from headwater.kafka.topics.settings_cache import checking_once
    from headwater.process.program import beating_together, stop_on_signal
    from headwater.process.service_threads import hosting
    from headwater.process.supervise import connect_to_supervisor

    alive = connect_to_supervisor() or (lambda: None)
    check_strategy()
    check_webhooks()
    config = load_config()
    if not names:
        missing = missing_services(config)
        names = tuple(name for name in SERVICES if name not in missing)
        for name, remedy in missing.items():
            say(f"Not running: {name}. To add it: {remedy}")
    runs: dict[str, Callable[..., None]] = {}
    for name in dict.fromkeys(names):
        if name == "console":
            given = None if socket_fd is None else socket.socket(fileno=socket_fd)
            runs[name] = hosted_console(config, given)
        else:  # node ids must be unique among senders of heartbeats
            node_id = f"{config.node_id}-{name}"
            runs[name] = bind(name, default_options(name), HEADWATER_NODE_ID=node_id)
    later = _PATIENT if "compactor" in runs else ()
    signals = stop_on_signal(limit_s=config.stop_limit_s)
    with signals as stop, checking_once(), beating_together(config), hosting(runs, later):
        while not stop.wait(_ALIVE_S):
            alive()
