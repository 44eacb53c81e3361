"""A client is stranded only if it has no broker while a new one has."""

import itertools
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater.kafka import stranded

UP, DOWN, SLOW = None, KafkaError._TRANSPORT, KafkaError._TIMED_OUT


def client(*answers):
    answers = itertools.chain(answers, itertools.repeat(answers[-1]))

    def list_topics(topic, timeout):
        if (code := next(answers)) is not None:
            raise KafkaException(KafkaError(code))

    return SimpleNamespace(list_topics=list_topics)


@pytest.mark.parametrize(
    ("own", "new", "found_after_s"),
    [
        ([DOWN], [UP], 16),
        ([DOWN], [DOWN, DOWN, SLOW], 20),
        ([DOWN], [DOWN], None),
        ([DOWN, DOWN, DOWN, UP], [UP], None),
        ([SLOW], [UP], None),
    ],
    ids=["stranded", "after an outage", "outage", "reconnects later", "slow brokers"],
)
def test_when_a_client_is_found_stranded(own, new, found_after_s, monkeypatch):
    now_s = 0
    monkeypatch.setattr(stranded, "time", SimpleNamespace(monotonic=lambda: now_s))
    check, checked = stranded.StrandedCheck(lambda: client(*new), "topic"), client(*own)
    while now_s < 100 and not check.finds(checked):
        now_s += 1
    assert now_s == (found_after_s or 100)
