"""The table of services, from which the commands start them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import Any

from headwater.config import Config
from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError
from headwater.loader import load_app

Environment = Mapping[str, str]
Arguments = dict[str, Any]

NO_BACKUP = "no backup location: pass --to URL, or set HEADWATER_BACKUP"


class WrongOptions(ConfigError):
    """A service's options contradict each other, or one is missing."""


@dataclass(frozen=True, slots=True)
class Service:
    """A service whose ``run`` is in ``module`` of ``package``. ``arguments`` turns the environment
    and the values of its options into those of ``run``.
    """

    package: str
    arguments: Callable[[Environment, Arguments], Arguments]
    module: str = "app"

    def bind(self, environ: Environment, options: Arguments) -> Callable[..., None]:
        """Its ``run`` with all arguments. Raises :class:`ConfigError`."""
        arguments = self.arguments(environ, dict(options))
        return partial(load_app(f"{self.package}.{self.module}").run, **arguments)


def _plain(environ: Environment, options: Arguments) -> Arguments:
    return {"config": Config.load(environ), **options}


def take_strategy(options: Arguments) -> Arguments:
    """Remove the snapshot strategy from the compactor's options; returns it as ``run`` expects."""
    strategy, rto_ms = options.pop("strategy"), options.pop("rto_ms")
    if (strategy == "budget") != (rto_ms is not None):
        raise ConfigError("--strategy budget and --rto-ms require each other")
    chain = {name: options.pop(f"chain_{name}") for name in ("longest", "share", "counted")}
    return {"strategy": strategy, "rto_ms": rto_ms, "chain": chain}


def _compactor(environ: Environment, options: Arguments) -> Arguments:
    chosen = take_strategy(options)
    return _plain(environ, chosen | options)


def _backup(environ: Environment, options: Arguments) -> Arguments:
    from headwater.tiers.urls import check_writable

    config = Config.load(environ)
    if (to := options["to"] or config.backup) is None:
        raise WrongOptions(NO_BACKUP)
    replica = options["replica"] or config.replica
    check_writable(to, replica)
    return options | {"config": config, "to": to, "replica": replica}


def _insights(environ: Environment, options: Arguments) -> Arguments:
    try:
        windows = load_app("streams.insights.windows").Windows.from_options(**options)
    except ValueError as error:
        raise WrongOptions(str(error)) from None
    return _plain(environ, {"environ": environ, "windows": windows})


SERVICES = {
    "compactor": Service("streams.snapshots", _compactor),
    "retention": Service("consumers.retention", _plain),
    "detector": Service("consumers.detectors", _plain),
    "strategies": Service("consumers.strategies", _plain),
    "backup": Service("consumers.backup", _backup),
    "insights": Service("streams.insights", _insights, "supervisor"),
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
