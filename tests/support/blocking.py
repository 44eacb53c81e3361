"""An agent that blocks the event loop, and others that share something bound to that loop."""

import asyncio
import os
import time

from headwater import Done, HostedAgent

slots = asyncio.Semaphore(1)


async def ask():
    async with slots:
        await asyncio.sleep(0.01)


class Asking(HostedAgent):
    deadline, max_attempts = 2, 1

    async def step(self, agent):
        await asyncio.gather(ask(), ask())
        if agent.state.task:  # its step is in progress while that agent blocks
            await asyncio.to_thread(self.hw.start, agent.state.task, kind=Blocking, task=6)
            while not Blocking.has_begun:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return Done(os.getpid())


class Blocking(HostedAgent):
    deadline, has_begun = 1, False

    async def step(self, agent):
        if agent.state.task < 60 and Blocking.has_begun:
            return Done()
        Blocking.has_begun = True
        time.sleep(agent.state.task)  # noqa: ASYNC251
        return None


class Paying(HostedAgent):
    """Is in an effect for longer than a draining node would wait."""

    def step(self, agent):
        with agent.effect("pay") as effect:
            self.hw.start("endless", kind=Blocking, task=3600)
            effect.run(time.sleep, 12)
        return Done(os.getpid())
