"""A process releases what it owns and does not use, by itself, while it lives on."""

from __future__ import annotations

import asyncio
import gc
import signal
import subprocess
import sys
from datetime import timedelta

import pytest

import headwater
from headwater import EVENTUAL, STRONG, WEAK, Client, Config, HeadwaterError
from headwater.concurrency import threads
from headwater.errors import ChangesDropped
from headwater.local import LocalKafka
from headwater.producer.sessions.session import Session
from headwater.recovery.recover import HeadsOnly
from tests.support.clusters import fresh_config
from tests.support.sessions import append

pytestmark = pytest.mark.kafka

SOON = timedelta(seconds=10)


def test_a_cancelled_open_leaves_the_agent_to_others(
    config: Config, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its thread, the only one here, waits for the agent no longer once the task was cancelled."""
    monkeypatch.setattr(threads, "_THREADS", 1)

    async def main() -> None:
        async with headwater.connect(config.with_(node_id="web")) as web:
            owner = await asyncio.to_thread(other.open, "cancelled-open")
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.3), web.agent("cancelled-open"):
                    raise AssertionError("it is owned")
            async with asyncio.timeout(SOON.total_seconds()):
                await asyncio.to_thread(owner.release)
            async with web.agent("cancelled-open", timeout=SOON) as again:
                assert again.epoch == 2

    asyncio.run(main())


@pytest.mark.parametrize("how", ["release_soon", "dropped", "exit"])
def test_unused_agents_are_looked_up_together(
    config: Config, other: Client, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    names, reads = [f"together-{how}-{number}" for number in range(200)], []
    read_tail = HeadsOnly.read_tail
    monkeypatch.setattr(
        HeadsOnly, "read_tail", lambda *a, **k: reads.append(1) or read_tail(*a, **k)
    )
    with headwater.connect(config.with_(node_id=how)) as client:
        sessions = [each.session for each in client.open_many(names)]
        if how == "exit":
            client._at_exit()
        while sessions and how == "release_soon":
            sessions.pop().release_soon()
        sessions.clear()
        gc.collect()
    assert not any(each.head.owned for each in other.recover_many(names))
    assert len(reads) < len(names) / 4


@pytest.fixture
def kafka():
    """A broker to kill. The shared one would have to recover the topics of all earlier tests."""
    with LocalKafka() as own:
        yield own


@pytest.mark.long
def test_a_release_that_was_lost_is_made_up_for(kafka: LocalKafka) -> None:
    """The brokers are away when a block ends; the agent is free soon after they are back."""
    config = fresh_config(kafka)
    short = config.with_(node_id="lost", send_timeout=timedelta(seconds=1))
    with headwater.connect(config) as other, headwater.connect(short) as client:
        session = client.open("lost-release")
        append(session, "kept")
        kafka.kill(1)  # one that is only suspended would still read the record that was sent to it
        try:
            with pytest.raises(HeadwaterError):
                session.release()
        finally:
            kafka.start_node(1)
        with other.agent("lost-release", timeout=SOON) as agent:
            assert agent.state.messages == ["kept"]


def test_agents_that_a_takeover_did_not_hand_out_are_released(hw: Client, other: Client) -> None:
    """The caller takes the first of several agents, and leaves the loop."""
    names = [f"left-{i}" for i in range(20)]
    for opened in hw.open_many(names):
        assert opened.session is not None
        taken = opened.session
        break
    others = [name for name in names if name != taken.agent_id]
    for name in others:
        with other.agent(name, timeout=SOON):
            pass
    append(taken, "still mine")
    taken.release()


def test_a_session_that_is_dropped_is_released(hw: Client, other: Client) -> None:
    """No caller can release it any more; what it had sent counts."""
    session = hw.open("dropped")
    append(session, "kept", level=WEAK)
    del session
    with other.agent("dropped", timeout=SOON) as agent:
        assert agent.epoch == 2


ENDS = """
import os, sys, headwater
servers, prefix = sys.argv[1:]
hw = headwater.connect(bootstrap_servers=servers, prefix=prefix, node_id="ends").open()
agent = hw.open("left-open")
child = os.fork()
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_a_program_that_ends_releases_its_agents(config: Config, other: Client) -> None:
    """Even if it closes nothing. The child that it forks ends as usual."""
    quiet = "-Wignore:This process:DeprecationWarning"  # Python warns of a fork with threads
    command = [sys.executable, quiet, "-c", ENDS, config.bootstrap_servers, config.prefix]
    done = subprocess.run(command, timeout=60, check=False, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    with other.agent("left-open", claim="refuse") as agent:
        assert agent.epoch == 2


class SoftTimeLimit(Exception):
    """What a signal's handler raises."""


def test_changes_count_after_a_signal_has_interrupted_others(config: Config) -> None:
    """A program is interrupted at no matter which moment, and uses its session again."""

    def interrupt(*_: object) -> None:
        raise SoftTimeLimit

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with headwater.connect(config.with_(node_id="signals", profile="default")) as hw:
            for number in range(30):
                with hw.agent(f"interrupted-{number}") as agent:
                    work_until_interrupted(agent, 0.001 + 0.0007 * number, wait=number % 2 == 0)
                    # The signal can come between the last change's note and its sending.
                    assert dropped_by_flush(agent) in ((), (agent.version + 1,))
                    for i in range(3):
                        with agent.change(level=STRONG if i == 2 else EVENTUAL) as state:
                            state.messages.append(i)
                    found = hw.recover(agent.agent_id)
                    assert found.state == agent.copy() and found.state.messages == [0, 1, 2]
    finally:
        signal.signal(signal.SIGALRM, before)


def dropped_by_flush(agent: Session) -> tuple[int, ...]:
    """The versions that flush() reports as dropped."""
    try:
        agent.flush()
    except ChangesDropped as error:
        return error.versions
    return ()


def work_until_interrupted(agent: Session, after_s: float, *, wait: bool) -> None:
    """Make changes until the signal comes."""
    try:
        # Again after a while, because a destructor that the first one hits swallows it.
        signal.setitimer(signal.ITIMER_REAL, after_s, 5.0)
        while True:
            with agent.change(level=EVENTUAL if wait else WEAK) as state:
                state.step += 1
    except SoftTimeLimit, TypeError:
        # Where the handler runs while the Kafka client converts a header, that raises a TypeError.
        signal.setitimer(signal.ITIMER_REAL, 0)
