"""Agents whose code raises where one would not look for it, and agents that fork."""

from __future__ import annotations

import json
import os
import sys
from datetime import timedelta
from typing import Any

from headwater import HostedAgent

EXIT_CODE = 3

_NODE = os.getpid()


class Unmade(HostedAgent):
    """Its constructor exits, as scripts do where a setting is missing."""

    def __init__(self) -> None:
        sys.exit("no API key")

    async def step(self, agent: Any) -> None:
        """Never called."""


class Quoting(HostedAgent):
    """Its error quotes a model that was cut off in the middle of an emoji."""

    async def step(self, agent: Any) -> None:
        """Raise."""
        answer = json.loads('"I will \\ud83d"')
        raise ValueError(f"not a plan: {answer}")


class _Mute(Exception):
    def __str__(self) -> str:
        raise SystemExit


class Mute(HostedAgent):
    """Its error cannot be shown."""

    def step(self, agent: Any) -> None:
        """Raise."""
        raise _Mute


class _Secret:
    def __repr__(self) -> str:
        raise KeyboardInterrupt


class Odd(HostedAgent):
    """What its steps return cannot be shown."""

    def step(self, agent: Any) -> Any:
        """Return it."""
        return _Secret()


ERRORS = {
    Unmade: "SystemExit: no API key",
    Quoting: "ValueError: not a plan: I will \\ud83d",
    Mute: "an exception that cannot be shown",
    Odd: "TypeError: a step must return None, a timedelta, Wait(), Done() or Failed(), "
    "not a value of type _Secret",
}
"""What a node says of them."""


def forked() -> bool:
    """Fork; whether this is the new process. One that goes on as a node does not fork again."""
    return os.getpid() == _NODE and os.fork() == 0


class Forking(HostedAgent):
    """Each step forks a process that exits, as Python programs do."""

    pause = timedelta(milliseconds=100)

    async def step(self, agent: Any) -> None:
        """Fork, then count."""
        if forked():
            sys.exit(EXIT_CODE)
        async with agent.change() as state:
            state.data["n"] = state.data.get("n", 0) + 1


class ForkingPlain(HostedAgent):
    """The same on a thread, and the process just returns."""

    pause = timedelta(milliseconds=100)

    def step(self, agent: Any) -> None:
        """Fork, then count."""
        if forked():
            return
        with agent.change() as state:
            state.data["n"] = state.data.get("n", 0) + 1
