"""`http_chat` as a LangChain agent, and `http_app` with it and a second user. Slow to import."""

from langchain.agents import create_agent
from langchain_core.messages import AIMessageChunk, convert_to_openai_messages
from langchain_core.outputs import ChatGenerationChunk
from langgraph.types import interrupt

from examples.mock_chat_model import MockChatModel
from headwater import web
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HostedGraph
from tests.support.http_app import ADA, OTHER_TOKEN, build_api
from tests.support.http_chat import PROMPT, generate, transfer


class CashierModel(MockChatModel):
    async def _astream(self, messages, stop=None, run_manager=None, **options):
        async for part in generate(convert_to_openai_messages(messages)):
            if isinstance(part, str):
                yield ChatGenerationChunk(message=AIMessageChunk(part))
            else:
                call = {"id": part["id"], "name": "pay", "args": part["function"]["arguments"]}
                yield ChatGenerationChunk(message=AIMessageChunk("", tool_call_chunks=[call]))


async def pay(invoice: str) -> str:
    """Pay an invoice, if a person approves."""
    is_approved = interrupt(f"Pay {invoice}?", response_schema=bool)
    return await transfer(invoice) if is_approved else "declined"


class CashierGraph(HostedGraph):
    graph = create_agent(
        CashierModel(), [pay], system_prompt=PROMPT, middleware=[HeadwaterMiddleware()]
    )
    follow_up = stream_tokens = True

    def result(self, output):
        return output["messages"][-1].content


async def either_user(request, action):
    other = web.bearer(OTHER_TOKEN, web.Caller("other"))
    return await ADA(request, action) or await other(request, action)


GRAPH = web.Exposed(
    CashierGraph, name="graph", chat="input", answers={"interrupt": bool}, show_tools=True
)
api = build_api(either_user, GRAPH)
