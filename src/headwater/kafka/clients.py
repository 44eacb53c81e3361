"""Makes confluent-kafka clients from a :class:`~headwater.config.Config`."""

from __future__ import annotations

import atexit
import logging
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient, ClusterMetadata

# Tracing libraries replace the package's classes. OpenTelemetry's consumer must stay on one thread,
# and its producer appends to the caller's list of headers, which here is often a shared one.
from confluent_kafka.cimpl import Consumer, Producer

from headwater.concurrency.locks import SafeLock
from headwater.config import Config
from headwater.errors import AuthenticationFailed, ConfigError, Unavailable
from headwater.kafka.consume.scanner import Scanner
from headwater.kafka.errors import is_refused_login, mapped, to_headwater
from headwater.kafka.health.client_log import ClientLog
from headwater.kafka.health.leaders import KnownLeaders, LeaderSearch
from headwater.kafka.health.quotas import Throttling
from headwater.kafka.health.resent_commits import EndTxnLog
from headwater.kafka.health.round_trips import REQUEST_TIMEOUT_S, round_trips_of
from headwater.kafka.health.stranded import StrandedCheck
from headwater.kafka.login.startup import with_tokens
from headwater.kafka.login.tokens import token_source
from headwater.kafka.produce.checked_producer import CheckedProducer, ClosedProducer
from headwater.kafka.properties import ClientKind, client_properties, security_protocol

log = logging.getLogger("headwater.kafka")
_client_log = ClientLog(log)
atexit.register(_client_log.summarise)
flush_log = _client_log.flush

MAX_RECORD_BYTES = 1_000_000
"""Unless the user sets ``message.max.bytes``. A broker's default limit is slightly higher."""

_LAST_REPORTS_S = 1.0
# Connecting can hang, too. One attempt of 30 s, the default, would use up a whole read timeout.
_CONNECT_TIMEOUT_MS = 10_000
# A fetch that takes longer fails, and is sent again: over a slow line a larger one never succeeds.
_FETCH_BYTES = 2 << 20
# Brokers limit the rate of logins. A client without any connection tries twice in each
# `reconnect.backoff.ms`, whatever the maximum, because it bootstraps anew after each failure.
_SECURED_BACK_OFF = {"reconnect.backoff.ms": 500, "reconnect.backoff.max.ms": 2000}
_LOGIN_CHECK_S = 1.0

# Small reads at known offsets: measured 0.3 ms against 500 ms (p99) with the defaults.
POINT_READS = {
    "fetch.min.bytes": 1,
    # An assignment waits until the fetch before it has returned, so none may be held for long.
    "fetch.wait.max.ms": 1,
    # At 0 the client looks for room in its full queue without pause.
    "fetch.queue.backoff.ms": 1,
    "fetch.error.backoff.ms": 1,
    "queued.min.messages": 1,
    "fetch.message.max.bytes": 2048,
}
# A few records that lie near each other: many come with one fetch, and little else.
NEAR_READS = POINT_READS | {"fetch.message.max.bytes": 256 << 10}
# Long reads: everything that the broker has, in large pieces.
SCANS = {
    "fetch.min.bytes": 1,
    "fetch.wait.max.ms": 2,
    "fetch.queue.backoff.ms": 10,
    "fetch.error.backoff.ms": 10,
    "queued.min.messages": 100_000,
    "queued.max.messages.kbytes": 32 * 1024,
    "fetch.message.max.bytes": 4 << 20,
}
# A client learns of a partition's end by an empty fetch, so these return at once. Not for following
# a partition: it would keep the brokers busy. Smaller fetches, because the records of the first one
# are processed while the client waits for the next.
SCANS_TO_THE_END = SCANS | {"fetch.wait.max.ms": 1, "fetch.message.max.bytes": 1 << 20}

# Records of open and aborted transactions, too.
UNDECIDED = SCANS_TO_THE_END | {"isolation.level": "read_uncommitted"}

# Waiting for the next record of one partition, with little kept in memory meanwhile.
FOLLOWING = {
    "fetch.min.bytes": 1,
    "fetch.wait.max.ms": 500,
    "fetch.queue.backoff.ms": 10,
    "fetch.error.backoff.ms": 10,
    "queued.min.messages": 1000,
    "queued.max.messages.kbytes": 2048,
}
# Where a partition with a new leader may wait so long for the fetch that this one holds.
LONG_FETCHES = {"fetch.wait.max.ms": 2000}
FOLLOWING_UNDECIDED = FOLLOWING | {"isolation.level": "read_uncommitted"}


