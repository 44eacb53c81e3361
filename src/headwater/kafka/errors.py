"""Maps librdkafka's errors to Headwater's: the only boundary at which that happens."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from confluent_kafka import KafkaError, KafkaException

from headwater.errors import (
    AuthenticationFailed,
    ConfigError,
    Conflict,
    CorruptData,
    Fenced,
    HeadwaterError,
    RetryableError,
    SessionClosed,
    TerminalError,
    TopicMismatch,
    Unavailable,
)
from headwater.kafka.health.quotas import quota_clause

CLOSED = KafkaError(KafkaError._STATE, "this connection was closed")
NO_OFFSET = KafkaError(
    KafkaError._RETRY, "the record was reported without an offset, and may not be stored"
)
"""The error of such a report. librdkafka has no code for it, so it is known by its identity."""

_FENCED = frozenset(
    {
        KafkaError._FENCED,
        KafkaError.INVALID_PRODUCER_EPOCH,
        KafkaError.PRODUCER_FENCED,
        KafkaError.FENCED_INSTANCE_ID,
    }
)
# A member of a consumer group that has lost its partitions, or does not know yet that it has.
_REASSIGNED = frozenset(
    {
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError.FENCED_MEMBER_EPOCH,
        KafkaError.STALE_MEMBER_EPOCH,
    }
)
_TOPIC = frozenset(
    {
        KafkaError._UNKNOWN_TOPIC,
        KafkaError._UNKNOWN_PARTITION,
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError.TOPIC_EXCEPTION,
    }
)
_LOGIN = frozenset(
    {
        KafkaError._AUTHENTICATION,
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.UNSUPPORTED_SASL_MECHANISM,
        KafkaError.ILLEGAL_SASL_STATE,
    }
)
# librdkafka has the same codes for a login that was refused and for one that was interrupted.
_INTERRUPTED_LOGIN = re.compile(
    "transport failure|timed out|disconnected|too many connects|acquire SASL|no token available",
    re.IGNORECASE,
)
_REFUSED_TLS = re.compile(
    "certificate verify failed|verify broker certificate|wrong version number"
    "|alert (bad certificate|certificate|unknown ca|handshake failure|protocol version)"
)
_SETTINGS = frozenset(
    {
        KafkaError._INVALID_ARG,
        KafkaError._SSL,
        KafkaError.INVALID_CONFIG,
        KafkaError.POLICY_VIOLATION,
        KafkaError.INVALID_REPLICATION_FACTOR,
        KafkaError.INVALID_PARTITIONS,
    }
)
_RIGHTS = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    }
)
# The bytes of a record do not match its checksum.
_CORRUPT = frozenset({KafkaError._BAD_MSG, KafkaError.INVALID_MSG})
_UNAVAILABLE = frozenset(
    {
        KafkaError._ALL_BROKERS_DOWN,
        KafkaError._TRANSPORT,
        KafkaError._FAIL,
        KafkaError._RESOLVE,
        # What asking a broker ends in when it is found to be gone from the cluster meanwhile.
        KafkaError._DESTROY_BROKER,
        KafkaError._UNKNOWN_BROKER,
        KafkaError._NODE_UPDATE,
        KafkaError._OUTDATED,
        KafkaError._RETRY,
        KafkaError._WAIT_CACHE,
        KafkaError._WAIT_COORD,
        KafkaError._TIMED_OUT,
        KafkaError._TIMED_OUT_QUEUE,
        KafkaError._MSG_TIMED_OUT,
        KafkaError._QUEUE_FULL,
        KafkaError._PURGE_QUEUE,
        KafkaError._PURGE_INFLIGHT,
        KafkaError.REQUEST_TIMED_OUT,
        KafkaError.BROKER_NOT_AVAILABLE,
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.NETWORK_EXCEPTION,
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.NOT_COORDINATOR,
        KafkaError.KAFKA_STORAGE_ERROR,
        KafkaError.REPLICA_NOT_AVAILABLE,
        KafkaError.OFFSET_NOT_AVAILABLE,
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.UNKNOWN_LEADER_EPOCH,
        KafkaError.CONCURRENT_TRANSACTIONS,
        # These end a producer or its transaction, and the next call gets a new one.
        KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER,
        KafkaError.UNKNOWN_PRODUCER_ID,
    }
)

_ADVICE: tuple[tuple[frozenset[int], type[HeadwaterError], str], ...] = (
    (_FENCED, Fenced, "another process has taken over"),
    (_REASSIGNED, Conflict, "the consumer's partitions were reassigned: poll again"),
    (_TOPIC, TopicMismatch, "run `headwater doctor`"),
    (
        _RIGHTS,
        AuthenticationFailed,
        "`headwater topics plan` prints what an administrator has to create and allow",
    ),
    (_LOGIN, AuthenticationFailed, "check the credentials"),
    (_SETTINGS, ConfigError, "check the setting that the error names"),
    (
        frozenset({KafkaError.MSG_SIZE_TOO_LARGE}),
        TerminalError,
        "raise the topic's max.message.bytes, and above 1 MB HEADWATER_KAFKA_MESSAGE_MAX_BYTES",
    ),
)
"""What to do about the errors of each table."""


class UnprovenDelivery(Unavailable):
    """A record was reported without an offset. It is in the log already, or will never be."""


class ResentEnd(Unavailable):
    """A producer must be replaced, because a copy of its last commit or abort may still arrive."""


class FailedTransaction(Unavailable):
    """A broker refused a transaction's request without a reason. This happens to a commit that
    arrives while another producer is taking over the transactional id.
    """


NEEDS_NEW_WRITER = (Fenced, FailedTransaction, ResentEnd, UnprovenDelivery)
"""Errors of a transaction after which a new writer can try again at once."""


def to_headwater(error: KafkaError, doing: str) -> HeadwaterError:
    """The Headwater error for ``error``, met while ``doing`` something.

    A code that no table names is retryable if librdkafka says so, else terminal: nothing is
    swallowed, and nothing unknown is tried again blindly.
    """
    code = error.code()
    text = f"{doing}: {error.str()} [{error.name()}]"
    if error is CLOSED:
        return SessionClosed(f"{doing}: {error.str()}")
    if error is NO_OFFSET:
        return UnprovenDelivery(f"{text}; the call can be made again")
    if code == KafkaError.UNKNOWN and error.txn_requires_abort():
        return FailedTransaction(f"{text}; the call can be made again")
    if code in (*_LOGIN, KafkaError._SSL) and _INTERRUPTED_LOGIN.search(error.str()):
        return Unavailable(f"{text}; the call can be made again")
    for codes, kind, advice in _ADVICE:
        if code in codes:
            return kind(f"{text}; {advice}")
    if code in _CORRUPT:
        return CorruptData(f"{text}; the log itself is damaged there", "crc")
    if code in _UNAVAILABLE or error.retriable():
        return Unavailable(f"{text}{quota_clause()}; the call can be made again")
    return TerminalError(text)


@contextmanager
def mapped(doing: str) -> Iterator[None]:
    """Raises Kafka's errors from the block as Headwater's."""
    try:
        yield
    except KafkaException as error:
        raise to_headwater(error.args[0], doing) from error


def is_refused_login(error: KafkaError) -> bool:
    """Whether a connection failed over credentials or certificates, and will fail again."""
    if error.code() in _LOGIN:
        return not _INTERRUPTED_LOGIN.search(error.str())
    return bool(_REFUSED_TLS.search(error.str()))


def is_retryable(error: KafkaError) -> bool:
    """Whether the same call may succeed later."""
    return isinstance(to_headwater(error, ""), RetryableError)
