"""``headwater console``, and its start by ``headwater up``."""

from __future__ import annotations

import logging
import os
import secrets
import selectors
import socket
import threading
from collections.abc import Callable
from importlib.util import find_spec
from typing import TYPE_CHECKING

import click

from headwater.cli.connection import VARIABLES, load_config, silence_client_logs
from headwater.cli.output import echo, say
from headwater.console.access import DEFAULT_ADDRESS, TOKEN_VARIABLE, links, listen, trusted_proxy
from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError

if TYPE_CHECKING:
    from headwater.config import Config

LISTEN_VARIABLE = "HEADWATER_CONSOLE_LISTEN"
_HANDED_OVER = "HEADWATER_UP_LOGIN"
"""The token that ``headwater up`` has generated. It outlasts a restart of the services."""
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

    Prints a link that signs you in, and runs until Ctrl-C or SIGTERM. The console changes nothing.
    Its token is new at each start. To keep one, set HEADWATER_CONSOLE_TOKEN, which is never
    printed. For a proxy that signs users in, set HEADWATER_CONSOLE_USER_HEADER and
    HEADWATER_CONSOLE_PROXIES.
    """
    from headwater.process.logs import withholding_content
    from headwater.process.program import log_start, stop_on_signal

    config, generated = load_config(), _generated_token()
    with _listen(address) if socket_fd is None else socket.socket(fileno=socket_fd) as listening:
        log_start(config, "console")
        silence_client_logs()
        with stop_on_signal(limit_s=config.stop_limit_s) as stop, withholding_content(config):
            for link in links(listening, generated):
                echo(link)
            _serve(config, listening, stop, _program(config), generated)


def console_socket(address: str | None) -> socket.socket | None:
    """Listen for a console until the command ends; print its link, or why it cannot run."""
    try:
        listening = click.get_current_context().with_resource(_listen(address))
    except ConfigError as error:
        say(f"Not running: console; {error}")
        return None
    generated = _generated_token()
    click.get_current_context().meta.setdefault(VARIABLES, {})[_HANDED_OVER] = generated
    _announce(listening, generated)
    return listening


def hosted_console(config: Config, given: socket.socket | None) -> Callable[..., None]:
    """What runs a console beside other services. Its server is loaded at the first request."""
    from headwater.process.program import log_start

    listening = given or _listen(os.environ.get(LISTEN_VARIABLE))
    click.get_current_context().with_resource(listening)
    generated = None if given is None else os.environ.get(_HANDED_OVER)
    if generated is None:
        generated = _generated_token()
        _announce(listening, generated)
    program = _program(config)

    def run(stop: threading.Event) -> None:
        log_start(config, "console")
        with selectors.DefaultSelector() as selector:
            selector.register(listening, selectors.EVENT_READ)
            while not selector.select(_LOOK_S):
                if stop.is_set():
                    return
        with listening.dup() as own:  # the server closes it
            _serve(config, own, stop, program, generated)

    return run


def _announce(listening: socket.socket, generated: str) -> None:
    say(f"The console is at {' and '.join(links(listening, generated))}")


def _serve(
    config: Config,
    listening: socket.socket,
    stop: threading.Event,
    program: list[str],
    generated: str,
) -> None:
    from headwater.console.server import serve
    from headwater.console.visitors import access_log

    token, proxy = generated or _token(), trusted_proxy(os.environ)
    if not generated:  # a shared console logs its visitors, also without -v
        access_log.setLevel(logging.INFO)
    serve(
        config, listening, stop, token=token, program=program, proxy=proxy,
        is_generated=bool(generated),
    )  # fmt: skip


def _listen(address: str | None) -> socket.socket:
    if not (find_spec("aiohttp") and find_spec("jinja2")):
        raise ConfigError(f"the console needs an extra: {install_hint('console')}")
    trusted_proxy(os.environ)  # raises if it is invalid
    return listen(address, _token())


def _generated_token() -> str:
    """A new token; empty if the user has set a token or a proxy."""
    return "" if _token() or trusted_proxy(os.environ) else secrets.token_hex(16)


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
