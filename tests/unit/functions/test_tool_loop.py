"""The program of docs/tool-loops.md in a Harness, with the real SDK and a mock server."""

import threading
from itertools import count

import pytest

import headwater
from examples.mock_server import mock_server
from headwater.testing import Harness, crash_at_every_point
from tests.support.processes import PATIENCE_S, eventually
from tests.support.tool_loop import (
    PROGRAM,
    ScriptedModel,
    edited,
    load,
    lookup,
    pay,
    questions,
    results,
)

CHAT = "clerk-1"
PAID_17, PAID_19 = "Paid 40 for invoice 17.", "Paid 5 for invoice 19."
NOT_APPROVED = "The payment was not approved."


class Provider:
    """The mock server, whose ``model`` a test sets, and the programs that use it."""

    def __init__(self, folder):
        self.model, self._paths = None, (folder / f"billing_{n}.py" for n in count())

    def __call__(self, messages):
        return self.model(messages)

    def load(self, code=PROGRAM):
        return load(next(self._paths), code)


@pytest.fixture
def provider(tmp_path, monkeypatch):
    with mock_server(provider := Provider(tmp_path)) as variables:
        for name, value in (variables | {"OPENAI_MODEL": "mock"}).items():
            monkeypatch.setenv(name, value)
        yield provider


@pytest.fixture
def billing(provider):
    return provider.load()


@pytest.fixture
def harness(billing):
    with Harness(billing.clerk, retry=True) as harness:
        harness.start(CHAT, kind="clerk")
        yield harness


def say(harness, text="Pay my invoices."):
    return harness.hw.call(CHAT, text, topic="user", timeout="1h")


def decide(harness, text, approved):
    [question] = questions(harness.hw, CHAT)
    assert question["value"] == text
    return harness.hw.call(CHAT, approved, topic=question["id"], timeout="1h")


@pytest.mark.slow
def test_the_books_are_exact_wherever_the_node_dies(provider, billing):
    rounds = [lookup(17), lookup(18)], [pay(17, 40), lookup(19), pay(18, 900), pay(19, 5)]
    repeats = []

    def scenario(harness):
        billing.transfers.clear()
        model, recorded = ScriptedModel(*rounds), []

        def note_records_and_reply(messages):
            records = repr(harness.state(CHAT).tool_contexts)
            numbers = range(1, len(model.requests) + 1)
            recorded.append(
                [model.asked_rounds[n - 1] for n in numbers if f"Reply {n}." in records]
            )
            return model(messages)

        provider.model = note_records_and_reply
        harness.start(CHAT, kind="clerk")
        say(harness)
        decide(harness, "Pay 40 for invoice 17?", True)
        decide(harness, "Pay 900 for invoice 18?", True)
        assert decide(harness, "Pay 5 for invoice 19?", False) == f"Reply {len(model.requests)}."
        assert list(billing.transfers.values()) == [PAID_17]
        assert results(harness.state(CHAT).messages) == [
            *("40", "900", "No such invoice."),
            *(PAID_17, "Error: over the limit", NOT_APPROVED),
        ]
        # Each request was for the first round that had no recorded reply.
        assert recorded == [list(range(each)) for each in model.asked_rounds]
        repeats.append(len(model.requests) - 3)

    points = crash_at_every_point(scenario, billing.clerk)
    assert set(repeats) == {0, 1} and points > 30


@pytest.mark.slow
def test_lost_replies_of_the_bank_and_crashes_cause_no_second_payment(provider, billing):
    def scenario(harness):
        billing.transfers.clear()
        provider.model = ScriptedModel([pay(17, 40)])
        harness.start(CHAT, kind="clerk")
        say(harness)
        decide(harness, "Pay 40 for invoice 17?", True)
        assert list(billing.transfers.values()) == [PAID_17]
        assert results(harness.state(CHAT).messages) == [PAID_17]

    crash_at_every_point(scenario, billing.clerk, max_faults=3, samples=15)


