"""A Kafka client's ``.properties`` file, with Java's settings translated into librdkafka's.

Errors name properties and lines, and no value but a store's path.

- ``--config`` recognises such a file by the suffix ``.properties``. With any other suffix except
  ``.toml``, it looks for a line with ``bootstrap.servers`` or ``security.protocol``.
- The syntax is Java's, so a backslash is written twice. Quotes become part of a password or secret,
  and are refused elsewhere.
- The encoding is UTF-8 or UTF-16, or with the suffix ``.properties`` also Latin-1.
- JAAS logins (PLAIN, SCRAM, OAuth, Amazon's IAM), PEM and PKCS #12 stores and cipher names are
  translated. Any other store type, login module, JAAS option or class is refused.
- ``config.providers`` is refused, and so is ``ssl.enabled.protocols`` without TLSv1.2.
- Serializers and Java's tuning are ignored, and ``-v`` lists them.
- The rest goes to librdkafka, which refuses unknown names.
"""

from __future__ import annotations

import logging
import re
import textwrap
from collections.abc import Iterator

from headwater.config.key_stores import KEY_STORE, TRUST_STORE, is_pem, trusted_pem
from headwater.errors import ConfigError

log = logging.getLogger("headwater.config")

_ENTRY = re.compile(r"((?:\\.|[^\\=: \t\f])*+)[ \t\f]*[=:]?(.*)")
_NAME = re.compile(r"[a-z][a-z0-9_]*(\.[a-z][a-z0-9_-]*)+|acks|retries|debug|partitioner|log_level")
_ESCAPES = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_JAAS_TOKEN = re.compile(
    r"""//[^\n]*|/\*.*?\*/|("(?:\\.|[^"\\])*+"|'(?:\\.|[^'\\])*+'|[^\s=;"']+|\S)""", re.DOTALL
)
_PEM = re.compile(r"(-----BEGIN [A-Z0-9 ]+-----)([A-Za-z0-9+/=\s]+)(-----END [A-Z0-9 ]+-----)")
_OAUTH = "sasl.oauthbearer."
_PASSWORD = {"username": "sasl.username", "password": "sasl.password"}
_JAAS_OPTIONS = {
    "PlainLoginModule": _PASSWORD,
    "ScramLoginModule": _PASSWORD,
    "OAuthBearerLoginModule": {
        "clientId": f"{_OAUTH}client.id",
        "clientSecret": f"{_OAUTH}client.secret",
        "scope": f"{_OAUTH}scope",
    },
    "IAMLoginModule": {},
}
_HANDLERS = {
    "OAuthBearerLoginCallbackHandler": False,
    "IAMClientCallbackHandler": True,
    "IAMOAuthBearerLoginCallbackHandler": True,
}
"""Java's callback handlers that have a counterpart, and whether they are for Amazon's IAM."""
_INLINE_PEM = {
    "ssl.truststore.certificates": "ssl.ca.pem",
    "ssl.keystore.certificate.chain": "ssl.certificate.pem",
    "ssl.keystore.key": "ssl.key.pem",
}
# Prefixes. These tune Java's client, or concern an application's own records.
_IGNORED = (
    *("key.serializer", "key.deserializer", "value.serializer", "value.deserializer"),
    *("buffer.memory", "max.block.ms", "max.poll.records", "max.request.size", "fetch.max.wait.ms"),
    *("default.api.timeout.ms", "send.buffer.bytes", "receive.buffer.bytes", "ssl.protocol"),
    *("sasl.login.connect.", "sasl.login.read.", "sasl.login.refresh.", "sasl.login.retry."),
    *("zookeeper.", "confluent.monitoring.interceptor.", "metrics.context.", "metrics.jmx."),
    *("spring.json.", "spring.deserializer.", "apicurio.registry.", "bearer.auth."),
)
# Whole names, so that a misspelled one is still refused.
_HARMLESS = re.compile(
    r"""exclude\.internal\.topics | metadata\.max\.idle\.ms | share\.acquire\.mode
    | socket\.connection\.setup\.timeout\.max\.ms | compression\.(gzip|lz4|zstd)\.level
    | internal\.(leave\.group\.on\.close|throw\.on\.fetch\.stable\.offset\.unsupported)
    | metrics\.(num\.samples|recording\.level|sample\.window\.ms) | metric\.reporters
    | auto\.include\.jmx\.reporter | share\.acknowledgement\.mode
    | partitioner\.(adaptive\.partitioning\.enable|availability\.timeout\.ms|ignore\.keys)
    | sasl\.kerberos\.ticket\.renew\.(jitter|window\.factor) | ssl\.secure\.random\.implementation
    # Only brokers use these.
    | sasl\.oauthbearer\.(clock\.skew\.seconds|expected\.(audience|issuer)|scope\.claim\.name)
    | sasl\.oauthbearer\.jwks\.endpoint\.(url|refresh\.ms|retry\.backoff(\.max)?\.ms)
    # Former clients.
    | block\.on\.buffer\.full | (metadata\.fetch\.|consumer\.)?timeout\.ms | producer\.type
    | serializer\.(class|encoding) | deserializer\.encoding
    # The serializers of a schema registry.
    | auto\.register\.schemas | normalize\.schemas | use\.(latest\.version|schema\.id)
    | (latest|id)\.compatibility\.strict | (key|value)\.subject\.name\.strategy
    | specific\.avro\.reader | (specific\.(avro|protobuf)|json)\.(key|value)\.type
    | avro\.(use\.logical\.type\.converters|remove\.java\.properties) | schema\.reflection
    | json\.fail\.(invalid\.schema|unknown\.properties) | max\.schemas\.per\.subject""",
    re.VERBOSE,
)
_HARMLESS_VALUES = {
    "bootstrap.controllers": "",
    "interceptor.classes": r"(io\.confluent\.monitoring\.clients\.interceptor\.\w++[, ]*)+",
    "partition.assignment.strategy": r".*\..*",
    "partitioner.class": r"org\.apache\.kafka\.[\w.]+",
    f"{_OAUTH}assertion.template.file": "",
    f"{_OAUTH}header.urlencode": "false",
    f"{_OAUTH}jwt.retriever.class": r"org\.apache\..*\.(Default|ClientCredentials)JwtRetriever",
    f"{_OAUTH}jwt.validator.class": r"org\.apache\..*\.(Default|Client)JwtValidator",
    "ssl.keymanager.algorithm": "(New)?SunX509|IbmX509|PKIX",
    "ssl.keystore.location": "",
    "ssl.provider": "SunJSSE",
    "ssl.trustmanager.algorithm": "SunX509|IbmX509|PKIX",
    "transaction.two.phase.commit.enable": "false",
}
"""Properties that are ignored if they are empty or have such a value."""
_TLS_13_CIPHERS = {
    "TLS_AES_128_GCM_SHA256": "ECDHE+AES128+AESGCM",
    "TLS_AES_256_GCM_SHA384": "ECDHE+AES256+AESGCM",
    "TLS_CHACHA20_POLY1305_SHA256": "ECDHE+CHACHA20",
}
"""With their equivalents in TLS 1.2, the only version whose ciphers librdkafka can choose."""
_JAVA_ONLY = re.compile(
    r".*\.class(es)?|config\.providers.*|security\.providers|ssl\.provider"
    r"|ssl\.(key|trust)manager\..*|ssl\.truststore\..*"
)


