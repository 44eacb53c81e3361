"""The agents of `distance`, beside those of `year`."""

from __future__ import annotations

import os
import time

import headwater

TOPIC = "answer"
"""The sleeping agents of `year` wait for it too."""


class Expense(headwater.HostedAgent):
    """Finishes at once if it has a task."""

    def step(self, agent: headwater.Session) -> headwater.Done | headwater.Wait:
        """Reply to all calls."""
        with agent.change() as state:
            for message in state.inbox.take(TOPIC):
                state.inbox.reply(message, "yes")
        return headwater.Done("paid") if agent.state.task else headwater.Wait(TOPIC)


class Resident(headwater.HostedAgent):
    """Always has a next step."""

    pause = "1s"

    def step(self, agent: headwater.Session) -> None:
        """Note when the first step in this process began."""
        began_s = time.time()
        if agent.state.data.get("pid") != os.getpid():
            with agent.change() as state:
                state.data.update(pid=os.getpid(), began_s=began_s)