def test_the_model_gets_an_error_for_each_bad_tool_call(provider, billing, harness):
    bad = [("delete", "{}"), ("lookup", '{"invoice": '), ("lookup", ""), ("pay", "[}"), pay(17, -1)]
    provider.model = model = ScriptedModel([*bad, lookup(17)])
    assert say(harness) == "Reply 2."
    unknown, cut_off, empty, good, malformed, negative = results(model.requests[-1])
    assert (unknown, good) == ("Error: there is no tool delete.", "40")
    for error in cut_off, empty, malformed:
        assert error.startswith("Error: ") and "Invalid JSON" in error
    assert "greater than 0" in negative
    assert (billing.transfers, harness.errors) == ({}, [])


def test_the_reads_of_one_reply_run_at_once(provider, billing, harness):
    all_running = threading.Barrier(3, timeout=PATIENCE_S)
    billing.Lookup.run = lambda self: (all_running.wait(), self.invoice)[1]
    provider.model = model = ScriptedModel([lookup(1), lookup(2), lookup(3)])
    say(harness)
    assert (results(model.requests[-1]), harness.errors) == (["1", "2", "3"], [])


def test_a_read_that_fails_three_times_becomes_a_result(provider, billing, harness):
    asked = []

    def run(self):
        asked.append(self.invoice)
        if self.invoice == 17:
            raise ConnectionError("the database is down")
        return 900

    billing.Lookup.run = run
    provider.model = model = ScriptedModel([lookup(17), lookup(18)])
    assert say(harness) == "Reply 2."
    failed, found = results(model.requests[-1])
    assert "the database is down" in failed and found == "900"
    assert sorted(asked) == [17, 17, 17, 18]


def test_a_question_without_an_answer_pays_nothing(provider, billing, harness):
    provider.model = ScriptedModel([pay(17, 40)])
    say(harness)
    harness.advance("1d")
    assert (results(harness.state(CHAT).messages), billing.transfers) == ([NOT_APPROVED], {})


def test_a_model_that_only_calls_tools_gets_ten_rounds(provider, harness):
    provider.model = model = ScriptedModel(*[[lookup(17)]] * 11)
    with pytest.raises(headwater.CallFailed, match="no answer after 10 rounds"):
        say(harness)
    assert model.asked_rounds == list(range(10))
    model.rounds = []
    assert say(harness) == "Reply 11."


@pytest.mark.parametrize(
    ("failure", "requests"),
    [(500, 5), (None, 5), (400, 1), ("length", 1), ("content_filter", 1)],
)
def test_a_failing_model_ends_only_its_turn(provider, billing, harness, caplog, failure, requests):
    provider.model, failed = ScriptedModel([pay(17, 40)]), []

    def fail(messages):
        failed.append(messages)
        cut_off = {"role": "assistant", "content": "It is", "finish_reason": failure}
        return cut_off if isinstance(failure, str) else failure

    say(harness)
    provider.model = fail
    with pytest.raises(headwater.CallFailed, match="the model has failed"):
        decide(harness, "Pay 40 for invoice 17?", True)
    assert (len(failed), caplog.text.count("the model has failed: ")) == (requests, 1)
    provider.model = model = ScriptedModel()
    assert say(harness, "Is it paid?") == "Reply 1."
    assert results(model.requests[0]) == list(billing.transfers.values()) == [PAID_17]


def test_a_short_outage_of_the_model_is_not_noticed(provider, harness):
    model, statuses = ScriptedModel(), [500, 503, 429, 500]
    provider.model = lambda messages: statuses.pop() if statuses else model(messages)
    assert say(harness) == "Reply 1."


def test_a_stop_during_a_question_tells_the_model_what_was_paid(provider, billing, harness):
    provider.model = model = ScriptedModel([pay(17, 40), pay(19, 5)])
    say(harness)
    decide(harness, "Pay 40 for invoice 17?", True)
    assert harness.stop_turn(CHAT)
    assert questions(harness.hw, CHAT) == []
    model.rounds = []
    assert say(harness, "What is paid?") == "Reply 2."
    paid, stopped = results(model.requests[-1])
    assert paid == PAID_17 and stopped.startswith("The user stopped the turn.")
    assert list(billing.transfers.values()) == [PAID_17]


