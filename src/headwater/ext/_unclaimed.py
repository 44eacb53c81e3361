"""Reads and atomic updates of agents that many processes write and none owns."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from headwater import AgentOwned, Client, Conflict, HeadwaterError, InDoubt

T = TypeVar("T")

_PATIENCE_S = 60.0
_LONGEST_PAUSE_S = 0.25


def read(hw: Client, agent_id: str, select: Callable[[Any], T]) -> T:
    """What ``select`` takes from the newest state, which is empty for an unknown agent."""
    with hw.agent(agent_id, claim=None) as agent:
        agent.refresh()
        return select(agent.state)


def update(hw: Client, agent_id: str, edit: Callable[[Any], T]) -> T:
    """Call ``edit`` with a draft, and again with a newer one until its change counts."""
    began = time.monotonic()
    # One session id for all writers: retention keeps snapshots for each id.
    with hw.agent(agent_id, claim=None, session="shared") as agent:
        is_new = not agent.exists
        while True:
            try:
                try:
                    with agent.change() as state:
                        result = edit(state)
                except InDoubt:
                    agent.flush()  # raises Conflict if the change does not count
            except (Conflict, AgentOwned):
                if (waited_s := time.monotonic() - began) > _PATIENCE_S:
                    raise
                time.sleep(random.random() * min(waited_s, _LONGEST_PAUSE_S))
                agent.refresh()
            else:
                break
        if is_new and agent.exists:
            with suppress(HeadwaterError):  # it only saves space, and the change has been made
                agent.set_checkpoint_policy(enabled=False)
        return result
