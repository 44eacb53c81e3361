"""A program that opens an agent with a kind, works on it, and ends as the agent's id says."""

import asyncio
import os
import signal
import sys

import headwater
from headwater import Done, HostedAgent, Migrations

PAGES, PAGES_BEFORE_END = 6, 3
migrations = Migrations()


@migrations.upgrade(from_version=1)
def double(state):
    state.task["pages"] *= 2


def read_page(state):
    state.messages.append(state.step)
    state.step += 1


class Research(HostedAgent):
    migrations = migrations

    def step(self, agent):
        if agent.state.step == agent.state.task["pages"]:
            return Done(list(agent.state.messages))
        with agent.change() as state:
            read_page(state)
        return None


class Plain(HostedAgent):
    step = Research.step


def fetch_page(page):
    """Returns the page, and whether the program itself has fetched it."""
    return [page, __name__ == "__main__"]


@headwater.loop
def research(agent, task):
    while (page := agent.state.step) < task["pages"]:
        with agent.effect("fetch") as effect:
            note = effect.run(fetch_page, page)
        if page == PAGES_BEFORE_END and __name__ == "__main__":
            agent.flush()  # or the effect may be unknown, which stops the agent
            die()
        with agent.change() as state:
            state.messages.append(note)
            state.step += 1
    return list(agent.state.messages)


def begin(agent):
    with agent.change() as state:
        state.task = {"pages": PAGES}
    for _ in range(PAGES_BEFORE_END):
        with agent.change() as state:
            read_page(state)


def die(number=signal.SIGKILL):
    os.kill(os.getpid(), number)


async def die_async(name):
    async with headwater.connect() as hw, hw.agent(name, kind=Plain) as agent:
        async with agent.change() as state:
            state.task = {"pages": PAGES}
        die()


def main(name):
    if name == "async":
        asyncio.run(die_async(name))
    with headwater.connect() as hw:
        if name == "many":
            opened = list(hw.open_many(["many", "many-more"], kind=Plain))
            for each in opened:
                begin(each.session)
            die()
        if name == "loop":
            with hw.agent(name, kind=research) as agent:
                with agent.change() as state:
                    state.task = {"pages": PAGES}
                research.body(agent, agent.state.task)
        with hw.agent(name, kind=Research if name == "class" else "Plain") as agent:
            if name not in ("unchanged", "other-kind"):
                begin(agent)
            if name == "finished":
                with agent.change() as state:
                    state.then(Done("by the program"))
            die(
                {"suspended": signal.SIGSTOP, "terminated": signal.SIGTERM}.get(
                    name, signal.SIGKILL
                )
            )
            with agent.change() as state:
                read_page(state)


if __name__ == "__main__":
    main(sys.argv[1])
