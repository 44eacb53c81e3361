"""Tokens from an OIDC provider, by the client credentials grant and librdkafka's properties.

``sasl.oauthbearer.extensions`` has the form ``name=value,name=value``. ``https.ca.location`` or
``https.ca.pem`` names the provider's certificate authority.
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from ssl import SSLCertVerificationError
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from headwater.diagnostics.text import hide_passwords
from headwater.errors import AuthenticationFailed, ConfigError, Unavailable
from headwater.kafka.login.tls import trusting

_MAX_ANSWER_BYTES = 1 << 20
_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class OidcClient:
    """A client's credentials at a token endpoint."""

    url: str
    credentials: str
    scope: str
    extensions: str
    ca_location: str | None
    ca_pem: str | None

    def fetch(self) -> tuple[str, float, str, dict[str, str]]:
        """A new token. Raises :class:`AuthenticationFailed` and :class:`Unavailable`."""
        body = self._post()
        pairs = (pair.strip().partition("=") for pair in self.extensions.split(","))
        extensions = {name: value for name, _, value in pairs if name}
        try:
            answer = json.loads(body)
            return answer["access_token"], _expiry_s(answer), "", extensions
        except ValueError, KeyError, TypeError, RecursionError:
            raise ConfigError(self._message("its answer has no token with an expiry")) from None

    def _post(self) -> bytes:
        form = {"grant_type": "client_credentials"} | ({"scope": self.scope} if self.scope else {})
        request = Request(self.url, urlencode(form).encode(), {"Accept": "application/json"})
        basic = base64.b64encode(self.credentials.encode()).decode()
        request.add_unredirected_header("Authorization", f"Basic {basic}")
        context = trusting(self.ca_location, self.ca_pem)
        try:
            with urlopen(request, timeout=_TIMEOUT_S, context=context) as response:
                body: bytes = response.read(_MAX_ANSWER_BYTES + 1)
                if len(body) > _MAX_ANSWER_BYTES:
                    problem = f"its answer is over the limit of {_MAX_ANSWER_BYTES:,} bytes"
                    raise ConfigError(self._message(problem))
                response.read()  # raises if the answer was cut off
                return body
        except (OSError, HTTPException) as error:
            if _is_refusal(error):
                advice = "check the client's id, secret and scope, and https.ca.location"
                raise AuthenticationFailed(f"{self._message(error)}; {advice}") from None
            raise Unavailable(self._message(error)) from None

    def _message(self, problem: object) -> str:
        return hide_passwords(f"the token endpoint {self.url}: {problem}", self.url)


def _is_refusal(error: Exception) -> bool:
    if isinstance(error, HTTPError):
        return error.code < 500 and error.code not in (408, 429)
    return isinstance(getattr(error, "reason", None), SSLCertVerificationError)


def _expiry_s(answer: Any) -> float:
    """The claim that the brokers enforce; for an opaque token, what its provider says."""
    with suppress(ValueError, LookupError, TypeError):
        claims = str(answer["access_token"]).split(".")[1]
        return float(json.loads(base64.urlsafe_b64decode(claims + "=="))["exp"])
    return time.time() + float(answer["expires_in"])


def oidc_client(properties: Mapping[str, Any]) -> OidcClient | None:
    """The client that the properties describe; None unless they ask for OIDC with a secret."""

    def setting(name: str) -> str:
        return str(properties.get(f"sasl.oauthbearer.{name}", ""))

    if (
        setting("method").lower() != "oidc"
        or setting("grant.type") not in ("", "client_credentials")
        or setting("metadata.authentication.type") not in ("", "none")
        or not (setting("client.id") and setting("client.secret"))
    ):
        return None
    if not setting("token.endpoint.url").lower().startswith(("https://", "http://")):
        raise ConfigError("sasl.oauthbearer.token.endpoint.url must be an https:// or http:// URL")
    return OidcClient(
        url=setting("token.endpoint.url"),
        credentials=f"{setting('client.id')}:{setting('client.secret')}",
        scope=setting("scope"),
        extensions=setting("extensions"),
        ca_location=properties.get("https.ca.location"),
        ca_pem=properties.get("https.ca.pem"),
    )
