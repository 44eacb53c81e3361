"""A slow broker gets no more requests than a fast one, and a dead one is still replaced."""

from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from headwater import Config
from headwater.kafka import clients
from headwater.kafka.consume import reader, scanner
from headwater.kafka.health import leaders, round_trips
from headwater.kafka.health.round_trips import REQUEST_TIMEOUT_S, RoundTrips
from tests.support.metadata import cluster_metadata


class Connection:
    """A client of a broker that needs `delay_s` for each request, and serves them in turn."""

    def __init__(self):
        self.now = self.free_s = 1000.0
        self.delay_s = 0.001
        self.requests = []
        self.repeated = 0
        self._ends = {}

    def sleep(self, seconds):
        self.now += seconds

    def _request(self, kind, timeout):
        self.requests.append(kind)
        self.repeated += self.now < self._ends.get(kind, 0)
        self._ends[kind] = self.free_s = max(self.free_s, self.now) + self.delay_s
        if self.free_s > self.now + timeout:
            self.now += timeout
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        self.now = self.free_s

    def list_topics(self, topic, timeout):
        self._request("metadata", timeout)
        return cluster_metadata(topic)

    def offsets_for_times(self, places, timeout):
        self._request("offsets", timeout)
        return [TopicPartition("events", 0, 7)]


@pytest.fixture
def broker(monkeypatch):
    made = Connection()
    clock = SimpleNamespace(monotonic=lambda: made.now, sleep=made.sleep)
    for module in (leaders, round_trips, scanner):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(round_trips, "_clusters", {})
    monkeypatch.setattr(clients, "Consumer", lambda *_, **__: made)
    return made


def write(broker, search, seconds):
    """Wait for an acknowledgement that takes so long."""
    began = broker.now
    while broker.now < began + seconds:
        search.waited("events", broker.now - began)
        broker.sleep(0.01)
    search.answered(broker.now - began)


@pytest.mark.parametrize("delay_s", [0.1, 0.3, 1.0, 2.5])
def test_a_broker_that_becomes_slow_is_asked_again_once_at_most(broker, delay_s):
    reading = reader.Reader(Config(bootstrap_servers="none:1"), {})
    assert reading.end("events", 0) == 7
    broker.delay_s, broker.requests = delay_s, []
    assert [reading.end("events", 0) for _ in range(20)] == [7] * 20
    assert broker.repeated == 0
    assert len(broker.requests) <= 20 + 4


@pytest.mark.parametrize("metadata_s", [0.001, 0.3], ids=["slow writes", "slow requests"])
def test_writers_stop_searching_once_slowness_is_usual(broker, metadata_s):
    search = leaders.LeaderSearch(broker, RoundTrips())
    for _ in range(50):
        write(broker, search, 0.01)
    broker.delay_s = metadata_s
    for _ in range(3):
        write(broker, search, 0.3)
    assert broker.repeated == 0
    broker.requests.clear()
    for _ in range(50):
        write(broker, search, 0.3)
    assert broker.requests == []


def test_silence_is_answered_by_searches_that_back_off(broker):
    search = leaders.LeaderSearch(broker, RoundTrips())
    write(broker, search, 0.01)
    write(broker, search, 1)
    early = len(broker.requests)
    write(broker, leaders.LeaderSearch(broker, RoundTrips()), 10)
    assert early >= 8
    assert len(broker.requests) - early < 5 * early


def test_an_unanswered_search_is_not_repeated_before_the_client_disconnects(broker):
    broker.delay_s = 100
    write(broker, leaders.LeaderSearch(broker, RoundTrips()), 2.5 * REQUEST_TIMEOUT_S)
    assert len(broker.requests) == 3


def test_a_reader_without_a_connection_waits_only_briefly_in_each_call(broker):
    def fail(_, timeout):
        waits.append(timeout)
        broker.sleep(timeout)
        if len(waits) == 8:
            del broker._request
        raise KafkaException(KafkaError(KafkaError._TRANSPORT))

    reading, waits = reader.Reader(Config(bootstrap_servers="none:1"), {}), []
    reading.end("events", 0)
    broker._request = fail
    assert reading.end("events", 0) == 7
    assert max(waits[2:]) < 0.5


def test_each_broker_has_its_own_estimate(broker):
    trips = RoundTrips()
    assert (trips.slowest(), trips.patience_s(0.05)) == (None, 0.05)
    trips.note(1, 0.001)
    trips.note(2, 0.2)
    assert trips.slowest() == (2, 0.2)
    assert trips.patience_s(0.05, broker=1) < 0.06 < 0.4 < trips.patience_s(0.05)
    broker.sleep(61)
    assert trips.slowest() is None
    assert trips.patience_s(0.05) > 0.4  # nothing newer is known
    trips.note(1, 0.001)
    assert trips.patience_s(0.05) < 0.06  # the other one may be gone


def test_a_timeout_lengthens_waits_for_a_while_and_is_no_round_trip(broker):
    trips = RoundTrips()
    trips.note(1, 0.001)
    trips.note_timeout(0.5)
    assert trips.patience_s(0.05) > 1
    assert trips.slowest() == (1, 0.001)
    for _ in range(100):
        trips.note(1, 0.001)
    assert trips.patience_s(0.05) < 0.06


@pytest.mark.parametrize("first_trips", [1, 4, 16], ids=["connected", "plain", "TLS and a login"])
def test_the_time_to_connect_lengthens_waits_and_is_no_round_trip(broker, first_trips):
    trips = RoundTrips()
    for measured in (None, (2, 0.06)):
        known = leaders.KnownLeaders(trips)
        for each in (1, 2):
            known.answered(each, first_trips * 0.06)
        assert trips.slowest() == measured
        assert trips.patience_s(0) > first_trips * 0.02
        known.answered(2, 0.06, requests=2)
        assert trips.slowest() == (2, 0.06)
    broker.sleep(61)
    leaders.KnownLeaders(trips).answered(2, first_trips * 0.06)
    assert trips.slowest() is None


@pytest.mark.parametrize(
    ("both_s", "usual_s"), [(0.01, 0.01), (0.06, 0.06), (0.12, 0.06), (1, 0.5)]
)
def test_two_requests_take_one_round_trip_or_two(broker, both_s, usual_s):
    trips = RoundTrips()
    trips.note(1, 0.06)
    for _ in range(200):
        trips.note(1, both_s, requests=2)
    assert trips.slowest() == (1, pytest.approx(usual_s))


def test_the_two_requests_for_a_range_share_the_round_trip_to_a_distant_broker(broker):
    def both(_, timeout):
        broker._request("offsets", timeout)
        return 0, 7

    broker.delay_s, broker.get_watermark_offsets = 0.06, both
    reading = reader.Reader(config := Config(bootstrap_servers="none:1"), {})
    for _ in range(20):
        assert reading.range("events", 0) == (0, 7)
    assert round_trips.round_trips_of(config).slowest() == (1, pytest.approx(0.06))
