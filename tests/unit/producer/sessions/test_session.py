"""Sessions over a log in memory: lost reports, cancelled calls, deleted events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from headwater import STRONG, WEAK, AgentState, InDoubt
from headwater.client.watches import StateWatch
from headwater.errors import ChangeRejected, ChangesDropped, Conflict, Fenced, InvalidState
from headwater.producer.sessions.async_session import AsyncSession
from headwater.recovery.history.time_travel import PastState
from headwater.state.drafts.draft import StateView
from tests.support.memory_log import AGENT, MemoryProcess, memory_process
from tests.support.sessions import append


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process over an empty log."""
    with memory_process(monkeypatch) as made:
        yield made


def test_a_change_whose_report_was_lost_is_settled_at_once(process: MemoryProcess) -> None:
    """An exception from a signal can take a report's place: no other one will come, and waiting for
    it would take the whole timeout, and a processor.
    """
    session = process.open()
    process.log.reporting = False
    publisher = process.context.publisher
    publisher._flush = flush = Mock(wraps=publisher._flush)
    with pytest.raises(InDoubt):
        append(session, "made")
    process.log.reporting = True
    assert session.flush().applied == (1,)
    assert 0 < flush.call_count < 5
    append(session, "next")
    assert process.log.recover_or_empty(AGENT).state.messages == ["made", "next"]


def test_a_draft_that_was_left_open_is_taken_back(process: MemoryProcess) -> None:
    """A signal's exception can come between a block and its end, which then never begins."""
    session = process.open()
    session.change().__enter__().messages.append("lost")
    append(session, "one")
    kept = session.change()  # as the exception's traceback may keep it
    kept.__enter__().messages.append("lost")
    with pytest.raises(ChangeRejected, match="call flush"):
        append(session, "two")
    session.flush()
    append(session, "two")
    assert process.log.recover_or_empty(AGENT).state.messages == ["one", "two"]


def test_a_draft_that_was_left_open_is_in_no_later_event(process: MemoryProcess) -> None:
    """Whole states and checkpoints, too, are made of what the log has."""
    session = process.open()
    append(session, "one")
    whole = session.copy()
    whole.messages.append("two")
    session.change().__enter__().status = "lost"
    session.replace(whole)
    session.change().__enter__().status = "lost"
    session.checkpoint()
    assert process.log.recover_or_empty(AGENT).state == session.copy() == whole


def _beyond(state: StateView | AgentState) -> None:
    state.step, state.max_steps = 5, 4


def _nameless(state: StateView | AgentState) -> None:
    state.status = ""


def _of_no_session(state: StateView | AgentState) -> None:
    state.session_id = ""


@pytest.mark.parametrize(
    ("check", "spoil"),
    [("max_steps", _beyond), ("status", _nameless), ("session_id", _of_no_session)],
)
@pytest.mark.parametrize("claim", [True, False])
def test_an_invalid_state_is_refused_when_it_is_made(
    process: MemoryProcess, check: str, spoil: Callable[[Any], None], claim: bool
) -> None:
    """The error names the check, the change is withdrawn, and the session continues."""
    session = process.open() if claim else process.open_unclaimed()
    append(session, "one")
    before = process.log.recover_or_empty(AGENT).head
    with pytest.raises(InvalidState) as caught, session.change() as state:
        state.messages.append("refused")
        spoil(state)
    assert caught.value.check == check
    assert (session.version, process.log.recover_or_empty(AGENT).head) == (1, before)
    assert session.state.messages == ["one"]
    append(session, "two")
    assert process.log.recover_or_empty(AGENT).state.messages == ["one", "two"]


def test_an_invalid_whole_state_is_refused(process: MemoryProcess) -> None:
    """Also where the session gets it as a whole."""
    session = process.open()
    append(session, "one")
    whole = session.copy()
    _beyond(whole)
    with pytest.raises(InvalidState, match="beyond max_steps"):
        session.replace(whole)
    append(session, "two")
    assert process.log.recover_or_empty(AGENT).state.messages == ["one", "two"]


def test_an_invalid_state_of_the_log_is_restored_and_reported(process: MemoryProcess) -> None:
    """Another writer may have made it. It is not withheld; the next change has to correct it."""
    session = process.open()
    append(session, "one")
    document = session.copy().to_document()
    session._put({**document, "step": 5, "max_steps": 4})
    found = process.log.recover_or_empty(AGENT)
    assert found.invalid is not None and found.invalid.check == "max_steps"
    PastState(recovered=found).check_usable()
    with pytest.raises(InvalidState):
        append(session, "refused")
    with session.change() as state:
        state.max_steps = None
    assert process.log.recover_or_empty(AGENT).invalid is None


