"""The travel example, 30 ms from Kafka: failing refunds, two kills, a deploy and a cancellation.

Each fault has a fifth of the trips, which the mocks hold in the middle of their calls. A trip's id
is its city, so the accounts do not depend on the references that its agent draws.
HEADWATER_TRIPS sets their number, a multiple of 20, and HEADWATER_TRIPS_MS the delay.
"""

import os
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from http import HTTPStatus

import pytest

import headwater
from examples.mock_server import mock_server
from examples.travel.mocks import EUROS, MockSuppliers, travel_agent
from examples.travel.suppliers import Offer
from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.processes import count_down, eventually, programs
from tests.support.receiver import receiving
from tests.support.relay import Relay

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]

TRIPS = int(os.environ.get("HEADWATER_TRIPS") or 200)
PATIENCE_S, SEARCH_TIMEOUT = 120, "30s"
FIRST_RELEASE = ["examples.travel.agents"]
SECOND_RELEASE = [f"tests.support.travel_insured:{kind}" for kind in ("chat", "search")]
BOOKED = ["book flight", "book hotel", "book car"]
REFUNDED = ["book flight", "book hotel", "refund hotel", "refund flight"]
SOLD_OUT = "The car is sold out, so all other bookings were refunded."


class Gate:
    """Holds each trip at its point, the first time that it comes there."""

    def __init__(self):
        self.points, self.held, self.opened = {}, set(), threading.Event()

    def add(self, trips, point):
        self.points |= dict.fromkeys(trips, point)

    def reach(self, trip, point):
        if self.points.get(trip) == point and trip not in self.held:
            self.held.add(trip)
            self.opened.wait(3 * PATIENCE_S)

    def await_held(self):
        count_down(lambda: len(self.points) - len(self.held), PATIENCE_S, "the calls are held")


class FaultySuppliers(MockSuppliers):
    """A request can hang or fail at two points, such as `before book car` and `after book car`."""

    def __init__(self):
        super().__init__()
        self.gate = Gate()
        self.failures = Counter()
        """How many more requests fail, by trip and point."""
        self.lookups = defaultdict(list)
        """By trip: whether each of its lookups found a receipt."""
        self._trips = {}

    def respond(self, action, body, sent_ns):
        if action == "lookup":
            status, found = super().respond(action, body, sent_ns)
            self.lookups[self._trips.get(body["reference"])].append(found is not None)
            return status, found
        trip, call = body["city"], f"{action} {body['item']}"
        self._trips[body.get("reference")] = trip
        if self._passes(trip, f"before {call}"):
            response = super().respond(action, body, sent_ns)
            if self._passes(trip, f"after {call}"):
                return response
        return HTTPStatus.SERVICE_UNAVAILABLE, None

    def _passes(self, trip, point):
        self.gate.reach(trip, point)
        self.failures[trip, point] -= 1
        return self.failures[trip, point] < 0

    def model(self, messages):
        """The mock model, which has the point `answer` after its first word."""

        def tokens():
            first, _, rest = reply["content"].partition(" ")
            yield first
            self.gate.reach(messages[0]["content"].removeprefix("To "), "answer")
            yield f" {rest}"

        reply = travel_agent(messages)
        return reply | {"content": tokens()} if messages[-1]["role"] == "system" else reply

    def accounts(self):
        found = defaultdict(list)
        for action, receipt in self.ledger:
            found[receipt["city"]].append(f"{action} {receipt['item']}")
        return found


