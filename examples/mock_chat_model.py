"""The mock of ``mock_server`` as a LangChain model."""

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import convert_to_messages, convert_to_openai_messages
from langchain_core.outputs import ChatGeneration, ChatResult

from examples.mock_server import pay_invoices


class MockChatModel(BaseChatModel):
    """Calls the tool ``pay`` for the numbers in the first message, one sentence at a time."""

    @property
    def _llm_type(self):
        return "mock"

    def bind_tools(self, tools, **options):
        """It knows its one tool."""
        return self

    def _generate(self, messages, stop=None, run_manager=None, **options):
        (reply,) = convert_to_messages([pay_invoices(convert_to_openai_messages(messages))])
        reply.tool_calls = [call | {"name": "pay"} for call in reply.tool_calls]
        return ChatResult(generations=[ChatGeneration(message=reply)])