def in_batches(wait_s: float) -> dict[str, Any]:
    """Added to a tuning for following: the broker collects records for up to ``wait_s``, a second
    at most, where it would answer once for each.
    """
    return {"fetch.min.bytes": 64 << 10, "fetch.wait.max.ms": min(1000, round(wait_s * 1000))}


def _properties(config: Config, kind: ClientKind, *layers: dict[str, Any]) -> dict[str, Any]:
    merged: dict[str, Any] = {
        "bootstrap.servers": config.bootstrap_servers,
        "client.id": f"headwater-{config.node_id}",
        "retry.backoff.ms": 10,
        "retry.backoff.max.ms": 200,
        # A client sends metadata requests to the broker that it used last. If that one is frozen,
        # the client learns of new leaders only after this timeout (default: a minute).
        "socket.timeout.ms": round(REQUEST_TIMEOUT_S * 1000),
        "socket.connection.setup.timeout.ms": _CONNECT_TIMEOUT_MS,
        "reconnect.backoff.ms": 10,
        "reconnect.backoff.max.ms": 500,
        "topic.metadata.refresh.fast.interval.ms": 30,
        "socket.nagle.disable": True,
        "log.connection.close": False,
        "allow.auto.create.topics": False,
        "error_cb": _note_error,
    }
    if _is_secured(config):
        merged.update(_SECURED_BACK_OFF)
    for layer in layers:
        merged.update(layer)
    return client_properties(config, kind, merged)


def _is_secured(config: Config) -> bool:
    return security_protocol(config.kafka) != "PLAINTEXT"


def _create[T](kind: Callable[..., T], properties: dict[str, Any], logger: Any = _client_log) -> T:
    source = token_source(properties)
    if source is not None:
        return cast("T", with_tokens(kind, properties, source, logger))
    if "oauth_cb" in properties:
        raise ConfigError(
            "oauth_cb needs security.protocol=SASL_SSL and sasl.mechanism=OAUTHBEARER"
        )
    return kind(properties, logger=logger)


def _note_error(error: KafkaError) -> None:
    # Per-call errors reach their callers; what comes here is the client's own news.
    log.debug("kafka client: %s", error)


