"""A client is stranded only if it has no broker while a new one has."""

import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater import Config, Unavailable
from headwater.console import sources
from headwater.kafka.consume import offset_survey
from headwater.kafka.health import stranded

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


def test_the_client_that_it_is_compared_with_may_be_stranded_too(monkeypatch):
    now_s, new = 0, iter([client(DOWN), client(UP)])
    monkeypatch.setattr(stranded, "time", SimpleNamespace(monotonic=lambda: now_s))
    check = stranded.StrandedCheck(lambda: next(new), "topic")
    while now_s < 100 and not check.finds(client(DOWN)):
        now_s += 1
    assert now_s == 36


def test_a_survey_that_needs_every_answer_has_its_client_checked(monkeypatch):
    monkeypatch.setattr(offset_survey, "list_offsets", Mock(side_effect=Unavailable("no broker")))
    offsets = offset_survey.OffsetSurvey(
        Config(bootstrap_servers="127.0.0.1:1"), Mock(), soon_s=None
    )
    with pytest.raises(Unavailable):
        offsets.ends("events", [0])
    offsets.admin.replace_if_stranded.assert_called_once()


def test_the_console_discards_a_client_whose_request_failed(monkeypatch):
    monkeypatch.setattr(sources.clients, "admin", connect := Mock())
    monkeypatch.setattr(sources, "source_lags", Mock(side_effect=Unavailable("no broker")))
    reads = sources.SourceReads(Mock(), Mock())
    for _ in range(2):
        with pytest.raises(Unavailable):
            reads._group_lags()
    assert connect.call_count == 2
