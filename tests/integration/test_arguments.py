"""The client's arguments, as programs pass them."""

import asyncio
import pickle
from uuid import uuid4

import pytest

import headwater
from headwater import AgentOwned, ConfigError, Conflict

pytestmark = pytest.mark.kafka


def test_ids_may_be_uuids_and_times_text(hw):
    name, copy, session, request = (uuid4() for _ in range(4))
    with (
        hw.agent(name, session=session, request=request, timeout="1m", claim="Wait") as agent,
        agent.change() as state,
    ):
        state.step = 1
    found = hw.get(name).copy()
    assert (found.agent_id, found.session_id, found.request_id) == tuple(
        map(str, (name, session, request))
    )
    kept = hw.checkpoint(name)
    assert hw.delete_checkpoint(name, kept.checkpoint_id).version == 1
    assert hw.fork(name, "v1", copy).agent_id == str(copy)
    assert hw.at(name, "2999-01-01 00:00 UTC").version == 1
    assert [each.version for each in hw.watch(name, timeout=0.1)] == [1]
    for names in ([name], str(name)):
        assert [each.agent_id for each in hw.recover_many(names)] == [str(name)]
    hw.delete(copy, timeout=60)
    assert str(copy) not in hw.agents()


@pytest.mark.parametrize(
    "wrong", [{"timeout": "soon"}, {"claim": "refuze"}, {"request": 1.5}, {"session": b"s"}]
)
def test_a_wrong_argument_is_named_and_creates_no_agent(hw, wrong):
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        hw.open("never", **wrong)
    assert "never" not in hw.agents()


def test_a_misspelled_option_does_not_weaken_a_read(hw):
    with pytest.raises(ConfigError, match="levle"):
        hw.get("any", levle="strong")


def test_a_conflict_is_pickled_with_the_newer_state(hw):
    with hw.agent("pickled") as agent:
        with pytest.raises(Conflict) as caught, agent.change(expected_version=9):
            pass
        assert pickle.loads(pickle.dumps(caught.value)).newer == agent.copy()


def test_asyncio_opens_many_agents_and_derives_a_state(config, other):
    def total(given):
        return headwater.AgentState("sum", step=sum(each.step for each in given.agents.values()))

    async def main():
        async with headwater.connect(config) as hw:
            async for opened in hw.open_many(["one", "two"], timeout=60):
                async with opened.session.change() as state:
                    state.step = 2
                with pytest.raises(AgentOwned):
                    other.open(opened.agent_id, claim="refuse")
            hw.derive("sum", total, agents=["one", "two"])
            await hw.reconstruct()

    asyncio.run(main())
    assert other.recover("sum").state.step == 4
