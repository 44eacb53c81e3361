"""`headwater feed`, which kills or suspends itself at a place that a test chooses while it runs.

The argument is a directory. A file in it that has the name of a crash point holds a signal's
number. The feed removes the file at that point, and sends itself the signal. The further point
`feed.rows_sent` is in an open transaction whose rows the broker has stored.
"""

import signal
import sys
from pathlib import Path

from headwater.cli import main
from headwater.diagnostics import crash_points
from headwater.kafka.produce.writer import TransactionalWriter

FAULTS = sys.argv[1]
commit = TransactionalWriter.commit


def reached(place):
    fault = Path(FAULTS, place)
    if fault.exists():
        number = int(fault.read_text())
        fault.unlink()
        signal.raise_signal(number)


def send_and_commit(writer):
    writer.settle()
    reached("feed.rows_sent")
    commit(writer)


if __name__ == "__main__":
    crash_points.hook = reached
    TransactionalWriter.commit = send_and_commit
    sys.argv[1:] = ["-v", "feed"]
    main()
