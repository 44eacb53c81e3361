"""Pydantic AI's conversations, beside its own store."""

import asyncio
import os
import random

import pytest
from pydantic_ai import BinaryContent, ModelRequest, ModelResponse, ToolCallPart, UserPromptPart
from pydantic_ai.conversation import Conversation
from pydantic_ai.conversation_store import ConversationConflict, InMemoryConversationStore
from pydantic_ai.exceptions import UserError

from headwater import AgentNotFound, PointNotFound
from headwater.ext.pydantic_ai import HeadwaterConversationStore

pytestmark = pytest.mark.kafka

PDF = BinaryContent(b"\xff\0", media_type="application/pdf")
MESSAGES = [
    ModelRequest([UserPromptPart("hello 😀")]),
    ModelRequest([UserPromptPart(["read", PDF])]),
    ModelResponse([ToolCallPart("pay", {"amount": 1.5})]),
]


async def act(store, rng):
    name, scope = rng.choice("abc"), rng.choice([None, "u1", "u1", "u2"])
    found = await store.load(name, limit=rng.choice([None, None, 0, 2]))
    found = found or Conversation(conversation_id=name)
    match rng.choice(["save"] * 4 + ["branch", "fork", "update", "delete"]):
        case "save":
            found.messages.extend(rng.sample(MESSAGES, rng.randrange(3)))
            found.usage.requests += 1
            await store.save(found, scope=scope)
        case "branch":
            await store.branch(name, at=rng.randrange(3), expected_revision=found.revision)
        case "fork":
            to = rng.choice("abc")
            await store.fork(name, new_conversation_id=to, scope=scope, source_scope=None)
        case "update":
            await store.update(name, title=scope, metadata={"n": rng.random()}, expected_title=None)
        case "delete":
            await store.delete(name, scope=scope)


async def observe(store, seed):
    rng, seen = random.Random(seed), []
    try:
        await act(store, rng)
    except UserError as error:
        seen.append(type(error))
    for each in await store.list_conversations(scope=rng.choice([None, "u1", "u2"]), limit=2):
        seen += [each.conversation_id, each.title, each.metadata, each.usage, each.forked_from]
        for head in (each.head_id, *each.branches):
            seen.append([entry.message for entry in await store.read_history(head)])
    return seen


@pytest.mark.long
def test_any_calls_give_what_the_store_in_memory_gives(hw, other):
    rng = random.Random(os.environ.get("HEADWATER_SEED"))
    theirs, ours = InMemoryConversationStore(), list(map(HeadwaterConversationStore, (hw, other)))

    async def compare():
        for _ in range(300 if os.environ.get("HEADWATER_TEST_ALL") else 50):
            seed = rng.random()
            assert await observe(rng.choice(ours), seed) == await observe(theirs, seed)

    asyncio.run(compare())


def test_one_of_several_saves_wins_and_a_deletion_spares_the_fork(hw, other):
    stores = list(map(HeadwaterConversationStore, (hw, other) * 2))

    async def main():
        await stores[0].save(Conversation(conversation_id="race", messages=MESSAGES[:1]))
        copies = [await store.load("race") for store in stores]
        for copy in copies:
            copy.messages.append(MESSAGES[1])
        saves = [store.save(copy) for store, copy in zip(stores, copies, strict=True)]
        results = await asyncio.gather(*saves, return_exceptions=True)
        assert sum(isinstance(each, ConversationConflict) for each in results) == 3
        await stores[0].fork("race", new_conversation_id="kept")
        await stores[1].delete("race")
        assert (await stores[0].load("kept")).messages == MESSAGES[:2]
        with pytest.raises(ConversationConflict):
            await stores[0].save(copies[0])

    asyncio.run(main())
    with pytest.raises((AgentNotFound, PointNotFound)):
        hw.at("pydantic-ai/race", 1)
