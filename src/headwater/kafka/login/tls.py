"""Python's TLS contexts from librdkafka's properties."""

from __future__ import annotations

import secrets
import ssl
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from headwater.config.key_stores import identity_pem, read_store
from headwater.errors import ConfigError


def tls_context(properties: Mapping[str, Any]) -> ssl.SSLContext:
    """The context for connections to brokers. Raises :class:`ConfigError`."""
    context = trusting(properties.get("ssl.ca.location"), properties.get("ssl.ca.pem"))
    if str(properties.get("ssl.endpoint.identification.algorithm", "https")).lower() == "none":
        context.check_hostname = False
    if str(properties.get("enable.ssl.certificate.verification")).lower() in ("false", "f", "0"):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if revoked := properties.get("ssl.crl.location"):
        with _loading("ssl.crl.location"):
            context.load_verify_locations(revoked)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    if ciphers := properties.get("ssl.cipher.suites"):
        with _loading("ssl.cipher.suites"):
            context.set_ciphers(ciphers)
    with _loading("the client's certificate, key or password"):
        _load_identity(context, properties)
    return context


def trusting(location: str | None, pem: str | None) -> ssl.SSLContext:
    """A context that trusts the authorities in a file, a folder or a text; else the system's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with _loading(f"the CA certificates ({location or 'PEM'})"):
        if pem:
            context.load_verify_locations(cadata=pem.encode("ascii", "ignore").decode())
        if not location or location == "probe":
            if location or not pem:
                context.load_default_certs()
        elif Path(location).is_dir():
            context.load_verify_locations(capath=location)
        else:
            context.load_verify_locations(cafile=location)
    return context


def _load_identity(context: ssl.SSLContext, properties: Mapping[str, Any]) -> None:
    # Without a password, even an empty one, OpenSSL would prompt for it.
    password = str(properties.get("ssl.key.password", ""))
    if keystore := properties.get("ssl.keystore.location"):
        password = secrets.token_hex()  # a kill may leave the file below on disk
        store_password = str(properties.get("ssl.keystore.password", ""))
        pem = "".join(identity_pem(str(keystore), store_password, password)).encode()
    elif properties.get("ssl.certificate.pem") or properties.get("ssl.key.pem"):
        pem = _pem(properties, "certificate") + b"\n" + _pem(properties, "key")
    else:
        if certificate := properties.get("ssl.certificate.location"):
            context.load_cert_chain(certificate, properties.get("ssl.key.location"), password)
        return
    # Python loads keys from files only. This one is readable by its owner alone.
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(pem)
        context.load_cert_chain(file.name, password=password)


def _pem(properties: Mapping[str, Any], part: str) -> bytes:
    if text := properties.get(f"ssl.{part}.pem"):
        return str(text).encode()
    location = properties.get(f"ssl.{part}.location")
    return read_store(f"ssl.{part}", location) if location else b""


@contextmanager
def _loading(what: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise ConfigError(f"TLS: cannot use {what}: {error}") from error
