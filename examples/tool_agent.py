"""An agent that pays invoices. Kill it and start it again: it continues, and pays none twice."""

import asyncio
import json

from mock_server import local_services
from openai import AsyncOpenAI, pydantic_function_tool
from openai.types.chat import ChatCompletion, ChatCompletionMessage
from pydantic import BaseModel

import headwater

TASK = "Pay invoices 17, 18 and 19. When they are paid, pay 20 and 21."


class Pay(BaseModel):
    """Pay one invoice."""

    invoice: int


async def pay(bank, reference, invoice):
    """The bank is a file. A real one should also get `effect.token`, to refuse late calls."""
    with bank.open("a") as file:
        file.write(f"{reference} {invoice}\n")
    return "paid"


async def use_tool(agent, bank, index, call):
    """One tool call, which is never repeated."""
    invoice = json.loads(call.function.arguments)["invoice"]
    async with agent.effect("pay", key=f"pay-{agent.state.step}-{index}") as effect:
        result = await effect.run(pay, bank, effect.key, invoice)
    return {"role": "tool", "tool_call_id": call.id, "content": result}


async def step(agent, llm, model, bank):
    """Ask the model, run its tool calls in parallel, and save all of it in one change."""
    async with agent.effect("model", idempotent=True, result_type=ChatCompletion) as effect:
        request = {"messages": agent.state.messages.copy(), "tools": [pydantic_function_tool(Pay)]}
        response = await effect.run(llm.chat.completions.create, model=model, **request)
    message = response.choices[0].message
    calls = enumerate(message.tool_calls or [])
    results = await asyncio.gather(*(use_tool(agent, bank, *call) for call in calls))
    async with agent.change() as state:
        state.messages += [message, *results]
        state.status = "working" if results else "done"
        state.step += 1


async def main(model, bank):
    """Claim the agent, and continue from wherever it is."""
    connection = headwater.connect(types=[ChatCompletionMessage])
    async with connection as hw, hw.agent("payer") as agent, AsyncOpenAI() as llm:
        for unknown in agent.effect.pending():  # killed during a payment: ask the bank
            if unknown.key in (await asyncio.to_thread(bank.read_text)).split():
                await agent.effect.confirm(unknown.key, "paid")
            else:
                await agent.effect.withdraw(unknown.key)
        if not agent.state.messages:
            async with agent.change() as state:
                state.messages.append({"role": "user", "content": TASK})
        while agent.state.status != "done":
            await step(agent, llm, model, bank)
        print(agent.state.messages[-1].content)


if __name__ == "__main__":
    with local_services() as (model, bank):  # a mock model and a Kafka, unless you name your own
        asyncio.run(main(model, bank))
