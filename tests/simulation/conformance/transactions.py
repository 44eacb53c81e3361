"""Questions about transactions: fencing, time limits, and what readers see."""

from __future__ import annotations

from typing import Any

from confluent_kafka import TopicPartition

from tests.simulation.conformance.asking import PATIENCE_S, Kafka, outcome, send, until
from tests.simulation.conformance.writing import note


def begun(kafka: Kafka, name: str, **properties: Any) -> Any:
    """A producer with an open transaction."""
    producer = kafka.producer(transactional_id=name, **properties)
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    return producer


def ends(kafka: Kafka, topic: str, level: str = "read_committed") -> Any:
    """The offsets between which readers of a level may read."""
    consumer = kafka.consumer(isolation_level=level)
    return consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=PATIENCE_S)


def an_open_transaction_hides_all_that_follows(kafka: Kafka) -> Any:
    topic = kafka.topic()
    kafka.write(topic, "a")
    send(begun(kafka, topic), topic, "open")
    kafka.write(topic, "b")
    levels = ("read_committed", "read_uncommitted")
    return [(ends(kafka, topic, each), kafka.read(topic, isolation_level=each)) for each in levels]


def a_marker_takes_an_offset_in_each_partition_written_to(kafka: Kafka) -> Any:
    topic, other = kafka.topic(), kafka.topic()
    producer = begun(kafka, topic)
    send(producer, topic, "a", "b")
    producer.commit_transaction(PATIENCE_S)
    producer.begin_transaction()
    producer.commit_transaction(PATIENCE_S)
    until(lambda: ends(kafka, topic)[1] == 3)
    return kafka.read(topic), ends(kafka, other)


def aborted_records_are_read_only_uncommitted(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic)
    send(producer, topic, "a")
    producer.abort_transaction(PATIENCE_S)
    until(lambda: ends(kafka, topic)[1] == 2)
    return kafka.read(topic), kafka.read(topic, isolation_level="read_uncommitted")


def a_successor_aborts_what_was_open_and_fences_its_writer(kafka: Kafka) -> Any:
    topic = kafka.topic()
    old = begun(kafka, topic)
    send(old, topic, "open")
    new = kafka.producer(transactional_id=topic)
    new.init_transactions(PATIENCE_S)
    until(lambda: ends(kafka, topic)[1] == 2)
    return [
        kafka.read(topic),
        outcome(lambda: old.commit_transaction(PATIENCE_S)),
        outcome(old.begin_transaction),
        outcome(lambda: old.produce(topic, "late", partition=0)),
        outcome(lambda: old.abort_transaction(PATIENCE_S)),
    ]


def a_fenced_writer_learns_it_while_it_flushes(kafka: Kafka) -> Any:
    """The client runs the record's callback while the fatal error is set. Whether the interpreter
    notices that depends on the callback's code, so the flush raises either error.
    """
    topic = kafka.topic()
    old = begun(kafka, topic)
    send(old, topic, "open")
    kafka.producer(transactional_id=topic).init_transactions(PATIENCE_S)
    old.produce(topic, "late", partition=0, on_delivery=note([]))
    has_raised = outcome(lambda: old.flush(5)) in ("SystemError", ["_FENCED", "fatal"])
    return has_raised, outcome(lambda: old.commit_transaction(PATIENCE_S))


def a_writer_that_was_fenced_while_idle_can_still_begin(kafka: Kafka) -> Any:
    topic = kafka.topic()
    old = kafka.producer(transactional_id=topic)
    old.init_transactions(PATIENCE_S)
    kafka.producer(transactional_id=topic).init_transactions(PATIENCE_S)
    return [
        outcome(old.begin_transaction),
        outcome(lambda: old.produce(topic, "x", partition=0)),
        outcome(lambda: old.commit_transaction(PATIENCE_S)),
    ]


