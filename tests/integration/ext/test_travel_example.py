"""The travel example: in memory, and by its one command. See also tests/fault/test_travel.py."""

import time
from http import HTTPStatus
from importlib import import_module

import httpx
import pytest
from openai import AsyncOpenAI

import headwater
from examples.mock_server import mock_server
from examples.travel.mocks import MockSuppliers, travel_agent
from headwater.testing import Harness, crash_at_every_point
from tests.support.processes import programs

BOOKED = ["book flight", "book hotel", "book car"]
REFUNDED = ["book flight", "book hotel", "refund hotel", "refund flight"]
SOLD_OUT = "The car is sold out, so all other bookings were refunded."


@pytest.fixture
def suppliers(monkeypatch):
    with (server := MockSuppliers()).serving() as url:
        monkeypatch.setenv("SUPPLIERS_URL", url)
        yield server


@pytest.fixture
def kinds(monkeypatch, suppliers):
    with mock_server(travel_agent) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        agents = import_module("examples.travel.agents")
        client = httpx.AsyncClient(verify=False, trust_env=False)  # loading certificates is slow
        monkeypatch.setattr(agents.model, "llm", AsyncOpenAI(http_client=client))
        yield agents.chat, agents.search


def ask(harness, city):
    harness.start("chat-1", kind="chat")
    [question] = harness.hw.call("chat-1", f"To {city}.", topic="user")["__interrupt__"]
    return question


def results(harness):
    return [each["content"] for each in harness.state("chat-1").messages if each["role"] == "tool"]


def ledger(suppliers):
    return [f"{action} {receipt['item']}" for action, receipt in suppliers.ledger]


@pytest.mark.parametrize(
    ("city", "answer", "calls", "states"),
    [
        ("Lisbon", "Booked for Lisbon: flight, hotel, car.", BOOKED, ["booked"] * 3),
        ("Lisbon", "The trip was not approved.", [], []),
        ("Venice", SOLD_OUT, REFUNDED, ["refunded", "refunded", "sold out"]),
    ],
    ids=["booked", "declined", "sold out"],
)
def test_a_trip_is_booked_whole_or_not_at_all(kinds, suppliers, city, answer, calls, states):
    with Harness(*kinds) as harness:
        assert harness.hw.call("chat-1", bool(calls), topic=ask(harness, city)["id"]) == answer
        assert harness.hw.call("chat-1", "Thanks.", topic="user") == "A trip needs a destination."
        bookings = ["assistant", "tool", "tool", "tool"] if calls else []
        roles = [each["role"] for each in harness.state("chat-1").messages]
        assert roles == ["user", *bookings, "assistant", "user", "assistant"]
        assert results(harness) == states
    assert ledger(suppliers) == calls


def test_an_unanswered_question_books_nothing(kinds, suppliers):
    with Harness(*kinds) as harness:
        assert [offer.euros for offer in ask(harness, "Lisbon")["value"]] == [320, 540, 150]
        harness.advance("1d")
        assert harness.state("chat-1").messages[-1]["content"] == "The trip was not approved."
    assert not suppliers.ledger


def test_the_chat_answers_while_all_suppliers_are_down(kinds, suppliers):
    suppliers.respond = lambda *_: (HTTPStatus.SERVICE_UNAVAILABLE, None)
    with Harness(*kinds, retry=True) as harness:
        harness.start("chat-1", kind="chat")
        answer = harness.hw.call("chat-1", "To Lisbon.", topic="user", timeout=60)
        assert answer == "No supplier made an offer in time."


def test_the_suppliers_keep_duplicates_and_refuse_what_a_lookup_has_overtaken(suppliers):
    booking, sent_ns = {"reference": "r", "item": "hotel", "city": "Lisbon"}, time.time_ns() - 1
    assert suppliers.respond("lookup", {"action": "book", "reference": "r"}, sent_ns) == (200, None)
    assert suppliers.respond("book", booking, sent_ns) == (408, None)
    for _ in range(2):
        suppliers.respond("book", booking, time.time_ns())
    assert ledger(suppliers) == ["book hotel"] * 2


@pytest.mark.long
def test_accounts_are_exact_wherever_the_node_dies(kinds, suppliers):
    def scenario(harness):
        suppliers.ledger.clear()
        assert harness.hw.call("chat-1", True, topic=ask(harness, "Venice")["id"]) == SOLD_OUT
        assert ledger(suppliers) == REFUNDED
        assert results(harness) == ["refunded", "refunded", "sold out"]

    assert crash_at_every_point(scenario, *kinds) > 30


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(600)
def test_one_command_starts_everything(tmp_path):
    unset = "HEADWATER_BOOTSTRAP_SERVERS", "HEADWATER_NODE_ID", "OPENAI_API_KEY", "OPENAI_BASE_URL"
    with programs(headwater.Config(bootstrap_servers="unused", partitions=1), tmp_path) as run:
        example = run.start("all", "examples.travel", [], **dict.fromkeys(unset, ""))
        example.await_status(0, 300)
    answers = {
        "Booked for Lisbon: flight, hotel, car.",
        SOLD_OUT,
        "Booked for Oslo: flight, hotel.",
    }
    assert answers <= set(example.log.read_text().splitlines())
