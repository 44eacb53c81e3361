"""A Kafka client's .properties file as the configuration."""

import re
import shutil
import subprocess
import sys
import traceback

import pytest

from headwater import Config, ConfigError
from headwater.config.key_stores import identity_pem
from headwater.kafka.login.tls import tls_context
from tests.support.certificates import PASSWORD, write_certificates

JAAS = "sasl.jaas.config=org.apache.kafka.common.security."
PLAIN = f"{JAAS}plain.PlainLoginModule required "
CLIENT = r"""# Required connection configs
! another comment \
bootstrap.servers : a\:9093,b:9093
  security.protocol SASL_SSL
sasl.mechanism=SCRAM-SHA-512
sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
    username='Zo\u00eb' \
    password="hunter2 é;=#//\\"\\\\\ud83d\ude00";
key.serializer=org.apache.kafka.common.serialization.StringSerializer
ssl.endpoint.identification.algorithm=
"""


@pytest.fixture
def load(tmp_path):
    def load(text, name="client.properties", encoding="utf-8", **variables):
        (tmp_path / name).write_bytes(text.encode(encoding))
        return Config.load({"HEADWATER_CONFIG": str(tmp_path / name), **variables})

    return load


@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("name", "encoding"),
    [("c.properties", each) for each in ("utf-8-sig", "utf-16", "latin-1")] + [("c.conf", "utf-8")],
)
def test_javas_syntax(load, name, encoding, end):
    config = load(CLIENT.replace("\n", end), name, encoding)
    assert config.bootstrap_servers == "a:9093,b:9093"
    assert config.kafka == {
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": "Zoë",
        "sasl.password": 'hunter2 é;=#//"\\😀',
        "ssl.endpoint.identification.algorithm": "none",
    }
    assert "hunter2" not in repr(config)


def test_variables_override_it_and_toml_stays_toml(load):
    assert load(CLIENT, HEADWATER_KAFKA_SASL_PASSWORD="new").kafka["sasl.password"] == "new"
    assert load('bootstrap_servers = "a:1"\nprefix = "p."').prefix == "p."


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        (
            f'{JAAS}oauthbearer.OAuthBearerLoginModule required clientId="a" clientSecret="b" '
            "extension_logicalCluster='lkc-1';\nsasl.oauthbearer.token.endpoint.url=https\\://x/t\n"
            "sasl.login.callback.handler.class=org.apache.kafka.OAuthBearerLoginCallbackHandler",
            {
                "sasl.oauthbearer.client.id": "a",
                "sasl.oauthbearer.client.secret": "b",
                "sasl.oauthbearer.extensions": "logicalCluster=lkc-1",
                "sasl.oauthbearer.token.endpoint.url": "https://x/t",
                "sasl.oauthbearer.method": "oidc",
            },
        ),
        (
            "sasl.mechanism = AWS_MSK_IAM\n"
            "sasl.jaas.config = software.amazon.msk.auth.iam.IAMLoginModule required;\n"
            "sasl.client.callback.handler.class = software.amazon.IAMClientCallbackHandler",
            {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": "headwater.kafka.msk:token"},
        ),
        (
            "ssl.truststore.type=PEM\nssl.truststore.location=C:\\\\ca.pem\n"
            "ssl.keystore.type=PEM\nssl.keystore.location=/me.pem",
            {
                "ssl.ca.location": "C:\\ca.pem",
                "ssl.certificate.location": "/me.pem",
                "ssl.key.location": "/me.pem",
            },
        ),
        (
            "ssl.truststore.certificates=-----BEGIN X----- \\\n QUJD \\\n RA== \\\n-----END X-----",
            {"ssl.ca.pem": "\n-----BEGIN X-----\nQUJDRA==\n-----END X-----\n"},
        ),
        (
            "exclude.internal.topics=true\nmetadata.max.idle.ms=1\nspecific.avro.reader=true\n"
            "socket.connection.setup.timeout.max.ms=1\nssl.trustmanager.algorithm=PKIX\n"
            "connections.max.idle.ms=-1\nexclude.internal.topic=misspelled",
            {"connections.max.idle.ms": "0", "exclude.internal.topic": "misspelled"},
        ),
        (
            "ssl.cipher.suites=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
            {"ssl.cipher.suites": "ECDHE-RSA-AES256-GCM-SHA384"},
        ),
        ("sasl.username=a\nsasl.password=b  ", {"sasl.username": "a", "sasl.password": "b"}),
    ],
)
def test_translations(load, text, meant):
    assert load(f"bootstrap.servers=a:1\n{text}").kafka == meant


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f'{PLAIN}username="a" password="hunter2"', "semicolon"),
        (f"{PLAIN}username=\u201ca b\u201d password=\u201chunter2\u201d;", "straight quotes"),
        (f"{PLAIN}username=\u201ca\u201d password=\u201chunter2\u201d;", "straight quotes"),
        (f'{PLAIN}\\ \n  password="hunter2";', "line 3 is not a Kafka property"),
        ("sasl.password=\nhunter2.x", "line 3 is not"),
        (f'{PLAIN}username="a" hunter2="b";', "option 2 works only in Java"),
        ('sasl.jaas.config=a.Krb5LoginModule required keyTab="hunter2";', "are translated"),
        ("ssl.truststore.location=/t.jks\nssl.truststore.password=hunter2", "keytool -list"),
        ("ssl.keystore.location=/k.jks\nssl.keystore.password=hunter2", "keytool -import"),
        ("ssl.trustmanager.algorithm=hunter2", "works only in Java"),
        ("interceptor.classes=hunter2", "interceptor.classes works only in Java"),
        ('sasl.username="hunter2"', "line 2: remove the quotes"),
        ("ssl.enabled.protocols=TLSv1.3", "cannot exclude"),
        ("sasl.password=\\uhunter2", "line 2 has .u without"),
    ],
)
def test_errors_name_the_cause_and_no_secret(load, text, cause):
    with pytest.raises(ConfigError, match=cause) as raised:
        load(f"bootstrap.servers=a:1\n{text}")
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def store(kind, path, password=PASSWORD):
    return f"bootstrap.servers=a:1\nssl.{kind}.location={path}\nssl.{kind}.password={password}"


