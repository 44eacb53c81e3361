"""Reports without an offset, records that wait for a first one, and a partition's watermarks."""

from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, Message, TopicPartition

from headwater.kafka.offsets import watermarks
from headwater.kafka.produce.checked_producer import CheckedProducer

PROPERTIES = {"message.timeout.ms": 30_000, "queue.buffering.max.kbytes": 1}


class ManualProducer(list):
    """Its items are the values and callbacks of the records in flight."""

    def produce(self, topic, value, key, partition, callback, *_):
        self.append((value, callback))

    def answer(self, offset, error=None):
        self.pop(0)[1](error, Message(topic="t", partition=0, offset=offset))

    def values(self):
        return [value for value, _ in self]

    def poll(self, timeout):
        return 0


def sending(*values, **properties):
    client, errors = ManualProducer(), []
    producer = CheckedProducer(client, PROPERTIES | properties)
    for value in values:
        producer.produce(
            "t", value, None, 0, lambda error, _: errors.append(error and error.code())
        )
    return client, producer, errors


def test_records_wait_until_a_first_one_has_an_offset():
    client, producer, _ = sending(b"a", b"b", b"c")
    assert (client.values(), len(producer)) == ([b"a"], 3)
    client.answer(7)
    producer.produce("t", b"d", None, 0)
    assert client.values() == [b"b", b"c", b"d"]


def test_a_missing_offset_and_those_counted_from_it_are_errors():
    client, _, errors = sending(b"a", b"b", b"c", b"d", **{"transactional.id": "id"})
    for offset in (-1, 0, 1, 40):
        client.answer(offset)
    assert errors == [KafkaError._RETRY] * 3 + [None]


def test_held_records_share_a_refusal():
    client, producer, errors = sending(b"a", b"b")
    client.answer(-1, KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED))
    assert (errors, len(producer)) == ([KafkaError.TOPIC_AUTHORIZATION_FAILED] * 2, 0)


def test_a_newer_record_outlasts_the_timeout_of_the_first():
    client, _, errors = sending(b"a", b"b", b"c")
    client.answer(-1, KafkaError(KafkaError._MSG_TIMED_OUT))
    assert (errors, client.values()) == ([KafkaError._MSG_TIMED_OUT], [b"b"])


def test_a_report_that_a_signal_took_stalls_nothing():
    client, producer, _ = sending(b"a", b"b")
    client.clear()
    producer.poll(0)
    assert client.values() == [b"b"]


def test_held_records_are_bounded():
    with pytest.raises(BufferError):
        sending(b"a", b"b" * 600, b"c" * 600)


def test_a_partition_that_looks_empty_is_asked_for_its_start():
    consumer = Mock()
    consumer.get_watermark_offsets.return_value = (9, 9)
    consumer.offsets_for_times.return_value = [TopicPartition("t", 0, 2)]
    assert watermarks(consumer, TopicPartition("t", 0), 1) == (2, 9)
