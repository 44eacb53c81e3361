"""``python -m streams.insights.worker``: the process that the supervisor runs and restarts."""

from __future__ import annotations

import argparse
import contextlib
import logging
import tempfile
from collections.abc import Callable
from pathlib import Path

from headwater.config import Config
from headwater.diagnostics.text import log_to_stderr
from headwater.kafka.health.client_log import ClientLog
from headwater.process.startup import prepare_process
from headwater.process.supervise import connect_to_supervisor

from .windows import Windows

log = logging.getLogger("headwater.insights")


class SummarisingHandler(logging.Handler):
    """Logs the first line of each kind, and then summaries, as for librdkafka's lines."""

    def __init__(self) -> None:
        super().__init__()
        self._lines = ClientLog(log)

    def emit(self, record: logging.LogRecord) -> None:
        """A record with a traceback is always logged in full."""
        if record.exc_info:
            log.handle(record)
        else:
            self._lines.log(record.levelno, "%s: %s%s", record.name, "", record.getMessage())

    def flush(self) -> None:
        """Log the last summary; ``logging`` calls this at the exit."""
        self._lines.flush()


def summarise_client_logs() -> None:
    """In an outage, each of aiokafka's clients logs ten attempts a second for each broker."""
    logger = logging.getLogger("aiokafka")
    logger.addHandler(SummarisingHandler())
    logger.propagate = False


def main() -> None:
    """Run the app until SIGTERM, in a new directory under ``--scratch``."""
    prepare_process()
    parser = argparse.ArgumentParser(prog="streams.insights.worker")
    parser.add_argument("--scratch", type=Path, required=True)
    parser.add_argument("--window-ms", type=int, default=Windows().pane_ms)
    parser.add_argument("--sliding-ms", type=int, default=Windows().sliding_ms)
    parser.add_argument("--keep-ms", type=int, default=Windows().keep_ms)
    parser.add_argument("--strategy", default=Windows().strategy)
    options = parser.parse_args()
    log_to_stderr()
    summarise_client_logs()
    logging.getLogger("mode").setLevel(logging.ERROR)
    with contextlib.suppress(ImportError):
        import uvloop

        uvloop.install()
    run(
        Config.load(),
        Windows(
            pane_ms=options.window_ms,
            sliding_ms=options.sliding_ms,
            keep_ms=options.keep_ms,
            strategy=options.strategy,
        ),
        Path(tempfile.mkdtemp(dir=options.scratch)),
        connect_to_supervisor() or (lambda: None),
    )


def run(config: Config, windows: Windows, directory: Path, alive: Callable[[], None]) -> None:
    """Run the app until SIGTERM. It calls ``alive`` every second while it makes progress."""
    import faust

    from .app import ExitOnSendError, Insights

    insights = Insights(config, windows, directory, alive)
    insights.app.sensors.add(ExitOnSendError())
    worker = faust.Worker(
        insights.app, loglevel="WARN", quiet=True, override_logging=False, redirect_stdouts=False
    )
    worker.spinner = None  # it writes terminal escapes, even if quiet and into a file
    worker.execute_from_commandline()


if __name__ == "__main__":
    main()