def a_transaction_that_lasts_too_long_is_aborted_and_fences_its_writer(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic, transaction_timeout_ms=1000, message_timeout_ms=1000)
    send(producer, topic, "slow")
    until(lambda: ends(kafka, topic)[1] == 2)
    return [
        kafka.read(topic),
        outcome(lambda: producer.commit_transaction(PATIENCE_S)),
        outcome(lambda: producer.abort_transaction(PATIENCE_S)),
        outcome(producer.begin_transaction),
    ]


def a_transaction_can_begin_right_after_another(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic, retry_backoff_ms=2)
    found = []
    for number in range(5):
        found += send(producer, topic, str(number))
        producer.commit_transaction(PATIENCE_S)
        producer.begin_transaction()
    return found


def a_commit_sends_and_reports_what_is_queued(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic, linger_ms=100)
    found: list[Any] = []
    producer.produce(topic, "a", partition=0, on_delivery=note(found))
    committed = outcome(lambda: producer.commit_transaction(PATIENCE_S))
    until(lambda: ends(kafka, topic)[1] == 2)
    return committed, found, kafka.read(topic)


def an_abort_discards_what_is_queued(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic, linger_ms=100)
    found: list[Any] = []
    producer.produce(topic, "a", partition=0, on_delivery=note(found))
    aborted = outcome(lambda: producer.abort_transaction(PATIENCE_S))
    producer.begin_transaction()
    return aborted, found, send(producer, topic, "b"), outcome(producer.commit_transaction)


def a_purge_before_an_abort_costs_the_next_transaction(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic, linger_ms=100)
    send(producer, topic, "a")
    producer.produce(topic, "purged", partition=0)
    producer.purge()
    producer.abort_transaction(PATIENCE_S)
    found = []
    for value in ("b", "c"):
        producer.begin_transaction()
        send(producer, topic, value)
        found.append(outcome(lambda: producer.commit_transaction(PATIENCE_S)))
        if found[-1] is not None:
            producer.abort_transaction(PATIENCE_S)
    return found


def calls_out_of_turn_are_refused(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = kafka.producer(transactional_id=topic)
    found = [outcome(producer.begin_transaction)]
    producer.init_transactions(PATIENCE_S)
    found += [
        outcome(lambda: producer.produce(topic, "a", partition=0)),
        outcome(lambda: producer.commit_transaction(PATIENCE_S)),
        outcome(lambda: producer.abort_transaction(PATIENCE_S)),
        outcome(lambda: producer.init_transactions(5)),
    ]
    producer.begin_transaction()
    found += [outcome(producer.begin_transaction), outcome(lambda: producer.init_transactions(5))]
    return found


def a_record_that_fails_leaves_nothing_but_to_abort(kafka: Kafka) -> Any:
    topic = kafka.topic(max_message_bytes="2000")
    producer = begun(kafka, topic)
    return [
        send(producer, topic, "x" * 3000),
        outcome(lambda: producer.commit_transaction(PATIENCE_S)),
        outcome(lambda: producer.produce(topic, "a", partition=0)),
        outcome(lambda: producer.abort_transaction(PATIENCE_S)),
        outcome(producer.begin_transaction),
    ]


def closing_a_producer_aborts_its_transaction(kafka: Kafka) -> Any:
    topic = kafka.topic()
    producer = begun(kafka, topic)
    send(producer, topic, "open")
    closed = outcome(producer.close)
    until(lambda: ends(kafka, topic)[1] == 2)
    return closed, kafka.read(topic)


def a_successor_has_to_wait_until_the_abort_is_complete(kafka: Kafka) -> Any:
    topic = kafka.topic()
    send(begun(kafka, topic), topic, "open")
    new = kafka.producer(transactional_id=topic)
    # The error's name depends on whether the coordinator has answered within the timeout.
    _, *flags = outcome(lambda: new.init_transactions(0.01))
    return flags, outcome(lambda: new.init_transactions(PATIENCE_S))
