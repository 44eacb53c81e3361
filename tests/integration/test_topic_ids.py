"""Asking for a topic's id keeps no memory, although the Kafka client leaks each one."""

import gc
import sys
from concurrent.futures import Future, wait
from types import SimpleNamespace

import pytest
from confluent_kafka import Uuid

from headwater.kafka import clients
from headwater.kafka.health.memory import ReferenceLeak
from headwater.kafka.topics import identity


def _kept_ids():
    gc.collect()
    return sum(type(each) is Uuid for each in gc.get_objects())


@pytest.mark.slow
def test_no_id_is_kept_even_if_its_answer_is_never_read(hw):
    admin, topics = clients.admin(hw.config), [hw.config.topic(n) for n in ("events", "index")]
    before = _kept_ids()
    for _ in range(30):
        assert identity.id_by_full_name(admin, hw.config, topics[0])
        wait(identity.ask_ids(admin, hw.config, topics).values())
    assert _kept_ids() - before < 10  # the client's guard may have an answer under way


def test_an_id_has_the_text_that_the_client_gives_it():
    held = [Uuid(1, 2)] * 2  # one further reference would be taken for the leaked one
    assert identity._take_id(SimpleNamespace(topic_id=held[0])) == "AAAAAAAAAAEAAAAAAAAAAg"


def test_the_ids_of_a_mended_client_are_left_alone():
    leak, held = ReferenceLeak("2.16.2"), Uuid(3, 4)
    leak.free([Uuid(1, 2)])
    references = sys.getrefcount(held)
    leak.free([held])
    after = sys.getrefcount(held)
    assert after == references


def test_an_id_that_an_unknown_release_still_uses_is_not_freed():
    held = Uuid(3, 4)
    references = sys.getrefcount(held)
    ReferenceLeak("99.0.0").free([held])
    after = sys.getrefcount(held)
    assert after == references


def test_an_unreadable_answer_does_not_leave_its_caller_waiting():
    asked, answer = Future(), Future()
    answer.set_result(object())
    identity._pass_id(asked, answer)
    assert isinstance(asked.exception(0), AttributeError)