def client_settings(text: str) -> dict[str, str]:
    """The librdkafka properties that such a file stands for. Raises :class:`ConfigError`."""
    found = dict(_entries(text))
    if ignored := [name for name in found if _is_harmless(name, found[name])]:
        log.info("ignoring properties of Java's client: %s", ", ".join(ignored))
    found = {name: value for name, value in found.items() if name not in ignored}
    if re.fullmatch(r"-\d+", found.get("connections.max.idle.ms", "")):
        found["connections.max.idle.ms"] = "0"  # never
    _translate_login(found)
    _translate_tls(found)
    for name in filter(_JAVA_ONLY.fullmatch, found):
        if found[name]:
            raise ConfigError(f"{name} works only in Java's client; leave it out")
    return {name: value for name, value in found.items() if not _JAVA_ONLY.fullmatch(name)}


def _is_harmless(name: str, value: str) -> bool:
    if name in _HARMLESS_VALUES:
        return not value or bool(re.fullmatch(_HARMLESS_VALUES[name], value, re.IGNORECASE))
    return name.startswith(_IGNORED) or bool(_HARMLESS.fullmatch(name))


def _entries(text: str) -> Iterator[tuple[str, str]]:
    """Names and values as ``java.util.Properties`` reads them; Kafka then trims the values."""
    lines = enumerate((each.lstrip(" \t\f") for each in text.split("\n")), 1)
    for number, first in lines:
        if not first or first.startswith(("#", "!")):
            continue
        parts = [first]
        while (len(parts[-1]) - len(parts[-1].rstrip("\\"))) % 2:
            parts[-1:] = [parts[-1][:-1], next(lines, (0, ""))[1]]
        entry = _ENTRY.fullmatch("".join(parts))
        assert entry is not None
        name, value = (_unescaped(each, number).strip(" \t\f\r\n") for each in entry.groups())
        # What is no name may be a part of a secret.
        if name != "oauth_cb" and not (_NAME.fullmatch(name) and entry[0] != entry[1]):
            raise ConfigError(
                f"line {number} is not a Kafka property such as security.protocol=SSL; if it "
                "continues a value, end the line before it with a backslash and no space"
            )
        if re.fullmatch(r"([\"']).*\1", value) and not name.endswith(("password", "secret")):
            raise ConfigError(f"line {number}: remove the quotes, which would be part of the value")
        yield name, value


