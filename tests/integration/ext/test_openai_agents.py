"""Sessions of the OpenAI Agents SDK, beside its own store."""

import asyncio
import os
import random

import pytest
from agents import SQLiteSession
from agents.memory import Session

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
