"""The agents of `year`."""

from __future__ import annotations

import time

import headwater

ANSWER = {"role": "assistant", "content": "Hello."}


class Chat(headwater.HostedAgent):
    """Answers once."""

    async def step(self, agent: headwater.AsyncSession) -> headwater.Done:
        """Answer, and finish."""
        async with agent.change() as state:
            state.messages.append(ANSWER)
        return headwater.Done("ok")


class Approval(headwater.HostedAgent):
    """Waits a month for an answer."""

    async def step(self, agent: headwater.AsyncSession) -> headwater.Done | headwater.Wait:
        """Its result is the time at which the step with the answer began."""
        began_s = time.time()
        async with agent.change() as state:
            answers = state.inbox.take("answer")
            state.status = "answered" if answers else "asked"
        if answers:
            return headwater.Done(began_s)
        return headwater.Wait(topics=["answer"], until="30d")
