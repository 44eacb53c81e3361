"""IAM authentication for Amazon MSK: set ``oauth_cb`` to ``headwater.kafka.msk:token``."""

from __future__ import annotations

import os

from headwater.diagnostics.text import install_hint
from headwater.errors import ConfigError, Unavailable


def token(options: str | None = None) -> tuple[str, float]:
    """A token from AWS's signer and its default credentials, with the expiry in seconds.

    ``options`` is the property ``sasl.oauthbearer.config``: ``region=NAME``, by default the region
    in the environment.
    """
    try:
        from aws_msk_iam_sasl_signer import MSKAuthTokenProvider
        from botocore import exceptions
    except ImportError as error:
        raise ConfigError(f"MSK's IAM needs AWS's signer: {install_hint('msk')}") from error
    try:
        signed, expires_ms = MSKAuthTokenProvider.generate_auth_token(_region(options))
    except AttributeError as error:  # the signer does not check that it has found credentials
        raise ConfigError("no AWS credentials were found; set AWS_PROFILE, or a role") from error
    except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
        raise Unavailable(f"getting AWS credentials: {error}") from error
    return signed, expires_ms / 1000


def _region(options: str | None) -> str:
    usual = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION", "")
    name, _, region = (options or f"region={usual}").strip().partition("=")
    if name != "region" or not region.replace("-", "").isalnum():
        raise ConfigError('set AWS_REGION, or sasl.oauthbearer.config to "region=NAME"')
    return region