def _unescaped(text: str, line: int) -> str:
    def meant(found: re.Match[str]) -> str:
        if found[1] == "u":
            raise ConfigError(f"line {line} has \\u without four hex digits; write \\ as \\\\")
        return chr(int(found[1][1:], 16)) if found[1][1:] else _ESCAPES.get(found[1], found[1])

    halves = re.sub(r"\\(u[0-9a-fA-F]{4}|.)", meant, text)
    try:
        return halves.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise ConfigError(f"line {line} has half of a surrogate pair") from None


def _translate_login(found: dict[str, str]) -> None:
    is_iam = found.get("sasl.mechanism") == "AWS_MSK_IAM"
    for name in ("sasl.login.callback.handler.class", "sasl.client.callback.handler.class"):
        if (handler := found.get(name, "").rpartition(".")[2]) in _HANDLERS:
            is_iam |= _HANDLERS[handler]
            del found[name]
    if jaas := found.pop("sasl.jaas.config", ""):
        found |= _login_of(jaas)
    if is_iam:
        found |= {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": "headwater.kafka.msk:token"}
    elif f"{_OAUTH}token.endpoint.url" in found:
        found.setdefault(f"{_OAUTH}method", "oidc")


def _login_of(jaas: str) -> dict[str, str]:
    """The properties for ``Module required name="value" ...;``."""
    tokens = []
    for token in filter(None, (found[1] for found in _JAAS_TOKEN.finditer(jaas))):
        tokens.append(token)
        if token in ('"', "'") or token.startswith("/*"):  # not closed: it was searched to the end
            break
    names, signs, values = (tokens[start:-1:3] for start in (2, 3, 4))
    if (
        len(tokens) % 3
        or tokens[-1:] != [";"]
        or set(signs) - {"="}
        or {";", '"', "'", "="} & {*names, *values}
        or any(each.startswith(("\u2018", "\u201c")) for each in values)
    ):
        raise ConfigError(
            'sasl.jaas.config must be one entry such as `…LoginModule required username="…" '
            'password="…";`, with straight quotes and the semicolon'
        )
    module = tokens[0].rpartition(".")[2]
    if module not in _JAAS_OPTIONS:
        raise ConfigError(
            f"sasl.jaas.config: only {', '.join(_JAAS_OPTIONS)} are translated; replace it with "
            "librdkafka's sasl.* properties"
        )
    known, login, extensions = _JAAS_OPTIONS[module], {}, []
    for number, (name, quoted) in enumerate(zip(names, values, strict=True), 1):
        value = _unquoted(quoted)
        if name in known:
            login[known[name]] = value
        elif module == "OAuthBearerLoginModule" and name.startswith("extension_"):
            extensions.append(f"{name.removeprefix('extension_')}={value}")
        elif name not in ("serviceName", "awsDebugCreds"):
            allowed = ", ".join(known) or "none; set AWS_PROFILE instead"
            raise ConfigError(
                f"sasl.jaas.config: option {number} works only in Java's client; the options "
                f"that are translated for {module}: {allowed}"
            )
    return login | ({f"{_OAUTH}extensions": ",".join(extensions)} if extensions else {})


def _unquoted(token: str) -> str:
    """A value as ``java.io.StreamTokenizer`` reads it."""

    def meant(found: re.Match[str]) -> str:
        if found[1]:
            return chr(int(found[1], 8))
        return (_ESCAPES | {"a": "\a", "b": "\b", "v": "\v"}).get(found[2], found[2])

    if not token.startswith(('"', "'")):
        return token
    return re.sub(r"\\(?:([0-3][0-7]{2}|[0-7]{1,2})|(.))", meant, token[1:-1])


def _translate_tls(found: dict[str, str]) -> None:
    if (check := found.get(name := "ssl.endpoint.identification.algorithm")) is not None:
        found[name] = check.lower() or "none"
    if "TLSv1.2" not in found.pop("ssl.enabled.protocols", "TLSv1.2"):
        raise ConfigError("ssl.enabled.protocols: librdkafka cannot exclude TLSv1.2; leave it out")
    for java, own in _INLINE_PEM.items():
        if pem := found.pop(java, ""):
            found[own] = _PEM.sub(_in_lines, pem)
    if ciphers := found.pop("ssl.cipher.suites", ""):
        found["ssl.cipher.suites"] = _openssl_ciphers(ciphers)
    kind, password = (found.pop(f"{TRUST_STORE}.{each}", "") for each in ("type", "password"))
    if location := found.pop(f"{TRUST_STORE}.location", ""):
        if is_pem(TRUST_STORE, location, kind):
            found["ssl.ca.location"] = location
        else:
            found["ssl.ca.pem"] = trusted_pem(location, password)
    # A PKCS #12 key store is opened later: its password may come from a variable.
    kind, location = found.pop(f"{KEY_STORE}.type", ""), found.get(f"{KEY_STORE}.location", "")
    if location and is_pem(KEY_STORE, location, kind):
        del found[f"{KEY_STORE}.location"]
        found["ssl.certificate.location"] = found["ssl.key.location"] = location


def _openssl_ciphers(ciphers: str) -> str:
    """Java uses IANA's names, which OpenSSL's older releases do not know."""

    def renamed(found: re.Match[str]) -> str:
        cipher = re.sub(r"(?<=AES)_|_CBC|(?<=POLY1305)_SHA256", "", found[2])
        return f"{found[1]}_{cipher}".removeprefix("RSA_").replace("_", "-")

    names = re.findall(r"[^\s,:]+", ciphers)
    if all(name in _TLS_13_CIPHERS for name in names):
        return ":".join(_TLS_13_CIPHERS[name] for name in names)
    return re.sub(r"\bTLS_(\w+)_WITH_((?:AES|CHACHA)\w+)", renamed, ciphers)


def _in_lines(block: re.Match[str]) -> str:
    """Continued lines lose their ends, which OpenSSL needs."""
    return "\n".join(["", block[1], *textwrap.wrap("".join(block[2].split()), 64), block[3], ""])
