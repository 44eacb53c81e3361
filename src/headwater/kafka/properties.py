"""Which of the user's librdkafka properties each kind of client gets.

Notes:
- Headwater manages its own topics, groups, offsets and schemas. It therefore ignores ``group.id``,
  ``auto.offset.reset``, ``enable.auto.*``, ``auto.commit.*``, ``partition.assignment.strategy``,
  ``schema.registry.*``, ``basic.auth.*``, ``topic.auto.*``, ``topic.enable.auto.*`` and
  ``topic.blacklist``.
- ``session.timeout.ms`` and ``heartbeat.interval.ms`` apply only with the classic group protocol.
- In a transaction, ``socket.timeout.ms``, ``message.timeout.ms`` and ``delivery.timeout.ms`` are
  limited to the transaction's timeout.
- The entries of ``default.topic.config`` follow the same rules as all other properties.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, Literal

from headwater.config import Config
from headwater.errors import ConfigError, describe

ClientKind = Literal["producer", "consumer", "admin"]

_ALIASES = {
    "delivery.timeout.ms": "message.timeout.ms",
    "oauth.cb": "oauth_cb",  # from HEADWATER_KAFKA_OAUTH_CB
    "sasl.mechanisms": "sasl.mechanism",
    "sasl.oauthbearer.client.credentials.client.id": "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.credentials.client.secret": "sasl.oauthbearer.client.secret",
}
# Headwater's guarantees rest on these. A configuration may only repeat their values.
_RESERVED = {
    "acks": ("all", "-1"),
    "request.required.acks": ("all", "-1"),
    "delivery.report.only.error": ("false", "0"),
    "enable.idempotence": ("true", "1"),
    "enable.partition.eof": ("true", "1"),
    "isolation.level": ("read_committed",),
    "transactional.id": (),
}
# The tuples below are prefixes. Vendors' snippets have these for an application's own consumer,
# and for a schema registry. librdkafka also takes some after `topic.`.
_IGNORED = (
    *("group.id", "auto.offset.reset", "auto.commit.", "enable.auto."),
    *("schema.registry.", "basic.auth."),
    *("topic.auto.", "topic.enable.auto.", "topic.blacklist"),
)
_ONLY_FOR: Mapping[ClientKind, tuple[str, ...]] = {
    "producer": (
        *("batch.", "compression.", "delivery.", "enable.gapless.", "linger.ms", "message.send."),
        *("message.timeout.ms", "on_delivery", "partitioner", "queue.buffering.", "retries"),
        *("request.timeout.ms", "sticky.", "transaction."),
    ),
    "consumer": (
        *("check.crcs", "coordinator.", "fetch.", "group.", "heartbeat.", "max.partition."),
        *("max.poll.", "on_commit", "partition.assignment.", "queued.", "session."),
    ),
}
_NESTED = "default.topic.config"
_ASSIGNOR = "partition.assignment.strategy"
_NOT_IN_PROTOCOL = {
    "consumer": ("session.timeout.ms", "heartbeat.interval.ms", "group.protocol.type", _ASSIGNOR),
    "classic": ("group.remote.assignor",),
}


def user_properties(config: Config) -> dict[str, Any]:
    """The properties of ``config.kafka`` that have an effect, each under one of its names.

    Raises :class:`ConfigError` for one that would break a guarantee.
    """
    reserved = {**_RESERVED, "bootstrap.servers": (config.bootstrap_servers.lower(),)}
    given = dict(config.kafka)
    if isinstance(given.get(_NESTED), Mapping):  # the client lets these override all others
        given |= given.pop(_NESTED)
    for name, allowed in reserved.items():
        if name in given and str(given[name]).lower() not in allowed:
            choice = f", or set it to {allowed[0]}" if allowed else ""
            raise ConfigError(f"kafka property {name} is Headwater's to set; leave it out{choice}")
    return {
        _ALIASES.get(name, name): value
        for name, value in given.items()
        if name not in reserved and not name.startswith(_IGNORED) and value is not None
    }


def security_protocol(properties: Mapping[str, Any]) -> str:
    """PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL."""
    return str(properties.get("security.protocol") or "PLAINTEXT").upper()


def named_principal(properties: Mapping[str, Any]) -> str:
    """Kafka's principal for a login with a password. Empty for other logins: brokers derive theirs
    from a token or certificate, by rules of their own.
    """
    mechanism = str(properties.get("sasl.mechanism") or properties.get("sasl.mechanisms")).upper()
    name, is_sasl = properties.get("sasl.username"), "SASL" in security_protocol(properties)
    return f"User:{name}" if name and is_sasl and mechanism.startswith(("PLAIN", "SCRAM")) else ""


def client_properties(config: Config, kind: ClientKind, own: dict[str, Any]) -> dict[str, Any]:
    """Headwater's ``own`` properties for a client, overridden by the user's that apply to it, in a
    combination that librdkafka accepts.
    """
    foreign = tuple(name for each, names in _ONLY_FOR.items() if each != kind for name in names)
    given = {k: v for k, v in user_properties(config).items() if not k.startswith(foreign)}
    merged = own | given
    if _ASSIGNOR in own:  # the rebalance callbacks depend on it
        merged[_ASSIGNOR] = own[_ASSIGNOR]
    for name in _NOT_IN_PROTOCOL.get(str(merged.get("group.protocol", "classic")).lower(), ()):
        merged.pop(name, None)
    if merged.get("ssl.keystore.location") and find_spec("cryptography"):
        _open_key_store(merged)
    _fit_back_offs(merged, given)
    if "transactional.id" in merged:
        _fit_into_transaction(merged)
    return merged


def _open_key_store(merged: dict[str, Any]) -> None:
    """Unlike librdkafka, ``cryptography`` also reads the ciphers of Java 8 and OpenSSL 1."""
    from headwater.config.key_stores import identity_pem

    given = (str(merged.pop(f"ssl.keystore.{each}", "")) for each in ("location", "password"))
    merged["ssl.certificate.pem"], merged["ssl.key.pem"] = identity_pem(*given)


def _fit_back_offs(merged: dict[str, Any], given: Mapping[str, Any]) -> None:
    """Where the user has set one bound of a back-off, Headwater's other bound yields to it."""
    for name in ("reconnect", "retry"):
        first, longest = f"{name}.backoff.ms", f"{name}.backoff.max.ms"
        if _ms(merged, first) <= _ms(merged, longest):
            continue
        if longest not in given:
            merged[longest] = merged[first]
        elif first not in given:
            merged[first] = merged[longest]


def _fit_into_transaction(merged: dict[str, Any]) -> None:
    merged.setdefault("transaction.timeout.ms", 60_000)
    for name in ("socket.timeout.ms", "message.timeout.ms"):
        merged[name] = min(_ms(merged, name), _ms(merged, "transaction.timeout.ms"))


def _ms(properties: Mapping[str, Any], name: str) -> int:
    try:
        return int(properties[name])
    except TypeError, ValueError:
        raise ConfigError(
            f"kafka property {name} is a number of milliseconds, not {describe(properties[name])}"
        ) from None