def producer(config: Config, **properties: Any) -> Producer:
    """An idempotent producer with acks=all; ``properties`` are librdkafka's, ``.`` as ``_``."""
    base = {
        "enable.idempotence": True,
        "acks": "all",
        "linger.ms": 5,
        "compression.type": "lz4",
        "message.timeout.ms": round(config.send_timeout.total_seconds() * 1000),
        "queue.buffering.max.kbytes": max(1, config.max_in_flight_bytes // 1024),
        "queue.buffering.max.messages": 1_000_000,
        "message.max.bytes": MAX_RECORD_BYTES,
        "throttle_cb": Throttling(),
    }
    if config.retries is not None and "message.send.max.retries" not in config.kafka:
        base["retries"] = max(1, config.retries)  # idempotence requires one
    with mapped("making a producer"):
        merged = _properties(config, "producer", base, _dotted(properties))
        ends = EndTxnLog(_client_log, merged) if "transactional.id" in merged else None
        create = partial(_create, properties=merged, logger=ends or _client_log)
        if config.encryption_key is None:
            client: Any = create(Producer)
        else:
            from headwater.kafka.encryption import encrypted_clients

            client = encrypted_clients.producer(config, create, key_scanner)
    return cast("Producer", CheckedProducer(client, merged, ends))


def _take_last_reports(client: Producer) -> None:
    for _ in range(2):  # the first flush may end with the client's fatal error
        with suppress(Exception):
            client.flush(_LAST_REPORTS_S)
            return


class LastingProducer:
    """A producer that outlasts fatal errors. After one, as when brokers have lost records,
    librdkafka refuses all further records, so a new client takes its place, as it does for one that
    is stranded. Safe for use by several threads.
    """

    def __init__(self, config: Config, **properties: Any) -> None:
        self._make = partial(producer, config, **properties)
        self._lock = SafeLock()
        self._stranded = stranded_check(config)
        self._refused: Producer | None = None
        """A client that brokers gave no producer id. It stays until the next record."""
        self.client = self._make()

    def check_rights(self) -> None:
        """Raise :class:`AuthenticationFailed` if the records so far failed because the login may
        write no topic at all. Their own reports only say that they were purged.
        """
        if self._refused is self.client:
            refusal = KafkaError(KafkaError.CLUSTER_AUTHORIZATION_FAILED, "this login is read-only")
            raise to_headwater(refusal, "writing to Kafka") from KafkaException(refusal)

    def produce(self, *args: Any, **options: Any) -> None:
        """As that of librdkafka's producer."""
        client = self.client
        try:
            client.produce(*args, **options)
        except KafkaException as error:
            if not self.replace(client, error):
                raise
            self.produce(*args, **options)

    def replace(self, client: Producer, error: KafkaException) -> bool:
        """Replace the client that raised this error, if it can send nothing more; whether that is
        so. What it had in flight is reported as failed.
        """
        cause = error.args[0]
        if cause.code() != KafkaError._FATAL and not cause.fatal():
            return False
        if cause.code() == KafkaError.CLUSTER_AUTHORIZATION_FAILED:
            self._refused = client
            _take_last_reports(client)
            return True
        if self.client is client and self._refused is not client:
            log.error("a producer failed, and is replaced: %s", cause.str())
        self._renew(client)
        return True

    def _renew(self, client: Producer) -> None:
        with self._lock:
            if self.client is not client:
                return
            self.client, self._refused = self._make(), None
        client.purge()
        _take_last_reports(client)

    def poll(self, timeout_s: float) -> int:
        """Handle delivery reports."""
        return self._serve(lambda client: client.poll(timeout_s))

    def flush(self, timeout_s: float) -> int:
        """Send without lingering; returns how many records are still in flight."""
        return self._serve(lambda client: client.flush(timeout_s))

    def _serve(self, call: Callable[[Producer], int]) -> int:
        client = self.client
        try:
            count = call(client)
            if len(client) and self._stranded.finds(client):
                self._renew(client)
                return len(self)
            return count
        except (KafkaException, SystemError) as error:
            # Raised from within a callback, the error may be the cause of a SystemError.
            cause = error if isinstance(error, KafkaException) else error.__cause__
            if not isinstance(cause, KafkaException) or not self.replace(client, cause):
                raise
            return len(self)

    def purge(self) -> None:
        """Drop what was not sent."""
        self.client.purge()

    def close(self) -> None:
        """Report what is in flight as failed, and disconnect as soon as no call uses the client.
        Its own ``close`` would free it under such a call.
        """
        with self._lock:
            client, self.client = self.client, cast("Producer", ClosedProducer())
            self._refused = None
        self._stranded.reset()
        with suppress(KafkaException, SystemError):  # after a fatal error
            if len(client):
                client.purge()
                client.poll(0)

    def list_topics(self, topic: str, timeout: float) -> Any:
        """As that of librdkafka's producer."""
        return self.client.list_topics(topic, timeout=timeout)

    def __len__(self) -> int:
        return len(self.client)


def consumer(config: Config, tuning: dict[str, Any], **properties: Any) -> Consumer:
    """A consumer that reads committed records, stores no offsets, and reports ends and gaps."""
    base = {
        "group.id": f"{config.prefix}readers",
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "error",
        "isolation.level": "read_committed",
        "check.crcs": True,
        "throttle_cb": Throttling(),
    }
    if "message.max.bytes" not in config.kafka:  # librdkafka refuses a smaller limit for fetches
        base["fetch.max.bytes"] = _FETCH_BYTES
    with mapped("making a consumer"):
        merged = _properties(config, "consumer", base, tuning, _dotted(properties))
        if config.encryption_key is None:
            return _create(Consumer, merged)
        from headwater.kafka.encryption import encrypted_clients

        return encrypted_clients.consumer(config, partial(_create, properties=merged), key_scanner)


def key_scanner(config: Config) -> Scanner:
    """The reader through which encrypting clients get their data keys."""
    return Scanner(config, partial(consumer, config, NEAR_READS), stranded_check(config))


def leader_search(config: Config, client: LastingProducer | Consumer) -> LeaderSearch:
    """The search for leaders of one client."""
    return LeaderSearch(client, round_trips_of(config))


def stranded_check(config: Config) -> StrandedCheck:
    """A check for one client that is used for long."""
    slow = {"reconnect_backoff_ms": 2000, "reconnect_backoff_max_ms": 2000}
    return StrandedCheck(partial(admin, config, **slow), config.topic("layout"))


class _ReportingAdmin(AdminClient):
    """An admin client with the latest errors of its connections, which ``poll`` collects."""

    errors: deque[KafkaError]
    known_leaders: KnownLeaders


def admin(config: Config, logger: Any = None, **properties: Any) -> AdminClient:
    """An admin client. ``logger`` gets librdkafka's log lines in place of the process's log."""
    merged = _properties(config, "admin", _dotted(properties))
    errors: deque[KafkaError] = deque(maxlen=16)

    def collect(error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            errors.append(error)
        merged["error_cb"](error)

    logger = _client_log if logger is None else logger
    with mapped("making an admin client"):
        client = _create(_ReportingAdmin, merged | {"error_cb": collect}, logger)
    client.errors, client.known_leaders = errors, KnownLeaders(round_trips_of(config))
    return client


class LastingAdmin:
    """An admin client for an object that makes requests for long. It connects at its first use,
    and again after :meth:`close`. Safe for use by several threads.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._stranded = stranded_check(config)
        self._client: AdminClient | None = None

    @property
    def client(self) -> AdminClient:
        """The present client. Freeing a client fails its open requests, so a caller that shares
        this object keeps the reference until it has its answers.
        """
        if (client := self._client) is None:
            client = self._client = admin(self._config)
        return client

    def replace_if_stranded(self) -> None:
        """Call this after a request that no broker answered; see :class:`StrandedCheck`."""
        if (client := self._client) is not None and self._stranded.finds(client):
            self.close()

    def close(self) -> None:
        """Disconnect as soon as no call uses the client."""
        self._stranded.reset()
        self._client = None


def metadata(client: AdminClient, config: Config) -> ClusterMetadata:
    """The cluster's brokers and topics, through a client from :func:`admin`.

    Raises :class:`AuthenticationFailed` soon after a refused login, which librdkafka would retry
    for ever, and :class:`Unavailable` after the read timeout.
    """
    timeout_s = config.read_timeout.total_seconds()
    if not (_is_secured(config) and isinstance(client, _ReportingAdmin)):
        return _list_topics(client, config, timeout_s)
    began_s, waited_s = time.monotonic(), 0.0
    while True:
        try:  # each attempt is longer, so that a slow cluster can answer one
            attempt_s = min(max(_LOGIN_CHECK_S, waited_s), timeout_s - waited_s)
            return _list_topics(client, config, attempt_s)
        except (Unavailable, ConfigError) as error:
            _check_login(client, config)
            waited_s = time.monotonic() - began_s
            if isinstance(error, ConfigError) or waited_s >= timeout_s:
                raise


def is_absent(config: Config, timeout_s: float) -> bool:
    """Whether the connections to all bootstrap servers fail within the timeout, and none answers.
    Silence alone is no failure: the cluster may be slow.
    """
    codes: set[int] = set()
    client = admin(config, error_cb=lambda error: codes.add(error.code()))
    with suppress(KafkaException):
        client.list_topics(timeout=timeout_s)
        return False
    client.poll(0)
    return KafkaError._ALL_BROKERS_DOWN in codes


def _list_topics(client: AdminClient, config: Config, timeout_s: float) -> ClusterMetadata:
    # A listener for another protocol closes the connection without a reason.
    protocol = security_protocol(config.kafka)
    doing = f"asking {config.bootstrap_servers} for its topics with security.protocol={protocol}"
    with mapped(doing):
        return client.list_topics(timeout=timeout_s)


def _check_login(client: _ReportingAdmin, config: Config) -> None:
    client.poll(0.01)
    while client.errors:
        if is_refused_login(error := client.errors.popleft()):
            raise AuthenticationFailed(
                f"authentication at {config.bootstrap_servers} failed: {error.str()}; "
                + _login_advice(error, config)
            ) from None


def _login_advice(error: KafkaError, config: Config) -> str:
    advice = "check security.protocol, the credentials and the certificates"
    if "certificate verify failed" not in error.str():
        return advice
    from headwater.config.key_stores import missing_roots

    advice += ". Unlike in Java, the trust store must have the root of the brokers' chain"
    missing = ", ".join(map(repr, missing_roots(config.kafka)))
    return f"{advice}; it lacks the issuer {missing}" if missing else advice


def _dotted(properties: dict[str, Any]) -> dict[str, Any]:
    return {
        name if name.endswith("_cb") else name.replace("_", "."): value
        for name, value in properties.items()
    }