class Agency:
    """The nodes, the customers, and the ledger that each trip must have in the end."""

    def __init__(self, hw, run, suppliers, alerts, customers, environment):
        self.hw, self.suppliers, self.alerts = hw, suppliers, alerts
        self._run, self._customers, self._environment = run, customers, environment
        self.nodes, self.expected, self.questions, self.answers = {}, {}, {}, {}

    def start_node(self, name, release=FIRST_RELEASE):
        words = ["-v", "node", "run", *release, "--no-supervise"]
        self.nodes[name] = self._run.start(name, "headwater", words, **self._environment)
        self.nodes[name].await_logged(" started at ")

    def new_gate(self):
        self.suppliers.gate = Gate()
        return self.suppliers.gate

    def trips(self, city, ledger):
        """A twentieth of all trips."""
        names = [f"{city}-{len(self.expected) + number}" for number in range(TRIPS // 20)]
        self.expected |= dict.fromkeys(names, ledger)
        return names

    def request(self, trips, **labels):
        def ask(trip):
            self.hw.start(trip, kind="chat", labels=labels)
            reply = self.hw.call(trip, f"To {trip}", topic="user", timeout=3 * PATIENCE_S)
            assert isinstance(reply, dict), reply
            return reply["__interrupt__"][0]

        self.questions |= {trip: self._customers.submit(ask, trip) for trip in trips}

    def approve(self, trips, is_approved=True):
        for trip in trips:
            topic = self.questions[trip].result(PATIENCE_S)["id"]
            self.answers[trip] = self._customers.submit(
                self.hw.call, trip, is_approved, topic=topic, timeout=3 * PATIENCE_S
            )

    def await_questions(self, trips):
        await_each(trips, lambda trip: self.questions[trip].done(), "the trips ask for approval")

    def check_answers(self, trips, text="Booked for {}: flight, hotel, car."):
        await_each(trips, lambda trip: self.answers[trip].done(), "the trips are answered")
        for trip in trips:
            assert self.answers[trip].result() == text.format(trip)
            said = [each["content"] for each in self.hw.get(trip, level="strong").state.messages]
            assert (said[0], said[-1]) == (f"To {trip}", text.format(trip))
            booked = sum(item in text.partition(":")[2] for item in EUROS)
            results = len(EUROS) if text == SOLD_OUT else booked
            assert len(said) == 2 + bool(results) + results

    def owners(self, trips):
        return {each.agent_id: each.head.node_id for each in self.hw.recover_many(trips)}

    def kill_during_calls(self, before, after, replacement):
        """Kill the node that has most of these calls, before or after they have taken effect."""
        self.suppliers.gate.await_held()
        owners, lookups = self.owners(before + after), self.suppliers.lookups
        owners = {trip: node for trip, node in owners.items() if not lookups[trip]}
        assert owners, "all calls have ended before the kill"
        [(victim, _)] = Counter(owners.values()).most_common(1)
        hit = [trip for trip, node in owners.items() if node == victim]
        self.nodes.pop(victim).kill()
        self.start_node(replacement)
        await_each(hit, lookups.get, "the interrupted calls are looked up")
        assert [lookups[trip][0] for trip in hit] == [trip in after for trip in hit]
        print(f"killed {victim} during {Counter(self.suppliers.gate.points[trip] for trip in hit)}")
        self.suppliers.gate.opened.set()

    def alerts_of(self, trip, status):
        posted = (alert for (alert,) in tuple(self.alerts.accepted))
        notes = (
            each["annotations"] for each in posted if f"agent:{trip}" in each["labels"].values()
        )
        return [
            each for each in notes if (each["alert"], each["status"]) == ("AgentFailing", status)
        ]


def await_each(trips, is_ready, what):
    def missing():
        return [trip for trip in trips if not is_ready(trip)]

    count_down(lambda: len(missing()), PATIENCE_S, lambda: f"{what}: {missing()}", 0.1)


def fail_refunds(agency):
    refused, unconfirmed = (agency.trips("Venice", REFUNDED) for _ in range(2))
    late, declined = agency.trips("Bergen", BOOKED[:2]), agency.trips("Lisbon", [])
    failures, stuck, gate = agency.suppliers.failures, refused[0], agency.new_gate()
    failures.update({(trip, "before refund hotel"): 2 for trip in refused})
    failures.update({(trip, "after refund flight"): 1 for trip in unconfirmed})
    failures[stuck, "before refund hotel"] = 1000
    gate.add(late, "before search car")
    agency.request(refused + unconfirmed + late + declined)
    agency.approve(refused + unconfirmed)
    agency.approve(declined, False)

    eventually(lambda: agency.alerts_of(stuck, "OPEN"), PATIENCE_S, "the undo raises an alert")
    print(alert := agency.alerts_of(stuck, "OPEN")[0])
    assert "undo:refund" in alert["description"]
    assert agency.suppliers.accounts()[stuck] == BOOKED[:2]
    failures[stuck, "before refund hotel"] = 0
    agency.check_answers(refused + unconfirmed, SOLD_OUT)
    assert all(agency.suppliers.lookups[trip][:2] == [False, False] for trip in refused)
    assert all(True in agency.suppliers.lookups[trip] for trip in unconfirmed)

    agency.approve(late)
    agency.check_answers(late, "Booked for {}: flight, hotel.")
    agency.check_answers(declined, "The trip was not approved.")
    gate.opened.set()
    eventually(lambda: agency.alerts_of(stuck, "RESOLVED"), PATIENCE_S, "the alert resolves")


def kill_during_bookings(agency):
    before, after, streaming, asking = (agency.trips("Lisbon", BOOKED) for _ in range(4))
    gate = agency.new_gate()
    gate.add(before, "before book hotel")
    gate.add(after, "after book hotel")
    gate.add(streaming, "answer")
    agency.request(trips := before + after + streaming + asking)
    agency.approve(before + after + streaming)
    agency.await_questions(asking)
    await_each(
        streaming,
        lambda trip: "Booked" in str(agency.hw.get(trip).state.data.get("stream")),
        "the drafts are visible",
    )
    agency.kill_during_calls(before, after, "n3")
    agency.approve(asking)
    agency.check_answers(trips)


def kill_during_refunds(agency):
    gate, before, after = agency.new_gate(), [], []
    for item in ("hotel", "flight"):
        for when, trips in (("before", before), ("after", after)):
            gate.add(added := agency.trips("Venice", REFUNDED), f"{when} refund {item}")
            trips.extend(added)
    agency.request(before + after)
    agency.approve(before + after)
    agency.kill_during_calls(before, after, "n4")
    agency.check_answers(before + after, SOLD_OUT)


def deploy(agency):
    """Only turns that begin after the deploy make its new call."""
    asking, booking = (agency.trips("Lisbon", BOOKED) for _ in range(2))
    refunding, gate = agency.trips("Venice", REFUNDED), agency.new_gate()
    gate.add(booking, "after book hotel")
    gate.add(refunding, "before refund hotel")
    agency.request(begun := asking + booking + refunding)
    agency.approve(booking + refunding)
    agency.await_questions(asking)
    gate.await_held()
    for old, new in zip(list(agency.nodes), ("n5", "n6"), strict=True):
        agency.start_node(new, SECOND_RELEASE)
        agency.nodes.pop(old).end(PATIENCE_S)
    await_each(booking + refunding, agency.suppliers.lookups.get, "the held calls are looked up")
    gate.opened.set()
    agency.request(later := agency.trips("Lisbon", ["book insurance", *BOOKED]))
    agency.approve(asking + later)
    agency.check_answers(asking + booking + later)
    agency.check_answers(refunding, SOLD_OUT)
    assert set(agency.owners(begun).values()) <= {"n5", "n6"}


def cancel_in_bulk(agency):
    """The held bookings have no `undo` yet. If one took effect, it must be refunded too."""
    searching, asking = (agency.trips("Lisbon", ["book insurance"]) for _ in range(2))
    before = agency.trips("Lisbon", ["book insurance", "book flight", "refund flight"])
    after = agency.trips("Lisbon", ["book insurance", *BOOKED, "refund car", *REFUNDED[2:]])
    gate = agency.new_gate()
    gate.add(searching, "before search car")
    gate.add(before, "before book hotel")
    gate.add(after, "after book car")
    agency.suppliers.failures.update({(trip, "after refund hotel"): 1 for trip in after})
    agency.request(asking + before + after, tour="cancelled")
    agency.approve(before + after)
    agency.await_questions(asking)
    agency.request(searching, tour="cancelled")
    gate.await_held()

    trips = searching + asking + before + after
    calls = [agency.questions[trip] for trip in searching]
    calls += [agency.answers[trip] for trip in before + after]
    assert not any(call.done() for call in calls)
    assert set(trips) <= set(agency.hw.cancel(labels={"tour": "cancelled"}, timeout=PATIENCE_S))
    await_each(before + after, agency.suppliers.lookups.get, "the held calls are looked up")
    gate.opened.set()
    await_each(trips, lambda trip: agency.hw.status(trip) == "cancelled", "the clean-ups end")
    for call in calls:
        assert isinstance(call.exception(PATIENCE_S), headwater.AgentCancelled)


@pytest.fixture
def agency(tmp_path):
    with ExitStack() as stack:
        enter, suppliers = stack.enter_context, FaultySuppliers()
        relay = enter(Relay())
        kafka = enter(LocalKafka(port=relay.broker, advertised=[relay.address]))
        relay.delay(far_s=float(os.environ.get("HEADWATER_TRIPS_MS") or 30) / 1000)
        config = fresh_config(kafka, profile="default")
        config = replace(config, bootstrap_servers=relay.address)
        environment = enter(mock_server(suppliers.model)) | {
            "SUPPLIERS_URL": enter(suppliers.serving()),
            "SEARCH_TIMEOUT": SEARCH_TIMEOUT,
            "XDG_DATA_HOME": str(tmp_path),
        }
        stack.callback(lambda: suppliers.gate.opened.set())  # noqa: PLW0108
        alerts, customers = enter(receiving()), enter(ThreadPoolExecutor(TRIPS))
        hw, run = enter(headwater.connect(config, types=[Offer])), enter(programs(config, tmp_path))
        for words in (["compact"], ["detect"], ["heal", "--webhook", alerts.url]):
            run.start(words[0], "headwater", ["-v", *words], **environment)
        yield Agency(hw, run, suppliers, alerts, customers, environment)


@pytest.mark.timeout(1200)
def test_each_booking_and_refund_takes_effect_once(agency):
    agency.start_node("n1")
    agency.start_node("n2")
    for fault in (fail_refunds, kill_during_bookings, kill_during_refunds, deploy, cancel_in_bulk):
        began_s = time.monotonic()
        fault(agency)
        print(f"{fault.__name__}: {time.monotonic() - began_s:.0f} s")

    def searching():
        return 3 * TRIPS - len(list(agency.hw.agents(kind="search", status=("done", "cancelled"))))

    count_down(searching, PATIENCE_S, "all searches have ended", 1)
    assert len(list(agency.hw.agents())) == 4 * TRIPS
    ledger = agency.suppliers.ledger
    assert agency.suppliers.accounts() == {
        k: calls for k, calls in agency.expected.items() if calls
    }
    assert all(("book", receipt) in ledger for _, receipt in ledger)
    print(f"{TRIPS} trips: {Counter(action for action, _ in ledger)}")
