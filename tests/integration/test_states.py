"""What every store of states promises, asked of all of them."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from headwater import AgentNotFound, AgentState, Config
from headwater.errors import InvalidState, TooLarge
from headwater.states import StateStore, TierStates, open_states
from headwater.tiers import open_tier
from tests.support.clusters import Kafka, fresh_config

pytestmark = pytest.mark.kafka

Address = tuple[str, Config | None]


@pytest.fixture(scope="module", params=["memory", "file", "sqlite", "postgres", "log"])
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Address:
    """Where a store of each kind is."""
    if request.param == "log":
        kafka: Kafka = request.getfixturevalue("headwater_kafka")
        return "log:", fresh_config(kafka)
    if request.param == "postgres":
        return request.getfixturevalue("postgres_url"), None
    folder = tmp_path_factory.mktemp("states")
    urls = {"memory": "memory:states", "file": str(folder), "sqlite": f"sqlite:///{folder}/a.db"}
    return urls[request.param], None


@pytest.fixture(scope="module")
def store(address: Address) -> Iterator[StateStore]:
    """A store that the module's tests share."""
    with open_states(*address) as opened:
        yield opened


def state(agent_id: str, **data: object) -> AgentState:
    """A state with values of many types."""
    return AgentState(
        agent_id,
        session_id="s-1",
        request_id="r-1",
        status="working",
        messages=[{"role": "user", "content": "\U0001f600"}],
        data={"at": datetime(2026, 1, 2, tzinfo=UTC), "price": Decimal("1.10"), **data},
    )


def test_the_last_saved_state_is_loaded(store: StateStore, address: Address) -> None:
    """Equal in every field and type, and in another instance of the store, too."""
    for number in range(3):
        saved = state("kept", number=number, large=b"x" * 100_000 * number)
        store.save(saved)
        assert store.load("kept") == saved
    with open_states(*address) as other:
        assert other.load("kept") == saved


def test_a_deleted_state_is_gone(store: StateStore) -> None:
    """Deleting it twice, or an agent that never was, changes nothing."""
    store.save(state("gone"))
    for _ in range(2):
        store.delete("gone")
        with pytest.raises(AgentNotFound, match="gone"):
            store.load("gone")
    store.delete("never")
    store.save(state("gone", again=True))
    assert store.load("gone").data["again"] is True


def test_states_are_kept_apart_and_listed(store: StateStore) -> None:
    """Whatever their ids look like."""
    names = ["a/b", "a//b", "..", "A", "a", "%2e", "\u00e9" * 256, " "]
    for name in names:
        store.save(state(name, name=name))
    assert {store.load(name).data["name"] for name in names} == set(names)
    found = list(store.agents())
    assert len(found) == len(set(found)) and set(names) <= set(found)


def test_an_unusable_state_is_refused(store: StateStore) -> None:
    """The former one stays."""
    store.save(state("sound"))
    broken = state("sound")
    broken.status = ""
    with pytest.raises(InvalidState):
        store.save(broken)
    assert store.load("sound").status == "working"


def test_a_state_that_could_not_be_loaded_is_not_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    """The former one stays."""
    states = TierStates(open_tier("memory:"))
    states.save(AgentState("a", session_id="s", status="small"))
    monkeypatch.setattr("headwater.states.LIMIT_BYTES", 10_000)
    with pytest.raises(TooLarge, match="the state of agent 'a'"):
        states.save(AgentState("a", session_id="s", status="large", data={"text": "x" * 10_000}))
    assert states.load("a").status == "small"
