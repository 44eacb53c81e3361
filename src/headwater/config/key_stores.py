"""Java's trust stores and key stores, recognised by their content. No error shows a secret.

A key store should hold one key, protected by the store's password. A PKCS #12 trust store, or a key
store with Java 8's ciphers, needs the package ``cryptography``. The insights service needs it for
any PKCS #12 key store.

A trust store must contain the root certificate, although Java also accepts an intermediate one.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from headwater.config.files import read_limited
from headwater.diagnostics.text import shell_word
from headwater.errors import ConfigError

TRUST_STORE, KEY_STORE = "ssl.truststore", "ssl.keystore"

_MAX_BYTES = 16 << 20
_JAVA_TYPES = {b"\xfe\xed\xfe\xed": "JKS", b"\xce\xce\xce\xce": "JCEKS"}


def is_pem(store: str, location: str, declared_type: str) -> bool:
    """Whether a store is PEM and not PKCS #12. Raises :class:`ConfigError` if it is neither."""
    unread = ""
    kind = declared_type.upper() or ("JKS" if location.lower().endswith(".jks") else "PKCS12")
    try:
        data = read_store(store, location)
    except ConfigError as error:  # not final: a variable may still replace the location
        unread = f"{error}. "
    else:
        kind = _JAVA_TYPES.get(data[:4], "PEM" if b"-----BEGIN " in data else "PKCS12")
    if kind in ("PEM", "PKCS12"):
        return kind == "PEM"
    source = shell_word(location)
    if store == TRUST_STORE:
        target = f"{location}.pem"
        command = f"keytool -list -rfc -keystore {source} > {shell_word(target)}"
        then = ""
    else:
        target = f"{location}.p12"
        command = (
            f"keytool -importkeystore -srckeystore {source} -destkeystore {shell_word(target)} "
            "-deststoretype PKCS12"
        )
        then = f". Enter the key's password as the new store's, and set {store}.password to it"
    raise ConfigError(
        f"{unread}{store}.location: only PKCS12 and PEM work outside of Java; convert the store "
        f"with `{command}`, and set {store}.location to {target}{then}"
    )


def trusted_pem(location: str, password: str) -> str:
    """All certificates of a PKCS #12 file."""
    return _load(TRUST_STORE, location, password)[1]


def missing_roots(properties: Mapping[str, Any]) -> list[str]:
    """The issuers of a client's trusted certificates that it does not trust themselves. Java
    accepts a chain that ends before them, and OpenSSL does not.
    """
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(
            properties.get("ssl.ca.location"), cadata=properties.get("ssl.ca.pem")
        )
    except OSError, TypeError, ValueError:  # neither is set, or it is no file of certificates
        return []
    trusted: list[Any] = context.get_ca_certs()
    missing = {each["issuer"] for each in trusted} - {each["subject"] for each in trusted}
    return sorted(", ".join(value for part in name for _, value in part) for name in missing)


def identity_pem(location: str, password: str, key_password: str = "") -> tuple[str, str]:
    """The certificate chain and the key of a PKCS #12 file. ``key_password`` encrypts the key."""
    key, chain = _load(KEY_STORE, location, password)
    if key is None:
        raise ConfigError(f"the keystore {location} has no key with a certificate")
    from cryptography.hazmat.primitives import serialization as forms

    secret = key_password.encode()
    encryption = forms.BestAvailableEncryption(secret) if secret else forms.NoEncryption()
    pem = key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, encryption)
    return chain, pem.decode()


def _load(store: str, location: str, password: str) -> tuple[Any, str]:
    data = read_store(store, location)
    try:
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.serialization import Encoding, pkcs12
    except ImportError:
        raise ConfigError(f"to read {store}.location: pip install cryptography") from None
    try:
        with warnings.catch_warnings(action="ignore"):  # about old roots in Java's own store
            key, own, others = pkcs12.load_key_and_certificates(data, password.encode() or None)
    except ValueError, UnsupportedAlgorithm:
        raise ConfigError(
            f"{store}.password is {'wrong' if password else 'missing'}, or {location} is not a "
            "PKCS12 file"
        ) from None
    if not (certificates := [own, *others] if own else others):
        raise ConfigError(f"{store}.location: {location} has no certificate")
    return key, "".join(each.public_bytes(Encoding.PEM).decode() for each in certificates)


def read_store(store: str, location: str) -> bytes:
    """The file of the property ``store``.location. Raises :class:`ConfigError`."""
    try:
        with Path(location).open("rb") as file:
            return bytes(read_limited(file, _MAX_BYTES))
    except (OSError, ValueError, ConfigError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"cannot read {store}.location: {cause}") from None
