"""Calls side by side, reads in lockstep, and renewals."""

import threading
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest

from headwater import Unavailable
from headwater.concurrency.renewal import Renewal
from headwater.concurrency.threads import current_caller, together
from headwater.config import Config
from headwater.errors import TopicsReplaced
from headwater.kafka.consume import overlap
from headwater.kafka.consume.overlap import across_partitions, current_lockstep
from headwater.kafka.health import round_trips
from headwater.kafka.health.round_trips import RoundTrips
from headwater.kafka.topics import guard


def fail(text):
    raise Unavailable(text)


def test_calls_run_side_by_side_for_their_caller():
    barrier = threading.Barrier(2, timeout=30)

    def call(number):
        barrier.wait()
        return number, current_caller()

    me = threading.current_thread()
    assert together(partial(call, 1), partial(call, 2)) == ((1, me), (2, me))


def test_the_first_error_in_order_is_raised_after_all_have_ended():
    ended = []
    with pytest.raises(Unavailable, match="one"):
        together(partial(fail, "one"), partial(fail, "two"), partial(ended.append, 3))
    assert ended == [3]


class Brokers:
    def __init__(self):
        self.requests = []

    def answer(self, topic, asked):
        self.requests.append((topic, sorted(asked)))
        return fail("down") if topic == "down" else {p: 10 * p for p in asked if p}

    def read(self, topic, partition):
        return current_lockstep().share(self.answer, topic, partition, None)


def test_partitions_share_each_request_also_of_nested_and_longer_calls(monkeypatch):
    monkeypatch.setattr(overlap, "_GATHER_S", 60)
    brokers = Brokers()

    def call(p):
        both = overlap.overlap(True, *[partial(brokers.read, "index", p)] * 2)
        return [*both, *(brokers.read("events", p) for _ in range(p))]

    found = across_partitions(True, *(partial(call, p) for p in range(3)))
    assert found == [[None] * 2, [10] * 3, [20] * 4]
    assert brokers.requests == [*[("index", [0, 1, 2])] * 2, ("events", [1, 2]), ("events", [2])]


def test_a_call_that_waits_for_the_lock_of_another_stalls_no_read():
    brokers, lock = Brokers(), threading.Lock()

    def call(p):
        with lock:
            return brokers.read("index", p)

    assert across_partitions(True, partial(call, 1), partial(call, 2)) == [10, 20]


def test_a_failed_request_is_not_repeated_for_each_partition(monkeypatch):
    monkeypatch.setattr(overlap, "_GATHER_S", 60)
    brokers = Brokers()
    with pytest.raises(Unavailable):
        across_partitions(True, *(partial(brokers.read, "down", p) for p in range(100)))
    assert len(brokers.requests) == 1


def test_a_few_slow_answers_do_not_make_brokers_distant():
    trips, judged = RoundTrips(), []
    for seconds in [0.001, *[0.2] * 8, 0.001]:
        trips.note(1, seconds)
        judged.append(trips.is_distant)
    assert judged == [False] * 8 + [True, False]


def test_a_busy_process_that_has_had_a_fast_answer_stays_near(monkeypatch):
    trips, judged = RoundTrips(), []
    for now_s, seconds in (0, 0.001), (30, 0.01), (61, 0.01):
        monkeypatch.setattr(round_trips, "time", Mock(monotonic=Mock(return_value=now_s)))
        monkeypatch.setattr(round_trips, "_DISTANT_S", 0.004)
        for _ in range(8):
            trips.note(1, seconds)
        judged.append(trips.is_distant)
    assert judged == [False, False, True]


@pytest.mark.parametrize("renewal", ["answered", "unanswered", "failed", "doubted"])
def test_only_an_answer_that_is_not_doubted_renews_the_ids_of_topics(monkeypatch, renewal):
    clock, answers = Mock(return_value=0.0), [Future(), Future()]
    answers[1].set_result("another")
    if renewal == "failed":
        answers[0].set_exception(Unavailable("down"))
    elif renewal != "unanswered":
        answers[0].set_result("id")

    def ask_ids(*_):
        if renewal == "doubted":
            checked.doubt()
        return {"events": answers.pop(0)}

    monkeypatch.setattr(guard, "suspended_clock", clock)
    monkeypatch.setattr(guard, "ask_ids", ask_ids)
    monkeypatch.setattr(guard, "_DOUBTING_S", 0)
    checked = guard.TopicGuard(
        Config(bootstrap_servers="none.invalid:9092", node_id="n"), {"events": "id"}
    )
    checked._admin = Mock()
    checked.attach(clock)
    clock.return_value = 1.0
    checked.renew_soon()
    checked._renewal.close(30)
    clock.return_value = 2.1
    with nullcontext() if renewal == "answered" else pytest.raises(TopicsReplaced):
        checked.check()
    assert len(answers) == (renewal == "answered")


def test_a_short_distance_is_measured_again_and_a_new_client_does_not_hide_it():
    trips, unsure = RoundTrips(), []
    trips.note_guess(1, 0.02)
    assert trips.is_distance_unsure
    for _ in range(4):
        trips.note(1, 0.035)
        trips.note_guess(1, 0.002)
        unsure.append(trips.is_distance_unsure)
    assert (trips.is_distant, unsure) == (True, [True] * 3 + [False])


def test_one_renewal_at_a_time_begins_at_half_of_the_lifetime(monkeypatch):
    renewal, answered, begun = Renewal(10), threading.Event(), []

    def call_at(now_s):
        monkeypatch.setattr("headwater.concurrency.renewal.suspended_clock", lambda: now_s)
        renewal.start_if_due(now_s, lambda: (begun.append(now_s), answered.wait(30), fail("down")))

    for now_s in (4, 5, 20):
        call_at(now_s)
    answered.set()
    for now_s in (21, 22):
        renewal._thread.join()
        call_at(now_s)
    renewal.close(30)
    call_at(99)
    assert begun == [5, 21]
