"""The table of services, from which every form of command line starts them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import Any

from headwater.config import Config
from headwater.config import services as tables
from headwater.errors import ConfigError
from headwater.loader import load_app
from headwater.process.startup import prepare_process
from headwater.text import install_hint

Environment = Mapping[str, str]
Arguments = dict[str, Any]


class WrongOptions(ConfigError):
    """A service's options contradict each other, or one is missing."""


@dataclass(frozen=True, slots=True)
class Service:
    """A service whose ``run`` is in ``module`` of ``package``. ``arguments`` turns the environment
    and the values of its ``options`` into those of ``run``.
    """

    package: str
    description: str
    options: tables.OptionTable
    arguments: Callable[[Environment, Arguments], Arguments]
    module: str = "app"

    def bind(self, environ: Environment, options: Arguments) -> Callable[..., None]:
        """Its ``run`` with all arguments. Raises :class:`ConfigError`."""
        arguments = self.arguments(environ, dict(options))
        return partial(load_app(f"{self.package}.{self.module}").run, **arguments)


def _plain(environ: Environment, options: Arguments) -> Arguments:
    return {"config": Config.load(environ), **options}


def _compactor(environ: Environment, options: Arguments) -> Arguments:
    chosen = tables.take_strategy(options)
    return _plain(environ, chosen | options)


def _backup(environ: Environment, options: Arguments) -> Arguments:
    config = Config.load(environ)
    if (to := options["to"] or config.backup) is None:
        raise WrongOptions(tables.NO_BACKUP)
    return options | {"config": config, "to": to, "replica": options["replica"] or config.replica}


def _insights(environ: Environment, options: Arguments) -> Arguments:
    try:
        windows = load_app("streams.insights.board").Windows.from_options(**options)
    except ValueError as error:
        raise WrongOptions(str(error)) from None
    return _plain(environ, {"environ": environ, "windows": windows})


SERVICES = {
    "compactor": Service("streams.snapshots", "Run the compactor.", tables.COMPACTOR, _compactor),
    "retention": Service("consumers.retention", "Run retention.", tables.RETENTION, _plain),
    "detector": Service("consumers.detectors", "Detect failures.", tables.DETECTORS, _plain),
    "strategies": Service("consumers.strategies", "Repair failures.", tables.STRATEGIES, _plain),
    "backup": Service("consumers.backup", "Run the backup.", tables.BACKUP, _backup),
    "insights": Service(
        "streams.insights", "Run insights.", tables.INSIGHTS, _insights, "supervisor"
    ),
}
"""By the role in their heartbeats."""

_PACKAGES = {"backup": ("fsspec", "tiers"), "insights": ("faust", "streams")}
"""The package that a service needs, and the extra that installs it."""


def is_installed(package: str) -> bool:
    """Whether a package can be imported."""
    try:
        return find_spec(package) is not None
    except ValueError:  # it is imported, and has replaced its own module, as Faust does
        return True


def missing_services(config: Config) -> dict[str, str]:
    """The services that cannot be started, with what is missing."""
    missing = {
        name: install_hint(extra)
        for name, (package, extra) in _PACKAGES.items()
        if not is_installed(package)
    }
    if config.backup is None:
        missing.setdefault("backup", "set HEADWATER_BACKUP to a place that all machines can reach")
    return missing


def run_module(name: str) -> int:
    """A service under ``python -m``: parse the command line, and run until SIGTERM or SIGINT."""
    prepare_process()
    from headwater.config.command_line import ServiceParser
    from headwater.process.program import run_program

    service = SERVICES[name]
    parser = ServiceParser(service.package, service.description, service.options)

    def work() -> None:
        try:
            run = service.bind(*parser.read())
        except WrongOptions as error:
            parser.error(str(error))
        run()

    return run_program(name, work)
