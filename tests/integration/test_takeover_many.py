"""Many agents taken over at once: after their owners' leases, and never before."""

from __future__ import annotations

import itertools
import threading
import time
from contextlib import closing
from datetime import timedelta

import pytest

import headwater
from headwater import AgentOwned, Client, Config
from headwater.client.internals import claim_many
from headwater.errors import SessionClosed, Unavailable
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.records import Command, CommandKind
from headwater.kafka.consume.reader import Reader
from headwater.kafka.topics.setup import connect_fleet
from headwater.producer.ownership import claim
from headwater.producer.ownership.heartbeats import HeartbeatTracker
from headwater.producer.ownership.lease import heartbeat_partition
from headwater.producer.sessions.session import Session
from headwater.recovery.followers.agent_log import AgentLog
from headwater.recovery.followers.replicas import StandbyAgents
from tests.support.processes import eventually
from tests.support.sessions import append

pytestmark = pytest.mark.kafka

LEASE_S = 0.6


def opened(client: Client, names: list[str]) -> dict[str, Session]:
    """Sessions of agents, each with one message."""
    sessions = {}
    for each in client.open_many(names):
        assert each.session is not None, each.error
        append(each.session, f"by {client.node_id}")
        sessions[each.agent_id] = each.session
    assert sessions.keys() == set(names)
    return sessions


def test_many_are_taken_over_after_the_lease(config: Config, hw: Client) -> None:
    """A dead node's agents, a released one and a new one: each once, with all that it had."""
    gone = headwater.connect(config.with_(node_id="many-gone")).open()
    names = [f"many-{i}" for i in range(30)]
    sessions = opened(gone, names)
    sessions["many-3"].release()
    gone.close()
    started = time.monotonic()
    when: dict[str, float] = {}
    taken: dict[str, Session] = {}
    for each in hw.open_many([*names, "many-new"]):
        assert each.session is not None, each.error
        when[each.agent_id] = time.monotonic() - started
        taken[each.agent_id] = each.session
    free = ("many-3", "many-new")
    first_held_s = min(when[name] for name in names if name not in free)
    assert max(when[name] for name in free) < first_held_s
    assert first_held_s >= LEASE_S
    for name in names:
        assert taken[name].epoch == sessions[name].epoch + 1
        assert list(taken[name].state.messages) == ["by many-gone"]
        assert taken[name].session_id == sessions[name].session_id
    assert taken["many-new"].epoch == 1
    for session in taken.values():
        append(session, "on")
        session.release()


def test_a_living_owner_keeps_its_agents(hw: Client, other: Client) -> None:
    """Whoever waits for several agents gets those that are free, and is told of the others."""
    kept = opened(hw, ["kept-0", "kept-1"])
    results = {
        each.agent_id: each
        for each in other.open_many(
            ["kept-0", "kept-1", "kept-free"], timeout=timedelta(seconds=1.5)
        )
    }
    assert results["kept-free"].session is not None
    for name in ("kept-0", "kept-1"):
        assert isinstance(results[name].error, AgentOwned)
        append(kept[name], "still mine")