@pytest.mark.slow
def test_a_stop_during_a_transfer_lets_it_finish_wherever_the_node_dies(provider, billing):
    real = billing.transfer

    def scenario(harness):
        def transfer(*details):
            harness.hw.stop_turn(CHAT, key="stop-1")
            return real(*details)

        billing.transfer = transfer
        billing.transfers.clear()
        provider.model = model = ScriptedModel([pay(17, 40), pay(19, 5)])
        harness.start(CHAT, kind="clerk")
        say(harness)
        with pytest.raises(headwater.TurnStopped):
            decide(harness, "Pay 40 for invoice 17?", True)
        model.rounds = []
        say(harness, "What is paid?")
        paid, stopped = results(model.requests[-1])
        assert PAID_17 in paid and stopped.startswith("The user stopped the turn.")
        assert list(billing.transfers.values()) == [PAID_17]

    crash_at_every_point(scenario, billing.clerk)


def test_a_stop_interrupts_the_models_stream(provider, harness):
    ended = threading.Event()

    def draft():
        return [each["text"] for each in harness.state(CHAT).data.get("stream", {}).values()]

    def pieces():
        yield "Once upon"
        eventually(lambda: draft() == ["Once upon"], PATIENCE_S, "the draft is stored")
        harness.hw.stop_turn(CHAT)
        ended.wait(PATIENCE_S)

    provider.model = lambda _: {"role": "assistant", "content": pieces()}
    with pytest.raises(headwater.TurnStopped):
        say(harness, "Tell a story.")
    ended.set()
    assert harness.state(CHAT).messages == [{"role": "user", "content": "Tell a story."}]
    provider.model = ScriptedModel()
    assert say(harness) == "Reply 1."


# A deploy.

NEW_TOOL = '''
class Owner(BaseModel):
    """Get the owner of an invoice."""

    invoice: int

    def run(self):
        return "Ada"


READS = {"owner": Owner}
'''
CHANGES = {
    "You look up and pay invoices.": "Be brief.",
    '\nREADS = {"lookup": Lookup}\n': NEW_TOOL,
    "str(result)": 'f"<{result}>"',
    'f"Pay {order.amount} for': 'f"Send {order.amount} for',
}

LANGCHAIN = """
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import (
    AIMessage,
    HumanMessage,
    SystemMessage,
    ToolMessage,
    convert_to_messages,
    convert_to_openai_messages,
)
from langchain_core.outputs import ChatGeneration, ChatResult


class ChatModel(BaseChatModel):
    _llm_type = "openai"

    def _generate(self, messages, stop=None, run_manager=None, **options):
        with openai.OpenAI() as client:
            messages = convert_to_openai_messages(messages)
            answer = client.chat.completions.create(model="mock", messages=messages, **options)
        [reply] = convert_to_messages([answer.choices[0].message.to_dict()])
        return ChatResult(generations=[ChatGeneration(message=reply)])


async def ask_model(ctx, messages) -> AIMessage:
    return await ChatModel().ainvoke([SystemMessage(PROMPT), *messages], tools=TOOLS)


def user_message(text):
    return HumanMessage(text)


def tool_message(call_id, text):
    return ToolMessage(text, tool_call_id=call_id)


def parts_of(reply):
    return reply.text, [(e["id"], e["name"], json.dumps(e["args"])) for e in reply.tool_calls]


TYPES = [HumanMessage, AIMessage, ToolMessage]
"""

PYDANTIC_AI = """
from pydantic_ai import messages as ai
from pydantic_ai.direct import model_request
from pydantic_ai.models import ModelRequestParameters
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.tools import ToolDefinition


async def ask_model(ctx, messages) -> ai.ModelResponse:
    tools = [
        ToolDefinition(name=e["name"], parameters_json_schema=e["parameters"])
        for e in (tool["function"] for tool in TOOLS)
    ]
    return await model_request(
        OpenAIChatModel("mock", provider=OpenAIProvider(openai_client=llm)),
        [ai.ModelRequest([ai.SystemPromptPart(PROMPT)]), *messages],
        model_request_parameters=ModelRequestParameters(function_tools=tools),
    )


def user_message(text):
    return ai.ModelRequest([ai.UserPromptPart(text)])


def tool_message(call_id, text):
    return ai.ModelRequest([ai.ToolReturnPart("tool", text, call_id)])


def parts_of(reply):
    return reply.text, [(e.tool_call_id, e.tool_name, e.args) for e in reply.tool_calls]


TYPES = [ai.ModelRequest, ai.ModelResponse]
"""

