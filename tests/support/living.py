"""Agents that wait, spawn and finish, as users write them."""

import asyncio
import ctypes
import os
from collections import Counter
from contextlib import contextmanager
from datetime import timedelta

from headwater import Done, Failed, HostedAgent, Wait
from headwater.node.hosted import load_kinds
from headwater.node.node import Node, NodeSettings

steps = Counter()
"""The steps that began in this process, by agent."""


class Search(HostedAgent):
    max_attempts = 1

    def step(self, agent):
        steps[agent.agent_id] += 1
        if (task := agent.state.task) == "raise":
            raise ValueError("no index")
        return Failed("nothing found") if task == "fail" else Done({"found": task})


class Chat(HostedAgent):
    """Spawns a search for each message, and finishes with as many results as its task says."""

    async def step(self, agent):
        async with agent.change() as state:
            for message in state.inbox.take("user"):
                state.spawn(message.payload["id"], kind=Search, task=message.payload["text"])
            state.messages.extend(each.payload for each in state.inbox.take("children"))
        if len(agent.state.messages) >= agent.state.task:
            return Done(agent.state.messages)
        return Wait(topics=["user", "children"], until=agent.now() + timedelta(days=1))


class Echo(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())
        return Done(agent.state.messages) if "bye" in agent.state.messages else Wait()


class Sleeper(HostedAgent):
    """Notes the time of each step, and sleeps for as many seconds as its task says."""

    async def step(self, agent):
        async with agent.change() as state:
            state.messages.append(agent.now())
        return Done() if len(agent.state.messages) > 1 else timedelta(seconds=agent.state.task)


class Crasher(HostedAgent):
    """Takes a message, and ends its process before it has answered."""

    async def step(self, agent):
        if agent.state.messages:
            return Done("answered")
        async with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())
        if agent.state.messages:
            os._exit(1)
        return Wait()


class Native(HostedAgent):
    async def step(self, agent):
        ctypes.PyDLL(None).sleep(agent.state.task)
        await asyncio.sleep(30)


@contextmanager
def node_in_process(config, name, **settings):
    """A node for these agents, which drains at the end."""
    made = NodeSettings(replicas=0, **settings)
    node = Node(config.with_(node_id=name), load_kinds([__name__]), made)
    node.start()
    try:
        yield node
    finally:
        node.drain("the test has ended")
