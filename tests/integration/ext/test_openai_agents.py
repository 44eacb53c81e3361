"""Sessions of the OpenAI Agents SDK, beside its own store."""

import asyncio
import os
import random
import uuid
from types import SimpleNamespace

import pytest
from agents import Agent, OpenAIResponsesCompactionSession, RunConfig, Runner, SQLiteSession
from agents.extensions.memory import EncryptedSession
from agents.memory import Session
from agents.testing import ScriptedModel, assistant_message

import headwater
from headwater.ext.openai_agents import HeadwaterSession

pytestmark = pytest.mark.kafka

VALUES = ["", "é\0😀", "\ud83d", 2**70, 1.0, True, None, (1, 2), {"b": 1, "a": [{}]}, {1: 2}]


@pytest.mark.parametrize("settings", [None, {"limit": 2}])
def test_any_calls_give_what_sqlite_gives(hw, other, settings):
    rng = random.Random(os.environ.get("HEADWATER_SEED"))
    theirs = SQLiteSession("s", session_settings=settings)
    ours = [HeadwaterSession(f"\0{settings}", c, session_settings=settings) for c in (hw, other)]

    async def compare():
        for _ in range(100):
            items = [{"role": "user", "content": v} for v in rng.sample(VALUES, rng.randrange(4))]
            limit = rng.choice([None, -1, 0, 1, 3, 1000])
            calls = [("add_items", items), ("get_items", limit), ("pop_item",), ("clear_session",)]
            ((name, *given),) = rng.choices(calls, [8, 8, 5, 1])
            found = await getattr(rng.choice(ours), name)(*given)
            assert repr(found) == repr(await getattr(theirs, name)(*given)), name

    asyncio.run(compare())
    theirs.close()
    ours[0].close()
    assert isinstance(ours[0], Session)


def test_concurrent_batches_stay_whole_and_each_item_is_popped_once(hw, other):
    sessions = [HeadwaterSession("busy", each) for each in (hw, other) * 6]

    async def main():
        await asyncio.gather(*(s.add_items([{"n": n}, {"n": n}]) for n, s in enumerate(sessions)))
        items = await sessions[0].get_items()
        assert len(items) == 24 and items[::2] == items[1::2]
        popped = await asyncio.gather(*(each.pop_item() for each in sessions * 2))
        assert sorted(item["n"] for item in popped) == sorted([*range(12)] * 2)

    asyncio.run(main())


def test_a_bad_batch_stores_nothing_and_a_cancelled_one_is_settled(hw):
    session = HeadwaterSession("settled", hw)

    async def main():
        with pytest.raises(TypeError):
            await session.add_items([{"n": 1}, {"n": object()}])
        with pytest.raises(TypeError, match="list of items"):
            await session.add_items({"n": 1})
        await session.clear_session()
        assert await session.pop_item() is None
        assert session.agent_id not in list(hw.agents())
        adding = asyncio.create_task(session.add_items([{"n": 2}]))
        await asyncio.sleep(0)
        adding.cancel()
        with pytest.raises(asyncio.CancelledError):
            await adding
        assert hw.recover("openai-agents/settled").state.messages == [{"n": 2}]

    asyncio.run(main())


def test_a_durable_session_repeats_a_step_and_continues_in_the_next(hw, monkeypatch):
    monkeypatch.setattr("headwater.ext.openai_agents.SESSION_WRITES_KEPT", 2)
    session = HeadwaterSession("durable", hw, durable=True)
    for step in (0, 0, 1, 2, 2, 3):
        with hw.agent("talker") as agent:
            with agent.change() as state:
                state.step = step
            assert len(asyncio.run(session.get_items())) == step
            asyncio.run(session.add_items([{"n": 1}]))
    assert len(asyncio.run(session.get_items())) == 4
    assert len(hw.recover(session.agent_id).state.data["durable_writes"]) == 2


