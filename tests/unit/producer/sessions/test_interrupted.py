"""An exception from a signal can end a session's work at any statement: what the session then
acknowledges is in the state that every reader folds, exactly once.
"""

from __future__ import annotations

import gc
import linecache
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import headwater
from headwater import EVENTUAL, STRONG, WEAK, Level
from headwater.client.reads import ReadOptions, Reads
from headwater.errors import ChangesDropped, Conflict, Unavailable
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from tests.support.memory_log import AGENT, MemoryProcess, memory_process
from tests.support.scheduling import first_by_default
from tests.support.sessions import append

HOME = Path(headwater.__file__).parent
# What a session runs by itself; a recovery that is interrupted has no state to show.
CODE = (
    "producer/",
    "concurrency/threads.py",
    "client/reads.py",
    "state/drafts/draft.py",
    "state/drafts/views.py",
    "state/drafts/sequence_views.py",
    "recovery/followers/agent_log.py",
    "recovery/followers/followed_agent.py",
    "recovery/followers/followed_life.py",
    "kafka/consume/follower.py",
)
PREFIXES = tuple(f"{HOME}/{name}" for name in CODE)


class SoftTimeLimit(Exception):
    """What a signal's handler raises."""


class InterruptAt:
    """Raises at the n-th statement that this thread executes in the project's code."""

    def __init__(self, number: int) -> None:
        self.left = number
        self.where = ""
        self._entered: set[tuple[int, int]] = set()

    def __call__(self, frame: FrameType, event: str, _: Any) -> InterruptAt | None:
        if not frame.f_code.co_filename.startswith(PREFIXES) or frame.f_code.co_name == "__del__":
            return None
        if event == "call":
            self._entered = {place for place in self._entered if place[0] != id(frame)}
        if event == "line" and not self._ends_with(frame):
            self.left -= 1
            if self.left == 0:
                sys.settrace(None)
                self.where = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
                raise SoftTimeLimit
        return self

    def _ends_with(self, frame: FrameType) -> bool:
        """Whether a ``with`` block's line has its second turn, at the block's end: there CPython
        runs no handlers of signals, or no lock would ever be safe.
        """
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
        place = id(frame), frame.f_lineno
        if not line.lstrip().startswith("with ") or place not in self._entered:
            self._entered.add(place)
            return False
        return True


def interrupted(work: Callable[[], object], number: int) -> str:
    """Do something, and interrupt it at its n-th statement; where, empty if it ended before."""
    interrupt = InterruptAt(number)
    gc.disable()  # or it would interrupt destructors of other tests' sessions
    sys.settrace(interrupt)
    try:
        work()
    except SoftTimeLimit:
        pass
    finally:
        sys.settrace(None)
        gc.enable()
    return interrupt.where


def settle(session: Session | UnclaimedSession) -> None:
    """What a program does after an error that it did not expect."""
    for _ in range(3):
        try:
            session.flush()
        except ChangesDropped, Conflict:
            continue
        return
    raise AssertionError("the session was never settled")


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process whose deliveries are reported in the test's own thread alone."""
    with memory_process(monkeypatch) as made:
        made.context.publisher.close(0)
        yield made


def change(level: Level) -> Callable[[Session], None]:
    """A change of each kind."""

    def make(session: Session) -> None:
        with session.change(level=level) as state:
            messages = state.messages
            messages.append(f"{session.version} {'x' * 100}")
            messages[0] += "y"
            messages.insert(0, "first")
            del messages[1]
            messages[1:2] = ["a", "b"]
            messages.reverse()
            state.step += 1
            state.data["plan"] = {"search", "read"}
            state.data["plan"].discard("read")
            state.data.update(known=[1, 2], step=state.step)
            del state.data["known"]

    return make


def replace(session: Session) -> None:
    """A change that comes as a whole state."""
    whole = session.copy()
    whole.messages.append("replaced")
    session.replace(whole)


def checkpoint(session: Session) -> None:
    """An event that changes no state."""
    session.checkpoint()


Step = Callable[[Any], object]
OWNERS: dict[str, Step] = {
    "waited for": change(EVENTUAL),
    "not waited for": change(WEAK),
    "strong": change(STRONG),
    "replace": replace,
    "checkpoint": checkpoint,
}


def open_with_a_message(
    process: MemoryProcess, *, claim: bool = True
) -> Session | UnclaimedSession:
    """A session over an empty log."""
    process.log.clear()
    session = process.open() if claim else process.open_unclaimed()
    with session.change() as state:
        state.messages.append("kept")
    return session


def check(process: MemoryProcess, session: Session | UnclaimedSession, where: str) -> None:
    """Use a session after an interruption, and compare it with the log."""
    before = len(session.state.messages)
    for i in range(3):
        with session.change(level=STRONG if i == 2 else EVENTUAL) as state:
            state.messages.append(i)
    found = process.log.recover_or_empty(AGENT)
    assert found.state.messages[before:] == [0, 1, 2], where
    assert (found.state, found.version) == (session.copy(), session.version), where
    session.release()
    assert not process.log.recover_or_empty(AGENT).head.owned, where