def test_an_agent_without_changes_is_valid_and_has_nothing_to_restore(
    process: MemoryProcess,
) -> None:
    """A claim alone makes no state."""
    process.open()
    found = process.log.recover_or_empty(AGENT)
    assert found.invalid is None
    with pytest.raises(InvalidState, match="no state yet"):
        PastState(recovered=found).check_usable()


def test_a_checkpoint_that_was_dropped_is_no_change(process: MemoryProcess) -> None:
    """It has the version of the change before it, which counts."""
    session = process.open()
    append(session, "one")
    process.log.losing = True
    with pytest.raises(InDoubt):
        session.checkpoint()
    process.log.losing = False
    with pytest.raises(ChangesDropped, match="checkpoint") as caught:
        session.flush()
    assert caught.value.versions == ()


def test_strong_means_that_the_chain_passes_through_the_change(process: MemoryProcess) -> None:
    """Brokers acknowledge what readers refuse: a record that extends one that they lost, and one of
    a session whose agent was claimed elsewhere.
    """
    session = process.open()
    append(session, "lost")
    process.log.records.pop()
    with pytest.raises(ChangesDropped) as caught, session.change(level=STRONG) as state:
        state.messages.append("refused")
    assert caught.value.versions == (2,)
    with session.change(level=STRONG) as state:
        state.messages.append("kept")
    assert process.log.recover_or_empty(AGENT).state.messages == session.state.messages == ["kept"]
    process.open()
    with pytest.raises(Fenced), session.change(level=STRONG) as state:
        state.messages.append("refused")


def test_a_change_that_flush_took_back_is_not_made(process: MemoryProcess) -> None:
    """Its block ends with an error, not as if it had changed nothing."""
    session = process.open()
    with pytest.raises(ChangeRejected, match="taken back"), session.change() as state:
        state.messages.append("lost")
        session.flush()
    assert session.state.messages == []


def test_a_session_that_is_dropped_gives_its_claim_up(process: MemoryProcess) -> None:
    """No caller can release it any more."""
    session = process.open()
    nonce = process.log.recover_or_empty(AGENT).head.nonce or b""
    assert nonce in process.claims
    del session
    assert nonce not in process.claims and process.claims.given_up == {nonce}


# Cancellation.


class CancelAt:
    """A coroutine whose task is cancelled while it is suspended for the n-th time."""

    def __init__(self, work: Coroutine[Any, Any, None], number: int) -> None:
        self._work = work
        self.left = number

    def __await__(self) -> Generator[Any, Any]:
        steps = self._work.__await__()
        go_on, value = steps.send, None
        while True:
            try:
                suspended = go_on(value)
            except StopIteration:
                return
            self.left -= 1
            if self.left == 0:
                task = asyncio.current_task()
                assert task is not None
                task.cancel()
            try:
                go_on, value = steps.send, (yield suspended)
            except asyncio.CancelledError as error:
                go_on, value = steps.throw, error


async def write(agent: AsyncSession) -> None:
    """Each way to write."""
    async with agent.change() as state:
        state.messages.append("a")
    async with agent.change(level=STRONG) as state:
        state.messages.append("b")
    whole = agent.copy()
    whole.messages.append("c")
    await agent.replace(whole)
    await agent.checkpoint()
    async with agent.change(level=WEAK) as state:
        state.messages.append("d")
    await agent.flush()


async def settled(agent: AsyncSession) -> None:
    """What a program does after a cancellation."""
    for _ in range(3):
        try:
            await agent.flush()
        except ChangesDropped, Conflict:
            continue
        return
    raise AssertionError("the session was never settled")


def test_an_owner_cancelled_at_any_await(process: MemoryProcess) -> None:
    """Nothing of the cancelled call runs beside the next change, and none is lost or doubled."""

    async def run(number: int) -> bool:
        process.log.clear()
        agent = AsyncSession(process.open())
        work = CancelAt(write(agent), number)
        cancelled = False
        try:
            await work
        except asyncio.CancelledError:
            cancelled = True
        await settled(agent)
        before = list(agent.state.messages)
        assert before == ["a", "b", "c", "d"][: len(before)], number
        async with agent.change(level=STRONG) as state:
            state.messages.append("next")
        found = process.log.recover_or_empty(AGENT)
        assert found.state.messages == [*before, "next"], number
        assert (found.state, found.version) == (agent.copy(), agent.version), number
        return cancelled

    number = 1
    while asyncio.run(run(number)):
        number += 1
    assert number > 4  # an acknowledgement that is there already needs no await


