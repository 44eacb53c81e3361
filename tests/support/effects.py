"""Processes that make an effect and are killed at a named place of it.

``python -m tests.support.effects TASK`` forks one process for each :class:`Crash` in the JSON list
TASK; the call appends a line to a file.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path

import headwater
from headwater import DONE, AsyncSession, HostedAgent, Session
from headwater.diagnostics import crash_points
from headwater.node.hosted import DoneType

KEY = "invoice-1"


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """``place`` and how often the process comes there before it ends."""

    agent_id: str
    place: str
    file: str
    idempotent: bool = False


def send(file: str, agent_id: str) -> str:
    """What must not be repeated; returns the number of the call."""
    path = Path(file)
    with path.open("a") as lines:
        lines.write("sent\n")
    return f"{agent_id} {calls(path)}"


def calls(file: Path) -> int:
    """How often it was called."""
    return len(file.read_text().splitlines()) if file.exists() else 0


def work(agent: Session, task: Crash) -> None:
    """Make the effect, and take its result into the state."""
    with agent.effect("send", key=KEY, idempotent=task.idempotent) as effect:
        receipt = effect.run(send, task.file, task.agent_id)
    with agent.change() as state:
        state.data["receipt"] = receipt


class Sends(HostedAgent):
    """Its call never returns a result."""

    async def step(self, agent: AsyncSession) -> DoneType:
        """Needs a receipt."""
        async with agent.effect("send", key=KEY) as effect:
            receipt = await effect.run(self._send)
        assert receipt == "receipt"
        return DONE

    async def _send(self) -> str:
        raise TimeoutError


def _crash(task: Crash) -> None:
    os.environ["HEADWATER_CRASH_AT"] = task.place
    crash_points.hook = crash_points._from_environment()
    with headwater.connect() as hw, hw.agent(task.agent_id) as agent:
        work(agent, task)


def main(tasks: list[Crash]) -> int:
    """Run all of them at the same time; 0 if each was killed."""
    children = []
    for task in tasks:
        if (pid := os.fork()) == 0:
            try:
                _crash(task)
            except BaseException:  # noqa: BLE001 - the child must not continue as its parent
                traceback.print_exc()
            finally:
                os._exit(1)
        children.append(pid)
    ended = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
    print([task.place for task in tasks], ended, file=sys.stderr)
    return int(set(ended) != {-signal.SIGKILL})


if __name__ == "__main__":
    sys.exit(main([Crash(**each) for each in json.loads(sys.argv[1])]))
