"""``python -m streams.insights``: runs insights under a supervisor."""

from __future__ import annotations

import sys

from headwater.config import Config
from headwater.config.command_line import ServiceParser
from headwater.config.services import INSIGHTS
from headwater.process.program import run_program

from .board import Windows
from .supervisor import run


def _work() -> None:
    parser = ServiceParser("streams.insights", "Run insights.", INSIGHTS)
    environ, options = parser.read()
    try:
        windows = Windows.from_options(**options)
    except ValueError as error:
        parser.error(str(error))
    run(Config.load(environ), environ, windows)


def main() -> int:
    """Parse the command line, and run until SIGTERM or SIGINT."""
    return run_program("insights", _work)


if __name__ == "__main__":
    sys.exit(main())
