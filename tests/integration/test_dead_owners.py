"""A dead owner blocks no claim of a connection that has watched it for a lease."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import headwater
from headwater import AgentNotFound, AgentOwned
from headwater.errors import AuthenticationFailed
from headwater.producer.ownership import owner_watch
from headwater.producer.ownership.heartbeats import HeartbeatReader
from tests.support.processes import eventually
from tests.support.sessions import append

pytestmark = pytest.mark.kafka


@pytest.fixture
def heir(config):
    with headwater.connect(config.with_(node_id="heir")) as client:
        yield client


@pytest.fixture
def readers(monkeypatch):
    """Every reader of heartbeats that is positioned. Each has to wait for a lease of its own."""
    made, position = [], HeartbeatReader.__init__

    def counted(reader, *arguments):
        position(reader, *arguments)
        made.append(reader)

    monkeypatch.setattr(HeartbeatReader, "__init__", counted)
    return made


def orphan(config, *names):
    """Leave agents to a process that sends no more heartbeats."""
    owner = headwater.connect(config.with_(node_id=f"owner-of-{names[0]}")).open()
    sessions = [each.session for each in owner.open_many(names)]
    for session in sessions:
        append(session, "before")
    owner.close()


def outlast_a_lease(config):
    time.sleep(1.1 * config.timing.lease.total_seconds())


def is_watching(client):
    return any(each.is_alive() for each in client._context.claimer.owners._threads._threads)


@pytest.mark.parametrize(
    "options",
    [{"claim": "refuse"}, {"timeout": 0}, {"timeout": "1ms"}, {"claim": "steal", "timeout": "1ms"}],
    ids=["refuse", "zero", "short", "steal"],
)
def test_the_second_impatient_claim_gets_an_orphan(config, heir, options, request):
    name = f"impatient-{request.node.callspec.id}"
    orphan(config, name)
    with pytest.raises(AgentOwned):
        heir.open(name, **options)
    outlast_a_lease(config)
    with heir.agent(name, **options) as agent:
        assert agent.state.messages == ["before"]


def test_a_restore_with_a_timeout_of_zero_does_not_wait(config, heir):
    orphan(config, "restored")
    with pytest.raises(AgentOwned):
        heir.restore("restored", 1, timeout=0)
    outlast_a_lease(config)
    heir.restore("restored", 1, timeout=0)


def test_an_async_claim_that_refuses_gets_an_orphan(config):
    async def claim_twice():
        async with headwater.connect(config) as hw:
            with pytest.raises(AgentOwned, match="has not seen its lease expire"):
                await hw.open("async-orphan", claim="refuse")
            outlast_a_lease(config)
            async with hw.agent("async-orphan", claim="refuse") as agent:
                return list(agent.state.messages)

    orphan(config, "async-orphan")
    assert asyncio.run(claim_twice()) == ["before"]


def test_a_watched_owner_keeps_its_agent_until_it_dies(config, heir):
    owner = headwater.connect(config.with_(node_id="watched", lease="2s")).open()
    session = owner.open("watched")
    for _ in range(5):
        with pytest.raises(AgentOwned):
            heir.open("watched", claim="refuse")
        append(session, "mine")
        time.sleep(0.5)
    owner.close()

    def messages():
        try:
            with heir.agent("watched", claim="refuse") as agent:
                return list(agent.state.messages)
        except AgentOwned:
            return None

    eventually(lambda: messages() == ["mine"] * 5, 30, "the dead owner's agent is claimed")


def test_orphans_of_several_owners_share_one_lease(config, heir, readers):
    names = [f"shared-{number}" for number in range(12)]
    orphan(config, *names[:6])
    orphan(config, *names[6:])
    readers.clear()
    heir.open(names[0]).release()
    for name in names[1:4]:
        heir.open(name, claim="refuse").release()
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda name: heir.delete(name, timeout=0), names[4:]))
    for name in names[4:]:
        with pytest.raises(AgentNotFound):
            heir.recover(name)
    assert len(readers) == 1


def test_the_watch_ends_when_no_owner_that_blocked_is_silent(config, heir, monkeypatch):
    monkeypatch.setattr(owner_watch, "_KEPT_S", 0.0)
    with headwater.connect(config.with_(node_id="alive")) as owner, owner.agent("alive"):
        with pytest.raises(AgentOwned):
            heir.open("alive", claim="refuse")
        eventually(lambda: not is_watching(heir), 30, "a living owner is not watched for ever")

    orphan(config, "rarely-tried")
    with pytest.raises(AgentOwned):
        heir.open("rarely-tried", claim="refuse")
    outlast_a_lease(config)
    heir.open("rarely-tried", claim="refuse").release()
    eventually(lambda: not is_watching(heir), 30, "the watch ends after the takeover")


def test_closing_ends_the_watch(config):
    orphan(config, "closed-over")
    with headwater.connect(config) as hw:
        with pytest.raises(AgentOwned):
            hw.open("closed-over", claim="refuse")
        assert is_watching(hw)
    assert not is_watching(hw)


def test_a_waiting_claim_gets_the_error_of_the_watch(config, heir, monkeypatch):
    def refused(*_):
        raise AuthenticationFailed("may not read heartbeats")

    orphan(config, "unread")
    with monkeypatch.context() as patched:
        patched.setattr(HeartbeatReader, "read", refused)
        with pytest.raises(AuthenticationFailed, match="may not read"):
            heir.open("unread")
    heir.open("unread").release()
