"""A file to which loops on all nodes append what they have done. It survives their SIGKILL."""

import json
import os
from pathlib import Path

VARIABLE = "LOOP_JOURNAL"


def note(agent, event, **fields):
    """Append one line, in one write."""
    node = os.environ["HEADWATER_NODE_ID"]
    line = json.dumps({"loop": agent.agent_id, "node": node, "event": event, **fields})
    with Path(os.environ[VARIABLE]).open("ab", buffering=0) as file:
        file.write(f"{line}\n".encode())


class LoopJournal:
    """Reads the file as it grows."""

    def __init__(self, path):
        self.path, self._lines, self._read_bytes = Path(path), [], 0
        self.path.touch()

    def lines(self, event, loop=None):
        """The lines of one event so far, of all loops or of one."""
        with self.path.open("rb") as file:
            file.seek(self._read_bytes)
            complete, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(complete + newline)
        self._lines += map(json.loads, complete.splitlines())
        return [
            each for each in self._lines if each["event"] == event and loop in (None, each["loop"])
        ]
