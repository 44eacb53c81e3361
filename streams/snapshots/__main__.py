"""``python -m streams.snapshots``: runs the compactor. Needs only the base installation."""

from __future__ import annotations

import sys

from headwater.config import Config
from headwater.config.command_line import ServiceParser
from headwater.config.services import COMPACTOR, take_strategy
from headwater.process.program import run_program

from .app import run


def _work() -> None:
    parser = ServiceParser("streams.snapshots", "Run the compactor.", COMPACTOR)
    environ, options = parser.read()
    chosen = take_strategy(options)
    run(Config.load(environ), **chosen, **options)


def main() -> int:
    """Parse the command line, and run until SIGTERM or SIGINT."""
    return run_program("compactor", _work)


if __name__ == "__main__":
    sys.exit(main())
