"""The effect ledger over a log in memory: what is called again after a crash, and what is not."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from headwater.client.aio import AsyncSession
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    EffectUnknown,
    InvalidState,
    PointNotFound,
    SessionClosed,
    Unavailable,
)
from headwater.node.hosted import HostedAgent
from headwater.node.steps.agent_run import AgentRun
from headwater.producer.sessions.session import Session
from headwater.recovery.history.time_travel import PastState
from headwater.state.model import new_document
from headwater.state.patch import REMOVE, SET, Op
from headwater.state.runtime.ledger import (
    LEDGER,
    LedgerEntries,
    RecordedEffect,
    keep_ledger,
    recorded_effects,
    replay_ledger,
)
from tests.support.memory_log import AGENT, MemoryProcess, memory_process
from tests.support.sessions import append


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process over an empty log."""
    with memory_process(monkeypatch) as made:
        yield made


class Tool:
    """Counts its calls."""

    def __init__(self) -> None:
        self.calls: list[Any] = []

    def __call__(self, argument: Any = None) -> Any:
        self.calls.append(argument)
        return ["receipt", argument]


@pytest.fixture
def tool() -> Tool:
    """What has effects outside."""
    return Tool()


def another_process(process: MemoryProcess) -> Session:
    """The agent as another process claims it: it knows nothing but the log."""
    process.context.outcomes._known.clear()
    return process.open()


def fails(*_: object) -> None:
    """A call that may have had an effect, or not."""
    raise TimeoutError


def begin(session: Session, key: str = "k", **options: Any) -> None:
    """An effect whose call raises."""
    with pytest.raises(TimeoutError), session.effect("send", key=key, **options) as effect:
        effect.run(fails)


def test_a_finished_effect_is_not_made_again(process: MemoryProcess, tool: Tool) -> None:
    """Its intent is in the log before the call, and its result is returned ever after."""
    session = process.open()
    with session.effect("send", key="invoice-1") as effect:
        assert effect.token == (1, 1)
        (intent,) = recorded_effects(
            process.log.recover_or_empty(AGENT).agent.document["tool_contexts"]
        )
        assert not intent.finished and intent.token == effect.token
        assert effect.run(tool, 1) == ["receipt", 1]
    for again in (session, another_process(process)):
        with again.effect("send", key="invoice-1") as effect:
            assert effect.finished
            assert effect.run(tool, 1) == ["receipt", 1]
        assert again.effect.pending() == []
    assert tool.calls == [1]


def test_an_effect_without_outcome_is_unknown_until_it_is_decided(
    process: MemoryProcess, tool: Tool
) -> None:
    """An error of the call proves nothing: it may have been made."""
    begin(process.open())
    for session in (process.open(), another_process(process)):
        (unknown,) = session.effect.pending()
        assert (unknown.name, unknown.key, unknown.token) == ("send", "k", (1, 1))
        with (
            pytest.raises(EffectUnknown, match="'k'") as caught,
            session.effect("send", key="k") as effect,
        ):
            effect.run(tool)
        assert caught.value.effects == (unknown,)
    session.effect.withdraw("k")
    with session.effect("send", key="k") as effect:
        effect.run(tool, "again")
    begin(session, "other")
    session.effect.confirm("other", {"id": 7})
    with session.effect("send", key="other") as effect:
        assert effect.run(tool) == {"id": 7}
    assert tool.calls == ["again"]
    with pytest.raises(PointNotFound, match="no effect 'other'"):
        session.effect.withdraw("other")


def test_an_idempotent_effect_is_repeated_until_it_has_an_outcome(
    process: MemoryProcess, tool: Tool
) -> None:
    """Only the outcome is recorded; an unknown effect that turns out to be idempotent, too."""
    session = process.open()
    begin(session, idempotent=True)
    assert session.version == 0 and session.effect.pending() == []
    begin(session)
    for _ in range(2):
        with session.effect("send", key="k", idempotent=True) as effect:
            effect.run(tool)
        session.flush()
        session = another_process(process)
    assert len(tool.calls) == 1


def test_a_call_that_was_not_begun_is_not_unknown(process: MemoryProcess, tool: Tool) -> None:
    """This process can tell; another one cannot."""
    session = process.open()
    for _ in range(2):
        with pytest.raises(ZeroDivisionError), session.effect("send", key="k"):
            1 // 0  # noqa: B018
        assert session.effect.pending() == []
    assert len(another_process(process).effect.pending()) == 1
    with pytest.raises(ChangeRejected, match="by run"), process.open().effect("send", key="j"):
        tool()


def test_an_intent_in_doubt_is_made_anew(process: MemoryProcess, tool: Tool) -> None:
    """No call follows an intent that is not acknowledged."""
    session = process.open()
    process.log.reporting = False
    with pytest.raises(Unavailable, match="not made"), session.effect("send", key="k") as effect:
        effect.run(tool)
    process.log.reporting = True
    with session.effect("send", key="k") as effect:
        effect.run(tool)
    assert len(tool.calls) == 1


