"""``headwater console``, and its start by ``headwater up``."""

from __future__ import annotations

import logging
import os
import selectors
import socket
import threading
from collections.abc import Callable
from importlib.util import find_spec
from typing import TYPE_CHECKING

import click

from headwater.cli.connection import load_config, silence_client_logs
from headwater.cli.output import echo, say
from headwater.config.access import url_of
from headwater.console.access import DEFAULT_ADDRESS, TOKEN_VARIABLE, listen, trusted_proxy
from headwater.errors import ConfigError
from headwater.text import install_hint

if TYPE_CHECKING:
    from headwater.config import Config

LISTEN_VARIABLE = "HEADWATER_CONSOLE_LISTEN"
_LOOK_S = 0.5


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
    an address other than loopback it requires a token in HEADWATER_CONSOLE_TOKEN, or a proxy that
    signs users in: HEADWATER_CONSOLE_USER_HEADER and HEADWATER_CONSOLE_PROXIES.
    """
    from headwater.process.logs import withholding_content
    from headwater.process.program import stop_on_signal

    config = load_config()
    with _listen(address) if socket_fd is None else socket.socket(fileno=socket_fd) as listening:
        silence_client_logs()
        with stop_on_signal(limit_s=config.stop_limit_s) as stop, withholding_content(config):
            if socket_fd is None:
                echo(url_of(listening))
            _serve(config, listening, stop, _program(config))


def console_socket(address: str | None) -> socket.socket | None:
    """Listen for a console until the command ends; print its address, or why it cannot run."""
    try:
        listening = click.get_current_context().with_resource(_listen(address))
    except ConfigError as error:
        say(f"Not running: console; {error}")
        return None
    say(f"The console is at {url_of(listening)}")
    return listening


def hosted_console(config: Config, given: socket.socket | None) -> Callable[..., None]:
    """What runs a console beside other services. Its server is loaded at the first request."""
    listening = given or _listen(os.environ.get(LISTEN_VARIABLE))
    click.get_current_context().with_resource(listening)
    if given is None:
        say(f"The console is at {url_of(listening)}")
    program = _program(config)

    def run(stop: threading.Event) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(listening, selectors.EVENT_READ)
            while not selector.select(_LOOK_S):
                if stop.is_set():
                    return
        with listening.dup() as own:  # the server closes it
            _serve(config, own, stop, program)

    return run


def _serve(
    config: Config, listening: socket.socket, stop: threading.Event, program: list[str]
) -> None:
    from headwater.console.server import serve
    from headwater.console.visitors import access_log

    token, proxy = _token(), trusted_proxy(os.environ)
    if token or proxy:  # without -v
        access_log.setLevel(logging.INFO)
    serve(config, listening, stop, token=token, program=program, proxy=proxy)


def _listen(address: str | None) -> socket.socket:
    if not (find_spec("aiohttp") and find_spec("jinja2")):
        raise ConfigError(f"the console needs an extra: {install_hint('console')}")
    return listen(address, _token(), trusted_proxy(os.environ))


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