def test_stores_are_recognised_by_content(load, tmp_path, monkeypatch):
    write_certificates(tmp_path)
    path, ca = (tmp_path / "keystore.p12").rename(tmp_path / "a.jks"), tmp_path / "ca.pem"
    assert ca.read_text() in load(store("truststore", path)).kafka["ssl.ca.pem"]
    assert load(store("truststore", ca)).kafka == {"ssl.ca.location": str(ca)}
    config = load(store("keystore", path, ""), HEADWATER_KAFKA_SSL_KEYSTORE_PASSWORD=PASSWORD)
    assert tls_context(config.kafka)
    wrong = store("truststore", path, "hunter2")
    with pytest.raises(ConfigError, match="password is wrong") as raised:
        load(wrong)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    with pytest.raises(ConfigError, match="pip install cryptography"):
        load(store("truststore", path))


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("keytool"), reason="needs keytool")
def test_the_printed_commands_convert_jks(load, tmp_path):
    def run(command, *typed):
        subprocess.run(["sh", "-c", command], input="\n".join([*typed, ""]), text=True, check=True)

    def convert(kind, *typed):
        with pytest.raises(ConfigError) as raised:
            load(store(kind, path))
        run(re.search("`(.*)`", str(raised.value))[1], *typed)

    path = tmp_path / "my store"
    run(
        f"keytool -genkeypair -keyalg EC -dname CN=a -storetype JKS -keystore '{path}' "
        "-storepass of-store -keypass of-key"
    )
    convert("truststore", "of-store")
    assert tls_context(load(store("truststore", f"{path}.pem")).kafka).cert_store_stats()["x509"]
    convert("keystore", "of-key", "of-key", "of-store", "of-key")
    assert "PRIVATE KEY" in identity_pem(f"{path}.p12", "of-key")[1]
