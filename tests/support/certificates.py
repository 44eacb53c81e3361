"""A certificate authority for tests, and one identity in each form that librdkafka reads."""

import hashlib
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives import serialization as forms
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import pkcs12

PASSWORD = "key-password"
_PEM = forms.Encoding.PEM
_DAY = timedelta(days=1)


def _issue(name, issuer=None, issuer_key=None, *, is_ca=False):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = x509.CertificateBuilder(
        issuer.subject if issuer else subject, subject, key.public_key(),
        x509.random_serial_number(), now - _DAY, now + _DAY,
    )  # fmt: skip
    loopback = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    builder = builder.add_extension(x509.BasicConstraints(is_ca or issuer is None, None), True)
    return builder.add_extension(loopback, False).sign(issuer_key or key, hashes.SHA256()), key


def _revocation(certificate, ca_key):
    now = datetime.now(UTC)
    entry = x509.RevokedCertificateBuilder(certificate.serial_number, now - _DAY).build()
    builder = x509.CertificateRevocationListBuilder(certificate.issuer, now - _DAY, now + _DAY)
    return builder.add_revoked_certificate(entry).sign(ca_key, hashes.SHA256())


def write_certificates(folder):
    """Fill a folder, which also serves as a folder of authorities."""
    ca, ca_key = _issue("ca")
    certificate, key = _issue("agents", ca, ca_key)
    locked = forms.BestAvailableEncryption(PASSWORD.encode())
    # OpenSSL finds an authority in a folder by this hash of its name.
    hashed = hashlib.sha1(ca.subject.public_bytes()[2:]).digest()[3::-1].hex()
    files = {
        "ca.pem": ca.public_bytes(_PEM),
        f"{hashed}.0": ca.public_bytes(_PEM),
        "other-ca.pem": _issue("other")[0].public_bytes(_PEM),
        "rootless.pem": _issue("issuing", ca, ca_key, is_ca=True)[0].public_bytes(_PEM),
        "revoked.pem": _revocation(certificate, ca_key).public_bytes(_PEM),
        "certificate.pem": certificate.public_bytes(_PEM),
        "key.pem": key.private_bytes(_PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption()),
        "locked.pem": key.private_bytes(_PEM, forms.PrivateFormat.PKCS8, locked),
        "keystore.p12": pkcs12.serialize_key_and_certificates(b"a", key, certificate, [ca], locked),
    }
    files["both.pem"] = files["key.pem"] + files["certificate.pem"]
    for name, content in files.items():
        (folder / name).write_bytes(content)
