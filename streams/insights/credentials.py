"""Converts librdkafka's security properties to Faust's credentials."""

from __future__ import annotations

import asyncio
from typing import Any

import faust
from aiokafka.abc import AbstractTokenProvider
from aiokafka.errors import KafkaConnectionError
from faust.auth import OAuthCredentials

from headwater.config import Config
from headwater.errors import ConfigError, Unavailable
from headwater.kafka.login.tls import tls_context
from headwater.kafka.login.tokens import TokenSource, token_source
from headwater.kafka.properties import security_protocol, user_properties

_SASL = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")


class SharedTokenProvider(AbstractTokenProvider):  # type: ignore[misc]
    """Gives the process's token to each new connection of aiokafka."""

    def __init__(self, source: TokenSource) -> None:
        self._source = source
        self._extensions: dict[str, str] = {}

    async def token(self) -> str:
        """The current token. Without one, the connection fails in a way that aiokafka retries."""
        try:
            token = await asyncio.to_thread(self._source.token)
        except Unavailable as error:
            raise KafkaConnectionError(str(error)) from error
        self._extensions = token.extensions
        return token.value

    def extensions(self) -> dict[str, str]:
        """The SASL extensions of that token."""
        return self._extensions


def credentials(config: Config) -> Any | None:
    """Faust's credentials from the properties in ``config.kafka``; None for PLAINTEXT.

    Raises :class:`ConfigError` for a protocol or mechanism that Faust does not support.
    """
    has = user_properties(config)
    protocol = security_protocol(has)
    context = tls_context(has) if protocol.endswith("SSL") else None
    if protocol == "PLAINTEXT":
        return None
    if protocol == "SSL":
        return faust.SSLCredentials(context)
    if (source := token_source(has)) is not None:
        return OAuthCredentials(oauth_cb=SharedTokenProvider(source), ssl_context=context)
    mechanism = str(has.get("sasl.mechanism", "GSSAPI")).upper()
    if mechanism not in _SASL or not protocol.startswith("SASL_"):
        raise ConfigError(
            f"insights does not support this login by {protocol} with {mechanism}; use SSL, or "
            f"SASL with {', '.join(_SASL)}, or OAUTHBEARER with oauth_cb or an OIDC client secret"
        )
    return faust.SASLCredentials(
        username=str(has.get("sasl.username", "")),
        password=str(has.get("sasl.password", "")),
        ssl_context=context,
        mechanism=mechanism,
    )
