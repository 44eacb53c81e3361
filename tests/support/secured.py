"""A broker with a listener for each kind of login, and an OIDC provider, all on loopback."""

from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import flask
from confluent_kafka import admin

from headwater import Config
from headwater.local import LocalKafka
from headwater.local.ports import choose_nodes
from tests.support import tokens
from tests.support.certificates import write_certificates
from tests.support.processes import eventually
from tests.support.s3 import serving

USER, SECRET = "agents", "the-right-one"
_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_SSL", "SASL_PLAINTEXT")
_MODULES = {
    "PLAIN": f'plain.PlainLoginModule required user_{USER}="{SECRET}"',
    "SCRAM-SHA-256": "scram.ScramLoginModule required",
    "SCRAM-SHA-512": "scram.ScramLoginModule required",
    "OAUTHBEARER": 'oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub="b"',
}


@dataclass
class SecuredKafka:
    ports: dict[str, int]
    folder: Path
    provider_port: int

    def config(self, properties, **settings):
        """In values, ``@name`` is the path of a certificate file and ``<name`` its text."""
        port = self.ports[properties.get("security.protocol", "PLAINTEXT")]
        kafka = {name: self._resolved(value) for name, value in properties.items()}
        return Config(bootstrap_servers=f"127.0.0.1:{port}", kafka=kafka, partitions=2, **settings)

    def _resolved(self, value):
        if value.startswith(("@", "<")):
            path = self.folder / value[1:]
            return str(path) if value[0] == "@" else path.read_text()
        return value.replace("PROVIDER", f"127.0.0.1:{self.provider_port}")


def _provider():
    app = flask.Flask("provider")

    @app.post("/token/<lifetime_s>")
    def issue(lifetime_s):
        login, form = flask.request.authorization, flask.request.form.to_dict()
        if (login.username, login.password) != (USER, SECRET):
            return {"error": "invalid_client"}, 401
        if form != {"grant_type": "client_credentials", "scope": "kafka agents"}:
            return {"error": "invalid_scope"}, 400
        return {"access_token": tokens.token(lifetime_s)[0]}

    app.post("/down")(lambda: ("", 503))
    return app


def _broker_properties(ports, controller, folder):
    listeners = ",".join(f"{name}://127.0.0.1:{port}" for name, port in ports.items())
    protocols = ",".join(f"{name}:{name}" for name in ports)
    return {
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": f"CONTROLLER:PLAINTEXT,{protocols}",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(folder / "both.pem"),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(folder / "ca.pem"),
        "listener.name.ssl.ssl.client.auth": "required",
        "sasl.enabled.mechanisms": ",".join(_MODULES),
        # With this, a connection ends when its token expires, unless it has logged in again.
        "connections.max.reauth.ms": "3600000",
    } | {
        f"listener.name.{listener}.{mechanism.lower()}.sasl.jaas.config": (
            f"org.apache.kafka.common.security.{module};"
        )
        for listener in ("sasl_ssl", "sasl_plaintext")
        for mechanism, module in _MODULES.items()
    }


def _add_scram_user(kafka):
    client = admin.AdminClient({"bootstrap.servers": kafka.bootstrap_servers})
    for mechanism in (admin.ScramMechanism.SCRAM_SHA_256, admin.ScramMechanism.SCRAM_SHA_512):
        info = admin.ScramCredentialInfo(mechanism, 4096)
        change = admin.UserScramCredentialUpsertion(USER, info, SECRET.encode())
        client.alter_user_scram_credentials([change])[USER].result(60)

    def is_known():
        users = client.describe_user_scram_credentials().result(60)
        return USER in users and len(users[USER].scram_credential_infos) == 2

    eventually(is_known, 60, "the broker knows the user")


@contextmanager
def secured_kafka(folder):
    write_certificates(folder)
    controller, *others = (node.port for node in choose_nodes(1 + len(_PROTOCOLS)))
    ports = dict(zip(_PROTOCOLS, others, strict=True))
    properties = _broker_properties(ports, controller, folder)
    identity = (str(folder / "certificate.pem"), str(folder / "key.pem"))
    with (
        LocalKafka(port=ports["PLAINTEXT"], properties=properties) as kafka,
        serving(_provider(), ssl_context=identity) as provider_port,
    ):
        _add_scram_user(kafka)
        yield SecuredKafka(ports, folder, provider_port)
