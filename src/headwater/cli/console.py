"""``headwater console``, and its start by ``headwater up``."""

from __future__ import annotations

import os
import socket
from importlib.util import find_spec
from typing import TYPE_CHECKING

import click

from headwater.cli.connection import child_command, load_config, silence_client_logs
from headwater.cli.output import echo, say
from headwater.console.access import DEFAULT_ADDRESS, TOKEN_VARIABLE, listen, url_of
from headwater.errors import ConfigError
from headwater.text import install_hint

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.process.supervise import Supervisor

LISTEN_VARIABLE = "HEADWATER_CONSOLE_LISTEN"


@click.command()
@click.option(
    "--listen",
    "address",
    metavar="HOST:PORT",
    envvar=LISTEN_VARIABLE,
    help=f"Default: {DEFAULT_ADDRESS}, or a free port if that is taken.",
)
@click.option("--socket-fd", type=int, hidden=True)
def console(address: str | None, socket_fd: int | None) -> None:
    """Show the fleet, agents and incidents in a browser.

    Prints the console's address, and runs until Ctrl-C or SIGTERM. The console changes nothing. On
    an address other than loopback it requires a token in HEADWATER_CONSOLE_TOKEN.
    """
    from headwater.process.program import stop_on_signal

    config = load_config()
    with _listen(address) if socket_fd is None else socket.socket(fileno=socket_fd) as listening:
        from headwater.console.server import serve

        silence_client_logs()
        with stop_on_signal() as stop:
            if socket_fd is None:
                echo(url_of(listening))
            serve(config, listening, stop, token=_token(), program=_program(config))


def add_console(supervisor: Supervisor, address: str | None, environ: dict[str, str]) -> None:
    """Start a supervised console and print its address, or why it cannot run."""
    try:
        # This process keeps the socket, so that the address holds across restarts.
        listening = click.get_current_context().with_resource(_listen(address))
    except ConfigError as error:
        say(f"Not running: console; {error}")
        return
    command = child_command("console", f"--socket-fd={listening.fileno()}")
    supervisor.add("console", command, environ, pass_fds=[listening.fileno()])
    say(f"The console is at {url_of(listening)}")


def _listen(address: str | None) -> socket.socket:
    if not (find_spec("aiohttp") and find_spec("jinja2")):
        raise ConfigError(f"the console needs an extra: {install_hint('console')}")
    return listen(address, _token())


def _token() -> str:
    return os.environ.get(TOKEN_VARIABLE, "").strip()


def _program(config: Config) -> list[str]:
    """How the commands on the pages begin, so that they act on the cluster that is shown."""
    given = click.get_current_context().find_root().params
    options = {
        "config": given.get("config"),
        "bootstrap-servers": given.get("bootstrap_servers"),
        "prefix": None if config.prefix == "headwater." else config.prefix,
    }
    return ["headwater", *(f"--{name}={v}" for name, v in options.items() if v is not None)]
