"""``python -m tests.support.framework_clerk FRAMEWORK FILE``: pays three invoices, one after the
other, and notes each call in the file. The first run is killed while it pays the second.
"""

import os
import signal
import sys
from pathlib import Path

import headwater

PROMPT = "Pay 1. Pay 2. Pay 3."


def pay(invoice: int) -> str:
    calls = Path(sys.argv[2])
    calls.write_text(f"{calls.read_text()}{invoice}")
    if calls.read_text() == "12":
        os.kill(os.getpid(), signal.SIGKILL)
    return "paid"


def pydantic_ai():
    from pydantic_ai import Agent, Tool

    from headwater.ext.pydantic_ai import HeadwaterDurability

    options = {"tools": [Tool(pay, name="Pay")], "capabilities": [HeadwaterDurability()]}
    with headwater.connect() as hw, hw.agent("killed") as agent:
        for effect in agent.effect.pending():
            agent.effect.withdraw(effect.key)
        return Agent("openai-chat:mock", name="clerk", **options).run_sync(PROMPT).output


def openai_agents():
    import asyncio

    import agents
    from openai import AsyncOpenAI

    from headwater.ext.openai_agents import HeadwaterSession

    agents.set_tracing_disabled(True)
    model = agents.OpenAIChatCompletionsModel("mock", AsyncOpenAI())
    tool = agents.function_tool(pay, name_override="Pay")
    clerk, session = agents.Agent(name="clerk", model=model, tools=[tool]), HeadwaterSession("k")
    prompt = [] if asyncio.run(session.get_items()) else PROMPT
    return agents.Runner.run_sync(clerk, prompt, session=session).final_output


if __name__ == "__main__":
    print(globals()[sys.argv[1]]())
