"""An agent of the OpenAI Agents SDK whose conversation is kept in Headwater."""

from agents import Agent, OpenAIChatCompletionsModel, RunConfig, Runner, function_tool
from mock_server import local_services
from openai import AsyncOpenAI

import headwater
from headwater.ext.openai_agents import HeadwaterSession


@function_tool(name_override="Pay")
def pay(invoice: int) -> str:
    """Pay an invoice."""
    return "paid"


with local_services() as (model, _), headwater.connect() as hw:
    clerk = Agent(name="clerk", model=OpenAIChatCompletionsModel(model, AsyncOpenAI()), tools=[pay])
    options = RunConfig(tracing_disabled=True)
    for prompt in ("Pay invoices 17 and 18.", "How many are paid?"):
        session = HeadwaterSession("chat-7", hw)  # was SQLiteSession("chat-7", "chats.db")
        print(Runner.run_sync(clerk, prompt, session=session, run_config=options).final_output)
