"""``python -m consumers.backup``: runs the backup. Needs only the base installation."""

from __future__ import annotations

import sys

from headwater.config import Config
from headwater.config.command_line import ServiceParser
from headwater.config.services import BACKUP, NO_BACKUP
from headwater.process.program import run_program

from .app import run


def _work() -> None:
    parser = ServiceParser("consumers.backup", "Run the backup.", BACKUP)
    environ, options = parser.read()
    config = Config.load(environ)
    to, replica = options.pop("to") or config.backup, options.pop("replica") or config.replica
    if to is None:
        parser.error(NO_BACKUP)
    run(config, to, replica=replica, **options)


def main() -> int:
    """Parse the command line, and run until SIGTERM or SIGINT."""
    return run_program("backup", _work)


if __name__ == "__main__":
    sys.exit(main())
