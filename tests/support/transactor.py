"""A program that makes one transaction, and can be killed in it.

``python -m tests.support.transactor AGENT...``: each agent gets one message. The first one is owned
by the program, the others by none.
"""

from __future__ import annotations

import sys

import headwater
from headwater.producer.transactions import transaction

NEVER_MS = 900_000
"""A transaction timeout that no test outlasts: Headwater has to end the transaction."""


def main(names: list[str]) -> None:
    """Change all agents at once."""
    with headwater.connect() as hw, hw.agent(names[0]) as agent, hw.transaction() as tx:
        agents: list[str | headwater.Session] = [agent, *names[1:]]
        for each in agents:
            tx.change(each).messages.append("transaction")


if __name__ == "__main__":
    transaction._LONGEST_MS = NEVER_MS
    main(sys.argv[1:])
