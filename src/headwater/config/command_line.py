"""The command line of a service under ``python -m``, which works without click."""

from __future__ import annotations

import argparse
import logging
import os
from typing import Any

from headwater._compat import former_settings
from headwater.config import PROFILES
from headwater.config.services import OptionTable, ServiceOption
from headwater.errors import ConfigError

log = logging.getLogger("headwater")


class ServiceParser(argparse.ArgumentParser):
    """Parses the options of a table, and ``--profile``."""

    def __init__(self, module: str, description: str, table: OptionTable) -> None:
        super().__init__(prog=module, description=description)
        self._table = table
        for option in table.options:
            self._add(option)
        for flag in table.former:
            self.add_argument(flag, help=argparse.SUPPRESS)
        self.add_argument("--profile", choices=list(PROFILES))

    def read(self) -> tuple[dict[str, str], dict[str, Any]]:
        """The environment for :meth:`Config.load`, and the options. Exits with 2 for wrong ones."""
        given = vars(self.parse_args())
        environ = os.environ | former_settings(given)
        if given["profile"]:
            environ["HEADWATER_PROFILE"] = given["profile"]
        return environ, {o.name: self._value(o, given[o.name]) for o in self._table.options}

    def _add(self, option: ServiceOption) -> None:
        text = f"{option.help} Default: {option.default}." if option.default else option.help
        shared: dict[str, Any] = {"dest": option.name, "help": text or argparse.SUPPRESS}
        if option.type is None:
            self.add_argument(option.flag, action="store_true", **shared)
        else:
            action = "append" if option.plural else "store"
            self.add_argument(option.flag, action=action, metavar=option.type.metavar, **shared)

    def _value(self, option: ServiceOption, given: Any) -> Any:
        source = option.flag
        if given is None and option.variable and (text := os.environ.get(option.variable)):
            source, given = option.variable, text.split() if option.plural else text
        if option.plural:
            return tuple(self._convert(option, source, each) for each in given or ())
        return self._convert(option, source, option.default if given is None else given)

    def _convert(self, option: ServiceOption, source: str, given: Any) -> Any:
        if option.type is None or given is None:
            return given
        try:
            value = option.type.parse(given)
        except ConfigError as error:
            self.error(f"{source}: {error}")
        if not option.type.allows(value):
            # No error: earlier releases checked no ranges here, and their command lines still work.
            log.warning("%s should be %s, not %s", source, option.type.expected, given)
        return value
