"""``headwater web``, and the same routes in the node of ``headwater up APP``."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import click

from headwater.cli.connection import load_config
from headwater.cli.output import echo
from headwater.config.access import listen_at, url_of
from headwater.diagnostics.text import install_hint, keep_loggers_enabled, shell_word
from headwater.errors import ConfigError, HeadwaterError
from headwater.loader import add_project_folder, load_module
from headwater.process.signals import exit_now

if TYPE_CHECKING:
    from headwater.cli.run.web_server import WebServer
    from headwater.config import Config
    from headwater.web import Exposed

log = logging.getLogger("headwater.up")

TOKEN_VARIABLE = "HEADWATER_WEB_TOKEN"
_DEFAULT_ADDRESS = "127.0.0.1:8471"


@click.command()
@click.argument("specs", metavar="APP...", nargs=-1, required=True)
@click.option(
    "--listen", metavar="HOST:PORT", help=f"Default: HEADWATER_WEB_LISTEN, else {_DEFAULT_ADDRESS}."
)
def web(specs: tuple[str, ...], listen: str | None) -> None:
    """Serve exposed agents over HTTP.

    APP is a file or module with Exposed declarations; APP:NAME selects one variable. Requests need
    the bearer token in HEADWATER_WEB_TOKEN, and reach every agent of these kinds. Prints its URL,
    and runs until Ctrl-C or SIGTERM. It runs no node.
    """
    from headwater.process.endpoint import Monitor
    from headwater.process.logs import withholding_content
    from headwater.process.program import log_start, stop_on_signal

    keep_loggers_enabled()
    add_project_folder(Path.cwd())
    for spec in specs:  # first, since the application may set variables
        if not declarations([spec]):
            raise ConfigError(
                f"{spec} exposes no agents; declare them at module level, as in "
                "`exposed = Exposed(Order, task=Item)`"
            )
    server, config = _server(declarations(specs), needs_token=True), load_config()
    address = listen or os.environ.get("HEADWATER_WEB_LISTEN") or _DEFAULT_ADDRESS
    log_start(config, "web")
    monitor = Monitor(config, "web")
    monitor.problem = server.problem
    failures: list[HeadwaterError] = []

    def fail(error: HeadwaterError) -> None:
        failures.append(error)
        stop.set()

    with (
        listen_at(address, "web server") as listening,
        stop_on_signal(limit_s=config.stop_limit_s, second_exits=True) as stop,
        withholding_content(config),
        monitor.serving(),
        server.serving(config, listening, fail),
    ):
        echo(url_of(listening))
        stop.wait()
    if failures:
        raise failures[0]
    exit_now(0)  # threads may still wait for an absent Kafka


@contextmanager
def serving_on_loopback(specs: Iterable[str], config: Config, port_fd: int) -> Iterator[None]:
    """Serve the declarations within the block, or log why not. The file ``port_fd`` keeps the
    port for the process that follows a reload.
    """
    report = partial(log.warning, "not serving HTTP: %s")
    with ExitStack() as stack:
        try:
            if kinds := declarations(specs):
                # Or every user of the machine could read decrypted states.
                server = _server(kinds, needs_token=config.encryption_key is not None)
                address = os.pread(port_fd, 64, 0).decode() or _DEFAULT_ADDRESS
                listening = stack.enter_context(listen_at(address, "web server", or_free_port=True))
                os.pwrite(port_fd, b"%05d" % listening.getsockname()[1], 0)
                own = config.with_(node_id=f"{config.node_id}-web")
                stack.enter_context(server.serving(own, listening, report))
                log.info("serving %s at %s", ", ".join(e.name for e in kinds), url_of(listening))
        except ConfigError as error:
            report(error)
        yield


def declarations(specs: Iterable[str]) -> list[Exposed]:
    """The declarations in the modules' variables, or in their lists and tuples. ``module:name``
    selects that variable, or the declarations of that class.
    """
    from headwater.state.runtime.lifecycle import kind_name
    from headwater.web import Exposed

    found: dict[str, Exposed] = {}
    for spec in specs:
        module, _, name = spec.partition(":")
        variables = dict(vars(load_module(module)))
        kind = kind_name(variables[name]) if isinstance(variables.get(name), type) else None
        for variable, value in variables.items():
            # Not isinstance(), which would evaluate lazy proxies such as Django's settings.
            for each in value if issubclass(type(value), list | tuple) else [value]:
                is_selected = issubclass(type(each), Exposed) and (
                    name in ("", variable) or kind in each.kind_names
                )
                if is_selected and found.setdefault(each.name, each) is not each:
                    raise ConfigError(
                        f"{each.name} is exposed twice; choose one declaration, as in "
                        f"`headwater web {shell_word(module)}:{shell_word(variable)}`"
                    )
    return list(found.values())


def _server(kinds: list[Exposed], *, needs_token: bool) -> WebServer:
    if not all(map(find_spec, ("fastapi", "sse_starlette", "uvicorn"))):
        raise ConfigError(f"the web server needs an extra: {install_hint('web')}")
    from headwater.cli.run.web_server import SERVICE, WebServer, on_loopback
    from headwater.web import bearer

    token = os.environ.get(TOKEN_VARIABLE, "")
    try:
        authorize = bearer(token, SERVICE) if token or needs_token else on_loopback
    except ConfigError as error:
        raise ConfigError(f"set {TOKEN_VARIABLE}: {error}") from None
    return WebServer(kinds, authorize)