SUMMARY = {"type": "compaction", "encrypted_content": "summary"}
LATE = {"role": "user", "content": "late"}


@pytest.fixture
def session(hw):
    return HeadwaterSession(uuid.uuid4(), hw)


def compacting(session, meanwhile=lambda: asyncio.sleep(0)):
    async def compact(**_):
        await meanwhile()
        return SimpleNamespace(output=[SUMMARY])

    return OpenAIResponsesCompactionSession(
        "s",
        session,
        client=SimpleNamespace(responses=SimpleNamespace(compact=compact)),
        compaction_mode="input",
        should_trigger_compaction=lambda found: len(found["session_items"]) >= 4,
    )


async def talk(session, turns, **options):
    replies = [[assistant_message(f"answer {n}", item_id=f"m{n}")] for n in range(turns)]
    agent = Agent(name="a", model=ScriptedModel(replies))
    config = RunConfig(tracing_disabled=True, **options)
    for n in range(turns):
        await Runner.run(agent, f"question {n}", session=session, run_config=config)
    return await session.get_items()


@pytest.mark.parametrize(
    "wrap",
    [
        compacting,
        lambda inner: compacting(EncryptedSession("s", inner, "key")),
        lambda inner: EncryptedSession("s", compacting(inner), "key"),
    ],
    ids=["plain", "encrypted inside", "encrypted outside"],
)
@pytest.mark.parametrize("limit", [None, 2])
@pytest.mark.long
def test_compaction_is_as_in_sqlite_and_no_version_is_empty(hw, session, wrap, limit):
    theirs = SQLiteSession("s")
    found = [
        asyncio.run(talk(wrap(s), 3, session_settings={"limit": limit})) for s in (session, theirs)
    ]
    theirs.close()
    assert found[0] == found[1] and SUMMARY in found[0]
    versions = range(1, hw.recover(session.agent_id).version + 1)
    assert all(hw.at(session.agent_id, n).state.messages for n in versions)


def test_compaction_after_a_turn_is_skipped_if_another_process_adds_items(session, other):
    rival = HeadwaterSession(session.session_id, other)
    items = asyncio.run(talk(compacting(session, lambda: rival.add_items([LATE])), 2))
    assert (len(items), items[-1]) == (5, LATE)


def test_manual_compaction_is_one_change_that_loses_no_other(hw, session, other):
    rival = HeadwaterSession(session.session_id, other)

    async def main():
        await talk(session, 2)
        before = hw.recover(session.agent_id).version
        await compacting(session, lambda: rival.add_items([LATE])).run_compaction()
        assert await session.get_items() == [SUMMARY, LATE]
        assert hw.recover(session.agent_id).version == before + 2
        with pytest.raises(headwater.Conflict, match="changed nothing"):
            await compacting(session, rival.clear_session).run_compaction({"force": True})
        assert await session.get_items() == []

    asyncio.run(main())


def test_compaction_does_not_bypass_a_subclass(hw):
    class Marking(HeadwaterSession):
        async def add_items(self, items):
            await super().add_items([item | {"marked": True} for item in items])

    session = compacting(Marking(uuid.uuid4(), hw))
    asyncio.run(session.add_items([LATE]))
    asyncio.run(session.run_compaction({"force": True}))
    assert asyncio.run(session.get_items()) == [SUMMARY | {"marked": True}]


def test_compaction_is_refused_if_the_sdk_renames_a_hook(session, monkeypatch):
    replace = OpenAIResponsesCompactionSession._replace_underlying_session_items
    names = tuple("_new" if c == "_atomic_replace_items" else c for c in replace.__code__.co_consts)
    monkeypatch.setattr(replace, "__code__", replace.__code__.replace(co_consts=names))
    items = asyncio.run(talk(session, 2))
    with pytest.raises(headwater.ConfigError, match=r"_atomic_replace_items; found openai-agents"):
        asyncio.run(compacting(session).run_compaction())
    assert asyncio.run(session.get_items()) == items
