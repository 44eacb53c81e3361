"""``python -m consumers.strategies``: runs the strategies with only the base installation."""

from __future__ import annotations

import sys

from headwater.config import Config
from headwater.config.command_line import ServiceParser
from headwater.config.services import STRATEGIES
from headwater.process.program import run_program

from .app import run


def _work() -> None:
    parser = ServiceParser("consumers.strategies", "Repair failures.", STRATEGIES)
    environ, options = parser.read()
    run(Config.load(environ), **options)


def main() -> int:
    """Parse the command line, and run until SIGTERM or SIGINT."""
    return run_program("strategies", _work)


if __name__ == "__main__":
    sys.exit(main())