def test_a_cancelled_replace_that_waits_for_the_send_buffer_sends_nothing(
    process: MemoryProcess,
) -> None:
    """And leaves no doubt: the next change can be made at once."""

    async def run() -> None:
        agent = AsyncSession(process.open())
        whole = agent.copy()
        whole.status = "replaced"
        process.log.full = True
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await agent.replace(whole)
        process.log.full = False
        async with agent.change() as state:
            state.messages.append("next")
        assert agent.state.status == "new"

    asyncio.run(run())
    found = process.log.recover_or_empty(AGENT).state
    assert (found.status, found.messages) == ("new", ["next"])


# Events that were deleted, since snapshots hold their changes.


def change_elsewhere(process: MemoryProcess, count: int) -> None:
    """Another process owns the agent for a while, and changes it."""
    session = process.open()
    for i in range(count):
        append(session, i)
    session.release()


def test_an_owner_whose_reader_is_behind_what_is_kept(process: MemoryProcess) -> None:
    """It was quiet while events were deleted; its change is admitted, and it hears so."""
    session = process.open()
    append(session, "one")
    process.log.first = len(process.log.records)
    for value in ("two", "three"):
        with session.change(level=STRONG) as state:
            state.messages.append(value)
    assert process.log.recover_or_empty(AGENT).state.messages == ["one", "two", "three"]


def test_a_session_without_a_claim_whose_reader_is_behind(process: MemoryProcess) -> None:
    """Its change was made, or another one came first: what it hears is true."""
    session = process.open_unclaimed()
    process.log.first = len(process.log.records) + 1
    append(session, "one")
    change_elsewhere(process, 2)
    process.log.first = len(process.log.records) + 1
    with pytest.raises(Conflict) as caught:
        append(session, "two")
    assert caught.value.newer.messages == ["one", 0, 1]
    append(session, "two")
    assert process.log.recover_or_empty(AGENT).state.messages == ["one", 0, 1, "two"]


def test_a_watcher_that_is_behind_continues_with_the_newest_version(
    process: MemoryProcess,
) -> None:
    """It was given a state, and took longer than events are kept to ask for the next."""
    change_elsewhere(process, 1)
    process.log.following = False
    seen = iter(StateWatch(process.context, AGENT, None, lambda found: found))
    assert next(seen).state.messages == [0]
    change_elsewhere(process, 2)
    process.log.first, process.log.following = len(process.log.records), True
    assert next(seen).state.messages == [0, 0, 1]


@pytest.mark.parametrize("claim", [True, False])
def test_a_change_for_another_version_is_refused(process: MemoryProcess, claim: bool) -> None:
    """The error has the state as it is, and the session continues."""
    session = process.open() if claim else process.open_unclaimed()
    append(session, "one")
    with session.change(expected_version=1) as state:
        state.messages.append("two")
    with pytest.raises(Conflict, match="at version 2, not at the expected 1") as caught:
        session.change(expected_version=1).__enter__()
    assert caught.value.newer.messages == ["one", "two"]
    append(session, "three")
    assert process.log.recover_or_empty(AGENT).state.messages == ["one", "two", "three"]


def test_a_version_that_a_session_has_not_read_yet_can_be_expected(process: MemoryProcess) -> None:
    """Without a claim others change the agent meanwhile."""
    visitor, other = process.open_unclaimed(), process.open_unclaimed()
    append(other, "other")
    with visitor.change(expected_version=1) as state:
        state.messages.append("visitor")
    assert process.log.recover_or_empty(AGENT).state.messages == ["other", "visitor"]


def test_a_change_without_claim_is_never_weak(process: MemoryProcess) -> None:
    """Even if that is the default of its connection: it is always read back."""
    process.context = replace(process.context, config=process.log.config.with_(level=WEAK))
    session = process.open_unclaimed()
    append(session, "one")
    assert process.log.recover_or_empty(AGENT).version == 1
    with pytest.raises(ChangeRejected, match="requires a claim"):
        append(session, "two", level=WEAK)