def test_an_outcome_whose_record_is_lost_is_recorded_again(
    process: MemoryProcess, tool: Tool
) -> None:
    """By the process that made the call, even in another session."""
    session = process.open()
    with session.effect("send", key="k") as effect:
        process.log.losing = True
        effect.run(tool, 1)
    with pytest.raises(ChangesDropped):
        session.flush()
    process.log.losing = False
    session = process.open()
    assert session.effect.pending() == []
    with session.effect("send", key="k") as effect:
        assert effect.run(tool, 1) == ["receipt", 1]
    session.flush()
    assert process.context.outcomes._known == {}
    with another_process(process).effect("send", key="k") as effect:
        assert effect.finished
    assert tool.calls == [1]


def test_a_process_that_may_have_lost_the_agent_makes_no_call(
    process: MemoryProcess, tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have been suspended between the intent and the call."""
    session = process.open()
    with pytest.raises(Unavailable, match="lease"), session.effect("send", key="k") as effect:
        monkeypatch.setattr(type(process.log), "holds", lambda *_: False)
        effect.run(tool)
    monkeypatch.undo()
    assert session.effect.pending() == []
    with pytest.raises(SessionClosed), session.effect("send", key="j") as effect:
        session.release()
        effect.run(tool)
    assert tool.calls == []


def test_without_a_key_an_effect_belongs_to_its_step(process: MemoryProcess, tool: Tool) -> None:
    """It can be made once in each step, and goes when the step is over."""
    session = process.open()
    for step in range(3):
        with session.effect("send") as effect:
            assert effect.key == f"send@{step}"
            effect.run(tool, step)
        with pytest.raises(ChangeRejected, match="raise the state's step"), session.effect("send"):
            pass
        session = another_process(process)
        with session.effect("send") as effect:
            assert effect.run(tool, step) == ["receipt", step]
        with session.change() as state:
            state.step += 1
    assert tool.calls == [0, 1, 2]
    assert [effect.key for effect in recorded_effects(session.copy().tool_contexts)] == ["send@2"]


def test_one_block_makes_one_call(process: MemoryProcess, tool: Tool) -> None:
    """Or the second one's result would be the first one's after a crash."""
    session = process.open()
    with session.effect("send", key="k") as effect:
        effect.run(tool, 1)
        with pytest.raises(ChangeRejected, match="one call"):
            effect.run(tool, 2)
        with pytest.raises(ChangeRejected, match="being made"), session.effect("send", key="k"):
            pass
    with pytest.raises(ChangeRejected, match="inside its"):
        _ = session.effect("send", key="j").token


def test_changes_of_the_state_leave_the_ledger_alone(process: MemoryProcess, tool: Tool) -> None:
    """Whole states, too; and what is restored has the ledger of now."""
    session = process.open()
    append(session, "one")
    before = process.log.recover_or_empty(AGENT)
    for key in ("k", "j"):
        with session.effect("send", key=key) as effect:
            effect.run(tool)
    ledger = session.copy().tool_contexts
    with session.change() as state:
        state.tool_contexts = {}
    with session.change() as state:
        del state.tool_contexts[LEDGER]
        state.tool_contexts["mine"] = 1
    with session.change() as state:
        state.tool_contexts.clear()
    whole = session.copy()
    whole.tool_contexts = {"mine": 2}
    session.replace(whole)
    assert session.copy().tool_contexts == {"mine": 2, **ledger}
    unchecked: Any = PastState(recovered=before, checkpoint=None)
    assert session._restore_to(unchecked).changed
    restored = session.copy().tool_contexts
    assert restored == process.log.recover_or_empty(AGENT).state.tool_contexts
    assert LedgerEntries(restored).count_rounds()  # which removes the restore's own note
    assert restored == ledger
    assert session.copy().messages == ["one"]
    assert not session._restore_to(unchecked).changed
    assert LEDGER not in before.state.tool_contexts
    session._put({**new_document(), "session_id": "s"})
    assert LedgerEntries(session.copy().tool_contexts).effects() == LedgerEntries(ledger).effects()


def test_async_agents_have_effects(process: MemoryProcess) -> None:
    """The same, without blocking the event loop."""
    calls = []

    async def send(argument: int) -> int:
        await asyncio.sleep(0)
        calls.append(argument)
        return 2 * argument

    async def work() -> None:
        agent = AsyncSession(process.open())
        for _ in range(2):
            async with agent.effect("send", key="k") as effect:
                assert await effect.run(send, 4) == 8
        async with agent.effect("ask", key="q", idempotent=True) as effect:
            assert await effect.run(send, 5) == 10
        for key in ("a", "b"):
            with pytest.raises(TimeoutError):
                async with agent.effect("send", key=key) as effect:
                    await effect.run(asyncio.wait_for, asyncio.sleep(9), 0)
        await agent.effect.confirm("a", 1)
        await agent.effect.withdraw("b")
        assert agent.effect.pending() == []
        assert calls == [4, 5]

    asyncio.run(work())
    with pytest.raises(ChangeRejected, match="claim"):
        _ = AsyncSession(process.open_unclaimed()).effect


def test_a_hosted_agent_decides_its_effects_before_its_first_step(process: MemoryProcess) -> None:
    """What stays undecided ends the step."""
    steps: list[Any] = []

    class Decides(HostedAgent):
        keys: tuple[str, ...] = ("a", "b")

        def step(self, agent: Any) -> None:
            steps.append(len(agent.effect.pending()))

        def decide_effects(self, agent: Any, effects: Sequence[RecordedEffect]) -> None:
            for effect in effects:
                if effect.key in self.keys:
                    agent.effect.confirm(effect.key)

    class Leaves(Decides):
        keys = ("a",)

    class DecidesAsync(HostedAgent):
        async def step(self, agent: Any) -> None:
            steps.append(len(agent.effect.pending()))

        async def decide_effects(self, agent: Any, effects: Sequence[RecordedEffect]) -> None:
            for effect in effects:
                await agent.effect.withdraw(effect.key)

    def begun() -> Session:
        session = process.open()
        begin(session, "a")
        begin(session, "b")
        return process.open()

    session = begun()
    with pytest.raises(EffectUnknown, match="whether 'b' took"):
        AgentRun(session, Leaves, session).step()
    run = AgentRun(session, Decides, session)
    run.step()
    run.step()
    assert steps == [0, 0]
    begin(session, "c")
    asyncio.run(AgentRun(session, DecidesAsync, AsyncSession(session)).step())
    begin(session, "c")

    class NeverAwaits(DecidesAsync):
        def decide_effects(self, agent, effects):
            agent.effect.withdraw(effects[0].key).close()

    with pytest.raises(EffectUnknown, match="decide_effects must be too, and await"):
        asyncio.run(AgentRun(session, NeverAwaits, AsyncSession(session)).step())

    class Silent(HostedAgent):
        async def step(self, agent: Any) -> None:
            raise AssertionError

    with pytest.raises(EffectUnknown):
        asyncio.run(AgentRun(session, Silent, AsyncSession(session)).step())
    assert steps == [0, 0, 0]


def recorded(key: str = "k", **fields: Any) -> RecordedEffect:
    """An entry of a ledger."""
    return RecordedEffect(key=key, name="send", epoch=1, version=1, began_at=0, **fields)


def with_ledger(*effects: RecordedEffect) -> dict[str, Any]:
    """A document with these effects."""
    document = new_document()
    document["tool_contexts"][LEDGER] = {effect.key: effect.entry() for effect in effects}
    return document


def test_a_repair_brings_the_ledger_up_to_date() -> None:
    """By the events that it leaves out, though the first of them are lost."""
    kept = with_ledger(recorded("k"), recorded("gone", ended_at=1))
    place = ("tool_contexts", LEDGER)
    done, later = recorded("k", ended_at=2), recorded("later", ended_at=3)
    patches: list[list[Op]] = [
        [(SET, ("data", "lost", 5), 1), (SET, (*place, "k"), done.entry())],
        [(REMOVE, (*place, "gone")), (REMOVE, (*place, "lost before"))],
        [(SET, (*place, "later"), later.entry()), (SET, ("tool_contexts",), {})],
    ]
    replay_ledger(kept, patches)
    assert list(recorded_effects(kept["tool_contexts"])) == [done, later]
    whole = with_ledger(later)["tool_contexts"]
    replay_ledger(kept, [[(SET, ("tool_contexts",), whole)]])
    assert list(recorded_effects(kept["tool_contexts"])) == [later]
    fresh, derived = new_document(), new_document()
    replay_ledger(fresh, patches[:1])
    keep_ledger(derived, fresh)
    assert list(recorded_effects(derived["tool_contexts"])) == [done]


def test_what_is_no_ledger_is_named() -> None:
    """A program may have written it."""
    with pytest.raises(InvalidState, match="remove it"):
        list(recorded_effects({LEDGER: {"k": {"name": "send"}}}))


def test_another_session_of_the_process_never_repeats_a_call_that_begins(
    process: MemoryProcess, tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may open the agent while the first one is suspended just before the call."""
    check, unknown = Session.check_ownership, []

    def be_suspended(session: Session) -> None:
        check(session)
        unknown.extend(process.open().effect.pending())

    session = process.open()
    with session.effect("send", key="k") as effect:
        monkeypatch.setattr(Session, "check_ownership", be_suspended)
        effect.run(tool)
    assert [each.key for each in unknown] == ["k"]
