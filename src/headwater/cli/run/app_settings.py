"""The variables that an application sets when it is imported, as by ``load_dotenv()``. ``headwater
up APP`` uses them for everything that it starts (docs/decisions/development.md).
"""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

import click

from headwater.cli.connection import child_command, environment
from headwater.config import named_servers

log = logging.getLogger("headwater.up")

_PREFIX = "HEADWATER_"
_HANDED_OVER = "HEADWATER_UP_SETTINGS"
_IMPORT_S = 60.0


class AppSettings:
    """Imports an application in a child process, and copies the variables that it sets into this
    one. ``names`` lists Headwater's own variables among them, and ``names_kafka`` says whether
    they include the address of the brokers.
    """

    def __init__(self, specs: Sequence[str]) -> None:
        self._before = environment()
        self._after = _after_import(specs, self._before) if specs else self._before
        # Python has read its own variables before the import, so they do not apply to the node.
        found = {
            name: value
            for name, value in self._after.items()
            if self._before.get(name) != value and not name.startswith("PYTHON")
        }
        os.environ.update(found)
        self.names = sorted(_settings(found))
        self.names_kafka = named_servers(environment()) != named_servers(self._before)

    def node_environment(self, chosen: Mapping[str, str]) -> dict[str, str]:
        """The variables for a node that must run with the ``chosen`` ones. The application's own
        are left out: ``load_dotenv()`` would not replace them after an edit.
        """
        added = {name: value for name, value in chosen.items() if self._after.get(name) != value}
        handed_over = json.dumps([_settings(chosen), _settings(self._after)])
        return {**self._before, **added, _HANDED_OVER: handed_over}


def _settings(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name.startswith(_PREFIX)}


def _after_import(specs: Sequence[str], environ: dict[str, str]) -> dict[str, str]:
    """The output and the errors of this import are not shown: the node's import repeats them."""
    from headwater.process.supervise import ChildProcesses

    ours, theirs = os.pipe()
    with ExitStack() as stack:
        answer = stack.enter_context(os.fdopen(ours, encoding="ascii"))
        with os.fdopen(theirs, "wb"):
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="headwater-")))
            children = stack.enter_context(ChildProcesses(folder, scratch=folder))
            command = child_command("node", "variables", f"--output-fd={theirs}", "--", *specs)
            children.spawn("import", command, environ, pass_fds=[theirs])
        line = answer.readline()
    return dict(json.loads(line)) if line.endswith("\n") else environ


@click.command(hidden=True)
@click.argument("specs", nargs=-1, required=True)
@click.option("--output-fd", type=int, required=True, hidden=True)
def variables(specs: tuple[str, ...], output_fd: int) -> None:
    """Import the application of `headwater up APP`, and report its variables."""
    from headwater.client import Client
    from headwater.concurrency.forks import closed_in_forks
    from headwater.node.hosted import load_kinds

    once = threading.Lock()

    def report(*_: object, **__: object) -> NoReturn:
        once.acquire()
        try:
            with os.fdopen(output_fd, "w", encoding="ascii") as output:
                output.write(json.dumps(dict(os.environ)) + "\n")
        finally:
            os._exit(0)

    os.set_inheritable(output_fd, False)
    # A module that connects has made its settings, and its Kafka may not run yet.
    Client.__init__ = report  # type: ignore[method-assign]
    threading.Timer(_IMPORT_S, report).start()
    with closed_in_forks(output_fd):
        try:
            load_kinds(specs)
        finally:
            report()


@contextmanager
def keeping_settings() -> Iterator[None]:
    """For the node's import of the application. Afterwards the node has the settings of the
    services, even if the application has been edited since they started.
    """
    chosen, known = json.loads(os.environ.pop(_HANDED_OVER))
    inherited = _settings(os.environ)
    yield
    found = _settings(os.environ)
    names = chosen.keys() | {name for name in found if found[name] != inherited.get(name)}
    expected = {name: {chosen.get(name), known.get(name, chosen.get(name))} for name in names}
    if changed := sorted(name for name in names if found.get(name) not in expected[name]):
        log.warning(
            "the application has changed %s since the services started; restart `headwater up` to "
            "apply that",
            ", ".join(changed),
        )
    for name in names - chosen.keys():
        del os.environ[name]
    os.environ.update(chosen)
