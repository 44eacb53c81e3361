"""What people see of a turn's messages before the turn ends."""

from contextlib import suppress
from itertools import count

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from pydantic_ai import messages as ai

import headwater
from headwater.console.chat import chat_of
from headwater.functions.chat.preview import TurnPreview
from headwater.state.runtime.chat_messages import turn_messages
from headwater.state.runtime.journal import APPENDED, NOTES, begun_calls, journal_of
from headwater.state.values.conversion import Types
from headwater.testing import Harness


def document_of(harness, agent_id="a"):
    return {"tool_contexts": harness.state(agent_id).tool_contexts}


def shown(harness, agent_id="a"):
    return turn_messages(document_of(harness, agent_id))


def approve(harness):
    [question] = harness.state("a").data["interrupts"]
    harness.send("a", True, topic=question["id"])


@pytest.fixture
def encoded(monkeypatch):
    """The messages that a preview has encoded."""
    found, packed = [], TurnPreview._packed

    def counting(self, message):
        found.append(message)
        return packed(self, message)

    monkeypatch.setattr(TurnPreview, "_packed", counting)
    return found


def test_each_wait_shows_what_its_turn_has_added(function):
    @function
    async def chat(ctx, _):
        ctx.messages.append(text := (await ctx.receive("user")).payload)
        await ctx.ask("approval", text)
        ctx.messages.append(await ctx.run(str.upper, text))
        await ctx.sleep("1h")
        return headwater.AGAIN

    with Harness(chat) as harness:
        harness.start("a", kind=chat)
        for stored in ([], ["tea", "TEA"]):
            assert shown(harness) == []
            harness.send("a", "tea", topic="user")
            assert (harness.state("a").messages, shown(harness)) == (stored, ["tea"])
            assert begun_calls(journal_of(document_of(harness))) == {}
            approve(harness)
            assert (harness.state("a").messages, shown(harness)) == (stored, ["tea", "TEA"])
            harness.advance("1h")


def test_it_is_stored_only_with_a_wait_and_needs_no_record(encoded):
    @headwater.function
    def loop(ctx, uses_messages):
        for number in range(5):
            result = ctx.read(str, number)
            if uses_messages:
                ctx.messages.append(result)
        ctx.ask("approval", "go on?")

    with Harness(loop) as harness:
        harness.start("without", kind=loop, task=False)
        assert APPENDED not in journal_of(document_of(harness, "without"))[NOTES]
        harness.start("a", kind=loop, task=True)
        assert shown(harness) == sorted(encoded) == list("01234")
        assert harness.hw.get("a").version == harness.hw.get("without").version


def test_a_wait_in_a_long_turn_encodes_little_more_than_what_is_new(encoded):
    counter = (f"{each:032}" for each in count())

    @headwater.function
    def loop(ctx):
        for first in range(0, 500, 100):
            ctx.messages[:1] = [{"prompt": first}]
            ctx.messages += ([number, next(counter)] for number in range(first, first + 100))
            ctx.ask("approval", first)

    with Harness(loop) as harness:
        harness.start("a", kind=loop)
        for _ in range(4):
            encoded.clear()
            approve(harness)
            assert len(encoded) == 120
        assert [number for number, _ in shown(harness)[1:]] == list(range(500))


def edit_the_last(messages):
    messages[-1]["text"] = "edited"


def replace_by_copies(messages):
    messages[:] = [{"text": "prompt"}, *map(dict, messages)]


def edit_an_old_one(messages):
    messages[0]["cache"] = True


def trim(messages):
    messages[:] = [messages[-1], {"text": "old"}, {"text": "old"}, {"text": "old"}]


@pytest.mark.parametrize(
    ("change", "texts"),
    [
        (edit_the_last, ["one", "edited"]),
        (replace_by_copies, ["prompt", "one", "two"]),
        (edit_an_old_one, ["one", "two"]),
        (trim, ["two", "old"]),
        (list.pop, ["one"]),
        (list.clear, []),
    ],
)
def test_a_later_wait_shows_changed_messages(change, texts):
    @headwater.function
    def chat(ctx):
        if not ctx.messages:
            ctx.messages = [{"text": "old"}, {"text": "old"}]
            return headwater.AGAIN
        ctx.messages += [{"text": "one"}, {"text": "two"}]
        ctx.ask("approval", 1)
        change(ctx.messages)
        return ctx.ask("approval", 2)

    with Harness(chat) as harness:
        harness.start("a", kind=chat)
        approve(harness)
        assert [each["text"] for each in shown(harness)] == texts


def test_a_list_that_replaces_the_unread_messages_shows_only_the_new_ones():
    @headwater.function
    def chat(ctx):
        ctx.messages = ctx.receive("user").payload
        ctx.ask("approval", None)
        return headwater.AGAIN

    with Harness(chat) as harness:
        harness.send("a", ["one"], topic="user", start=chat)
        approve(harness)
        harness.send("a", ["one", "two"], topic="user")
        assert shown(harness) == ["two"]


def test_the_newest_messages_are_kept_and_the_others_are_marked():
    @headwater.function
    def chat(ctx):
        for letter in "abc":
            ctx.messages.append(letter * 4000)
            ctx.ask("approval", letter)
        ctx.messages += ["huge" * 4000, object(), "last"]
        ctx.ask("approval", "last")
        ctx.publish(filler="x" * 45_000)
        ctx.ask("approval", "filled")
        ctx.ask("approval", "half full")

    with Harness(chat, max_state_bytes=80_000) as harness:
        harness.start("a", kind=chat)
        for expected in (["a", "b"], [None, "b", "c"], [None, "b", "c", None, None, "l"]):
            approve(harness)
            assert [each and each[0] for each in shown(harness)] == expected
        approve(harness)
        approve(harness)
        assert shown(harness) == [None] * 6


def test_a_wait_for_several_children_keeps_the_messages():
    @headwater.function
    def child(ctx, hours):
        ctx.sleep(f"{hours}h")

    @headwater.function
    def parent(ctx):
        ctx.messages.append("searching")
        ctx.gather([ctx.spawn(child, hours) for hours in (1, 2, 3)])

    with Harness(parent, child) as harness:
        harness.start("a", kind=parent)
        harness.advance("90m")
        assert shown(harness) == ["searching"]


def test_messages_that_a_clean_up_has_stored_are_not_shown_twice():
    @headwater.function
    def chat(ctx):
        ctx.messages.append("tea")
        with suppress(headwater.Cancelled):
            ctx.ask("approval", None)

    with Harness(chat) as harness:
        harness.start("a", kind=chat)
        harness.cancel("a")
        assert (harness.state("a").messages, shown(harness)) == (["tea"], [])


@pytest.mark.parametrize(
    "messages",
    [
        [HumanMessage("Rain?"), AIMessage("Yes.")],
        [ai.ModelRequest([ai.UserPromptPart("Rain?")]), ai.ModelResponse([ai.TextPart("Yes.")])],
    ],
    ids=["langchain", "pydantic-ai"],
)
def test_the_messages_of_a_framework_read_as_a_chat(messages):
    @headwater.function(types=list(map(type, messages)))
    def chat(ctx):
        ctx.messages += messages
        ctx.ask("approval", None)

    with Harness(chat) as harness:
        harness.start("a", kind=chat)
        assert shown(harness) == Types.any().store(messages)[0]
        turns = [(each.role, each.parts[0].text) for each in chat_of(shown(harness))]
        assert turns == [("user", "Rain?"), ("assistant", "Yes.")]
