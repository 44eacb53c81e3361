"""Headwater as a store of :mod:`benchmarks.edits_appends`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import headwater


def _append(agent: headwater.Session, message: Any) -> None:
    with agent.change() as state:
        state.messages.append(message)


@contextmanager
def conversations(
    settings: dict[str, Any], names: Sequence[str], messages: list[Any]
) -> Iterator[list[Callable[[Any], None]]]:
    """A session for each conversation, on one connection."""
    with headwater.connect(**settings) as hw, ExitStack() as stack:
        agents = [stack.enter_context(hw.agent(name)) for name in names]
        for agent in agents:
            with agent.change() as state:
                state.messages = [dict(message) for message in messages]
        yield [partial(_append, agent) for agent in agents]


@contextmanager
def loaded(settings: dict[str, Any], name: str) -> Iterator[Sequence[Any]]:
    """The verified, newest state."""
    with headwater.connect(**settings) as hw:
        yield hw.get(name).state.messages