def test_time_without_reading_is_no_silence(
    config: Config, hw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A claimer that needs longer than a lease to position its reader, because another partition of
    heartbeats has no leader or the process is stopped, leaves a living owner its agent.
    """
    node = next(n for i in range(99) if heartbeat_partition(n := f"owner-{i}") == 3)
    ask = Reader.range

    def ask_slowly(reader: Reader, topic: str, partition: int) -> tuple[int, int]:
        if topic == config.topic("heartbeats") and partition == 0:
            time.sleep(1.5 * LEASE_S)
        return ask(reader, topic, partition)

    with headwater.connect(config.with_(node_id=node)) as owner:
        session = opened(owner, ["slow-reader"])["slow-reader"]
        monkeypatch.setattr(Reader, "range", ask_slowly)
        (each,) = hw.open_many(["slow-reader"], timeout=timedelta(seconds=4 * LEASE_S))
        assert isinstance(each.error, AgentOwned)
        append(session, "still mine")
    assert hw.recover("slow-reader").state.messages == [f"by {node}", "still mine"]


def test_rivals_get_each_agent_once(config: Config, hw: Client) -> None:
    """Two nodes that want the same dead node's agents share them, whoever comes first."""
    gone = headwater.connect(config.with_(node_id="rival-gone")).open()
    names = [f"rival-{i}" for i in range(20)]
    owned = opened(gone, names)
    gone.close()
    won: dict[str, list[str]] = {name: [] for name in names}

    def take(node: str) -> None:
        kept = []
        with headwater.connect(config.with_(node_id=node)) as client:
            for each in client.open_many(names, timeout=timedelta(seconds=3)):
                if each.session is not None:
                    won[each.agent_id].append(node)
                    append(each.session, node)
                    kept.append(each.session)
            done.wait()

    done = threading.Barrier(2)
    threads = [threading.Thread(target=take, args=(node,)) for node in ("rival-a", "rival-b")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert owned and all(len(nodes) == 1 for nodes in won.values())
    for name in names:
        assert hw.recover(name).state.messages == ["by rival-gone", *won[name]]


def test_replicas_are_read_on(config: Config, hw: Client) -> None:
    """A replica that lags behind is brought up to the claim, not taken for the truth."""
    gone = headwater.connect(config.with_(node_id="replica-gone")).open()
    session = opened(gone, ["replica"])["replica"]
    replica = hw.recover("replica")
    append(session, "after the replica")
    gone.close()
    (each,) = hw._open_many(["replica"], replicas={"replica": replica})
    assert each.session is not None
    assert list(each.session.state.messages) == ["by replica-gone", "after the replica"]
    append(each.session, "on")
    assert hw.recover("replica").version == 3


def test_a_disowned_session_counts_no_more(hw: Client) -> None:
    """A step that hangs in a change of an agent that is claimed anew: nothing of it arrives."""
    old = opened(hw, ["disowned"])["disowned"]
    inside, go_on = threading.Event(), threading.Event()
    errors: list[BaseException] = []

    def hang() -> None:
        try:
            with old.change() as state:
                state.messages.append("from the step that hung")
                inside.set()
                go_on.wait()
        except headwater.HeadwaterError as error:
            errors.append(error)

    thread = threading.Thread(target=hang)
    thread.start()
    inside.wait()
    old._invalidate(SessionClosed("its step took too long"))
    (each,) = hw._open_many(["disowned"], ours=True)
    assert each.session is not None and each.session.epoch == 2
    go_on.set()
    thread.join()
    assert [str(error) for error in errors] == ["its step took too long"]
    append(each.session, "on")
    assert hw.recover("disowned").state.messages == ["by here", "on"]


def test_a_change_in_flight_is_not_acknowledged_to_the_disowned(hw: Client) -> None:
    """A change that was sent and not heard of: its sender is refused, the log decides."""
    old = opened(hw, ["flying"])["flying"]
    with old.change(level=headwater.WEAK) as state:
        state.messages.append("in flight")
    old._invalidate(SessionClosed("its step took too long"))
    with pytest.raises(SessionClosed):
        old.flush()
    (each,) = hw._open_many(["flying"], ours=True)
    assert each.session is not None
    assert list(each.session.state.messages) in (["by here"], ["by here", "in flight"])


def test_the_disowned_leaves_no_claim_that_it_was_making(
    hw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A session is invalidated while it claims its agent again, and does not learn the outcome: its
    process can have the agent all the same.
    """
    old = opened(hw, ["torn"])["torn"]
    context, begin = old._context, old._context.lease.start

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def start() -> int:
        old._invalidate(SessionClosed("the lease expired"))
        return begin()

    def look(*_: object, **__: object) -> None:
        raise Unavailable("no answer")

    with monkeypatch.context() as patched:
        patched.setattr(old, "_send", interrupt)
        with pytest.raises(KeyboardInterrupt):
            append(old, "never sent")
        patched.setattr(context.lease, "start", start)
        patched.setattr(context.recovery, "recover_or_empty", look)
        with pytest.raises(Unavailable):
            old.flush()
    (each,) = hw._open_many(["torn"], ours=True)
    assert each.session is not None, each.error
    assert each.session.epoch == 3


def test_only_ones_own(hw: Client, other: Client) -> None:
    """With `ours` nobody is waited for: another process's agent stays where it is."""
    kept = opened(other, ["theirs"])
    (each,) = hw._open_many(["theirs"], ours=True)
    assert isinstance(each.error, AgentOwned)
    assert "another session has it" in str(each.error)  # a wait ends with "before the timeout"
    kept["theirs"].release()


def test_steal_asks_the_owner(config: Config, hw: Client, other: Client) -> None:
    """The owner's node is told to hand the agent over, and once it did it is the thief's."""
    connect_fleet(config)
    owner = opened(other, ["stolen"])["stolen"]
    feed = FleetConsumer(config, "commands", "end")

    def obey() -> None:
        while True:
            for message in feed.read(0.1):
                command = decoded(Command, message)
                assert command is not None and command.kind is CommandKind.STOP
                assert [a.agent_id for a in command.agents] == ["stolen"]
                owner.release()
                return

    node = threading.Thread(target=obey)
    node.start()
    with hw.agent("stolen", claim="steal", timeout=timedelta(seconds=10)) as agent:
        assert agent.epoch > owner.epoch
    node.join()
    feed.close()


def test_only_agents_of_the_named_owner_are_taken_over(config: Config, hw: Client) -> None:
    """An agent that another process has had since is left alone, also while this one waits."""
    gone = headwater.connect(config.with_(node_id="owner-gone")).open()
    incarnation = gone.lease.incarnation
    sessions = opened(gone, ["left", "taken"])
    gone.close()
    with headwater.connect(config.with_(node_id="quicker")) as quicker:
        quicker.open("taken").release()
        found = {e.agent_id: e for e in hw._open_many(["left", "taken"], owner=incarnation)}
    assert found["left"].session is not None
    assert isinstance(found["taken"].error, AgentOwned)
    found["left"].session.release()
    assert all(session.ended for session in sessions.values())


def test_a_warm_agent_is_claimed_while_others_are_read(hw, monkeypatch):
    is_claimed, look_many = threading.Event(), claim.look_many

    def after_the_claim(*arguments):
        assert is_claimed.wait(20)
        yield from look_many(*arguments)

    monkeypatch.setattr(claim, "look_many", after_the_claim)
    replicas, order = {"is-warm": hw._recovery.recover_or_empty("is-warm")}, []
    for each in hw._open_many(["is-cold", "is-warm"], replicas=replicas, timeout=0):
        is_claimed.set()
        order.append(each.session.agent_id)
    assert order == ["is-warm", "is-cold"]


def test_a_probe_says_nothing_about_a_later_claim(hw, other, monkeypatch):
    """The owner is back and has claimed again, and the claimer reads no further heartbeats."""
    session = other.open("came-back")
    before = hw._recovery.recover_or_empty("came-back")
    session.release()
    session = other.open("came-back")
    tracker, offsets = HeartbeatTracker(lambda: -100.0), itertools.count()
    tracker.start()
    tracker.take([], {heartbeat_partition(other.node_id): 1})
    monkeypatch.setattr(hw.lease, "send_probe", lambda _: next(offsets))
    replicas = {"came-back": before}
    (each,) = hw._open_many(replicas, replicas=replicas, heartbeats=tracker, timeout=1)
    assert isinstance(each.error, AgentOwned)
    assert hw.recover("came-back").head.epoch == session.epoch


@pytest.mark.parametrize("is_follower_late", [False, True])
def test_inboxes_come_with_their_replicas(hw, other, monkeypatch, is_follower_late):
    names = [f"mail-{is_follower_late}-{number}" for number in range(12)]
    for name, session in opened(other, names).items():
        other.send(name, "early")
        session.release()
    if is_follower_late:
        monkeypatch.setattr(hw._recovery.follower, "_receive", lambda _: [])
    with closing(StandbyAgents(hw._recovery, 1 << 20)) as standby:
        assert len(list(standby.load(names))) == len(standby) == 12
        replicas = standby.take(names)
        assert standby._size_bytes == 0
    for name in names:
        other.send(name, "late")
    monkeypatch.setattr(hw._recovery, "read_tail", lambda *_: pytest.fail("it was read anew"))
    monkeypatch.setattr(AgentLog, "_fetch", lambda *_: pytest.fail("it was read by itself"))
    claimed = claim_many(hw, names, names, (), replicas=replicas)
    inboxes = {each.session: each.session._inbox.feed for each in claimed}.values()
    with hw._inboxes._changed:  # all in one round
        for each in inboxes:
            each.is_ready()
    eventually(lambda: all(each._read_until >= 0 for each in inboxes), 20, "all are loaded")
    assert [len(each.copy.messages) for each in inboxes] == [2] * 12
    monkeypatch.undo()


def test_an_inbox_leaves_with_the_replica_of_its_agent(hw, other):
    session = opened(other, ["outgrown"])["outgrown"]
    with closing(StandbyAgents(hw._recovery, 2000)) as standby:
        list(standby.load(["outgrown"]))
        assert len(standby._held) == 2
        append(session, "x" * 3000)
        eventually(lambda: not standby._held, 20, "both are dropped")