OTHER_MESSAGES = {
    '{"role": "user", "content": message.payload}': "user_message(message.payload)",
    '{"role": "tool", "tool_call_id": call.id, "content": ': "tool_message(call.id, (",
    "})\n\n\nasync def answer": ")))\n\n\nasync def answer",
    "    add_reply(ctx, reply)": "    ctx.messages.append(reply)",
    "if not reply.tool_calls:": "if not (reply := as_openai(reply)).tool_calls:",
    "@headwater.function": "@headwater.function(types=TYPES)",
}
AS_OPENAI = """

def as_openai(reply):
    text, calls = parts_of(reply)
    calls = [
        {"id": id_, "type": "function", "function": {"name": name, "arguments": arguments}}
        for id_, name, arguments in calls
    ]
    return ChatCompletionMessage(role="assistant", content=text, tool_calls=calls)
"""


def with_messages_of(framework, code):
    """The program with a framework's model, and its classes in ``ctx.messages``."""
    if not framework:
        return code
    return edited(
        code, {"\ndef run_read": f"{framework}{AS_OPENAI}\ndef run_read", **OTHER_MESSAGES}
    )


@pytest.mark.parametrize(
    "framework",
    ["", *(pytest.param(each, marks=pytest.mark.slow) for each in (LANGCHAIN, PYDANTIC_AI))],
    ids=["openai", "langchain", "pydantic-ai"],
)
def test_a_deploy_keeps_the_approvals_and_repeats_no_model_call(provider, framework):
    old = provider.load(with_messages_of(framework, PROGRAM))
    new = provider.load(with_messages_of(framework, edited(PROGRAM, CHANGES)))
    new.transfers = old.transfers
    both_tools = [lookup(17), ("owner", '{"invoice": 17}')]
    provider.model = model = ScriptedModel()
    with Harness(old.clerk) as harness:
        harness.start(CHAT, kind="clerk")
        assert say(harness, "Hello.") == "Reply 1."
        model.rounds = both_tools, [pay(17, 40), pay(19, 5)], both_tools
        say(harness)
        decide(harness, "Pay 40 for invoice 17?", True)
        [question] = questions(harness.hw, CHAT)

        harness.deploy(new.clerk)
        assert harness.wake(CHAT) == [CHAT]
        assert harness.agents(waiting_for="approval") == [CHAT]
        assert questions(harness.hw, CHAT) == [question | {"value": "Send 5 for invoice 19?"}]
        assert decide(harness, "Send 5 for invoice 19?", True) == "Reply 5."
        kept = {type(each).__name__ for each in harness.state(CHAT).messages}

    assert kept == {each.__name__ for each in getattr(new, "TYPES", [dict])}
    assert model.asked_rounds == [0, 0, 1, 2, 3]
    assert [each[0]["content"] for each in model.requests] == [old.PROMPT] * 3 + ["Be brief."] * 2
    assert results(model.requests[-1]) == [
        *("<40>", "<Error: there is no tool owner.>"),  # as recorded, in the new format
        *(f"<{PAID_17}>", f"<{PAID_19}>"),
        *("<Error: there is no tool lookup.>", "<Ada>"),
    ]
    assert list(new.transfers.values()) == [PAID_17, PAID_19]


@pytest.mark.parametrize(
    ("old", "new"),
    [("ask_model", "ask_llm"), ("MAX_ROUNDS = 10", "MAX_ROUNDS = 1"), ("amount", "cents")],
)
def test_the_changes_that_the_page_warns_of_pause_a_waiting_turn(provider, harness, old, new):
    provider.model = model = ScriptedModel([lookup(17)], [pay(17, 40)])
    say(harness)
    harness.deploy(provider.load(PROGRAM.replace(old, new)).clerk)
    harness.wake(CHAT)
    harness.advance("1m")
    assert (harness.status(CHAT), model.asked_rounds) == ("paused", [0, 1])