def await_reports(process: MemoryProcess, session: Session) -> None:
    """Take the delivery reports of all that was sent."""
    process.context.publisher.wait(lambda: session._in_flight.reported, 0.01)


def interrupt_each_statement(process: MemoryProcess, step: Step, *, claim: bool) -> None:
    """Interrupt a step at each of its statements in turn: it was made or it was not."""
    session = open_with_a_message(process, claim=claim)
    made = [session.copy()]
    step(session)
    session.flush()
    made.append(session.copy())
    number, where = 0, "begin"
    while where:
        number += 1
        session = open_with_a_message(process, claim=claim)
        where = interrupted(partial(step, session), number)
        # What replace() would write holds no change that was interrupted before it was sent; and
        # reading the state of a session in doubt does not take its change back.
        copied = session.copy()
        was_in_doubt = session._needs_settling
        assert was_in_doubt or copied == process.log.recover_or_empty(AGENT).state, where
        if claim and number % 2:  # the acknowledgement arrives before the program continues
            await_reports(process, session)
        try:
            with session.change():
                pass
        except ChangesDropped, Conflict:
            assert session.copy() == made[0], where
        else:
            assert was_in_doubt or session.copy() == copied, where
        assert session.copy() in made, where
        assert session.copy() == process.log.recover_or_empty(AGENT).state, where
        check(process, session, where)
    assert number > 50


@pytest.mark.slow
@pytest.mark.parametrize("way", first_by_default(OWNERS))
def test_an_owner_interrupted_at_any_statement(process: MemoryProcess, way: str) -> None:
    """Each way to write, with a claim."""
    interrupt_each_statement(process, OWNERS[way], claim=True)


@pytest.mark.slow
def test_an_interrupted_flush_is_done_by_the_next_one(process: MemoryProcess) -> None:
    """Changes that are not in the log are reported, by whichever call gets that far."""
    number, where = 0, "begin"
    while where:
        number += 1
        session = open_with_a_message(process)
        process.log.losing = True
        with session.change(level=WEAK) as state:
            state.messages.append("lost")
        process.log.losing = False
        where = ""
        with pytest.raises(ChangesDropped) as caught:
            where = interrupted(session.flush, number)
            session.flush()
        assert caught.value.versions == (2,), where
        assert session.state.messages == ["kept"], where
        check(process, session, where)
    assert number > 50


@pytest.mark.parametrize("flush_fails", [False, True])
def test_replace_does_not_overwrite_an_interrupted_change(process, monkeypatch, flush_fails):
    """The change is acknowledged, but the session's state does not have it yet."""

    def fail(error, *_):
        raise error

    session = open_with_a_message(process)
    with monkeypatch.context() as patch, pytest.raises(SoftTimeLimit):
        patch.setattr(
            "headwater.diagnostics.crash_points.hook",
            lambda at: at == "session.after_send" and fail(SoftTimeLimit),
        )
        append(session, "interrupted")
    await_reports(process, session)
    if flush_fails:
        with monkeypatch.context() as patch, pytest.raises(Unavailable):
            patch.setattr(
                "headwater.producer.publish.in_doubt.claim_again",
                partial(fail, Unavailable("down")),
            )
            session.flush()
    with pytest.raises(Conflict, match="interrupted change is in the log"):
        replace(session)
    replace(session)
    assert process.log.recover_or_empty(AGENT).state.messages == ["kept", "interrupted", "replaced"]


@pytest.mark.long
def test_a_session_without_claim_interrupted_at_any_statement(process: MemoryProcess) -> None:
    """And by compare-and-set."""
    interrupt_each_statement(process, change(EVENTUAL), claim=False)


@pytest.mark.slow
def test_an_effect_interrupted_at_any_statement_is_made_once(process: MemoryProcess) -> None:
    """Its session, or the next one, decides it if necessary."""
    calls: list[int] = []

    def call() -> int:
        calls.append(7)
        return 7

    def send(session: Session) -> int:
        with session.effect("send", key="k") as effect:
            return effect.run(call)

    number, where, unknown = 0, "begin", 0
    while where:
        number += 1 if os.environ.get("HEADWATER_TEST_ALL") else 7
        calls.clear()
        session: Any = open_with_a_message(process)
        where = interrupted(partial(send, session), number)
        if number % 2:
            settle(session)
        else:
            session = process.open()
        for effect in session.effect.pending():
            unknown += 1
            if calls:
                session.effect.confirm(effect.key, 7)
            else:
                session.effect.withdraw(effect.key)
        assert send(session) == 7, where
        assert calls == [7], where
        check(process, session, where)
    assert number > 500 and unknown < 30


def test_after_an_interrupted_read_the_next_one_is_strong(process: MemoryProcess) -> None:
    """It waits for a barrier of its own, not for one that was sent before."""
    strong = ReadOptions(level=STRONG)
    session, reads = process.open(), Reads(process.context, None)
    number, where = 0, "begin"
    while where:
        number += 1
        append(session, number)
        where = interrupted(partial(reads.get, AGENT, strong), number)
        append(session, -number)
        assert reads.get(AGENT, strong).version == session.version, where
    assert number > 50
    reads.close()


def test_the_interrupted_code_exists():
    assert [name for name in CODE if not (HOME / name).exists()] == []
