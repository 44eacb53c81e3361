"""Each kind of login on a real broker, by librdkafka and by the client of insights."""

import asyncio
import re
import shutil
import subprocess
import sys
import threading
import tomllib
import traceback
from datetime import timedelta

import pytest
from click.testing import CliRunner

import headwater
from consumers.retention.kafka import take_over_retention
from headwater.cli import cli
from headwater.errors import AuthenticationFailed, Unavailable
from headwater.fleet.clients import FleetConsumer
from headwater.kafka import clients
from headwater.kafka.groups.membership import Membership
from headwater.kafka.topics.setup import connect_fleet
from tests.support import tokens
from tests.support.certificates import PASSWORD
from tests.support.main_job import run_main_job
from tests.support.processes import ROOT, environment, eventually, programs
from tests.support.secured import SECRET, USER, secured_kafka

pytestmark = pytest.mark.kafka

CA = {"ssl.ca.location": "@ca.pem"}
TLS = CA | {"security.protocol": "SSL"}
MUTUAL = TLS | {"ssl.certificate.location": "@certificate.pem", "ssl.key.location": "@key.pem"}
NO_CA = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}
NO_CA |= {"sasl.username": USER, "sasl.password": SECRET}
PLAIN = NO_CA | CA
SCRAM = PLAIN | {"sasl.mechanism": "SCRAM-SHA-512"}
OAUTH = CA | {"security.protocol": "SASL_SSL", "sasl.mechanism": "OAUTHBEARER"}
CALLBACK = OAUTH | {"oauth_cb": "tests.support.tokens:token"}
ENDPOINT = "sasl.oauthbearer.token.endpoint.url"
OIDC = OAUTH | {
    ENDPOINT: "https://PROVIDER/token/900",
    "https.ca.location": "@ca.pem",
    "sasl.oauthbearer.method": "oidc",
    "sasl.oauthbearer.client.id": USER,
    "sasl.oauthbearer.client.secret": SECRET,
    "sasl.oauthbearer.scope": "kafka agents",
    "sasl.oauthbearer.extensions": "logicalCluster=a,identityPoolId=b",
}
LOCKED = {"ssl.key.password": PASSWORD}
ACCEPTED = {
    "ca-text": NO_CA | {"ssl.ca.pem": "<ca.pem"},
    "ca-folder": NO_CA | {"ssl.ca.location": "@"},
    "unverified": NO_CA | {"enable.ssl.certificate.verification": "false"},
    "key-file": MUTUAL | LOCKED | {"ssl.key.location": "@locked.pem"},
    "key-text": TLS
    | LOCKED
    | {"ssl.certificate.pem": "<certificate.pem", "ssl.key.pem": "<locked.pem"},
    "keystore": TLS | {"ssl.keystore.location": "@keystore.p12", "ssl.keystore.password": PASSWORD},
    "scram-256": SCRAM | {"sasl.mechanism": "SCRAM-SHA-256", "security.protocol": "SASL_PLAINTEXT"},
    "scram-512": SCRAM,
    "callback": CALLBACK,
    "oidc": OIDC,
}
REFUSED = {
    "password": PLAIN | {"sasl.password": "hunter2"},
    "oidc-secret": OIDC | {"sasl.oauthbearer.client.secret": "hunter2"},
    "oidc-ca": OIDC | {"https.ca.location": "@other-ca.pem"},
    "other-ca": PLAIN | {"ssl.ca.location": "@other-ca.pem"},
    "scram": SCRAM | {"sasl.password": "hunter2"},
    "system-ca": PLAIN | {"ssl.ca.location": "probe"},
    "revoked": PLAIN | {"ssl.crl.location": "@revoked.pem"},
    "no-certificate": TLS,
}


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with secured_kafka(tmp_path_factory.mktemp("certificates")) as kafka:
        connect_fleet(kafka.config({}))
        yield kafka


def variables(config):
    return {f"HEADWATER_KAFKA_{k.upper().replace('.', '_')}": v for k, v in config.kafka.items()}


async def brokers_for_insights(config):
    from aiokafka import AIOKafkaClient
    from faust.transport.drivers.aiokafka import credentials_to_aiokafka_auth

    from streams.insights.credentials import credentials

    login = credentials_to_aiokafka_auth(credentials(config))
    client = AIOKafkaClient(bootstrap_servers=config.bootstrap_servers, **login)
    try:
        await client.bootstrap()
        return client.cluster.brokers()
    finally:
        await client.close()


@pytest.mark.parametrize("login", ACCEPTED)
@pytest.mark.faust
def test_accepted_logins(secured, login):
    config = secured.config(ACCEPTED[login])
    assert len(clients.metadata(clients.admin(config), config).brokers) == 1
    assert len(asyncio.run(brokers_for_insights(config))) == 1


@pytest.mark.parametrize(
    "login",
    [pytest.param(name, marks=[pytest.mark.long] * (n > 3)) for n, name in enumerate(REFUSED)],
)
@pytest.mark.faust
def test_a_refused_login_does_not_wait_for_the_read_timeout(secured, login):
    config = secured.config(REFUSED[login], read_timeout=timedelta(minutes=5))
    with pytest.raises(AuthenticationFailed, match="authentication") as raised:
        headwater.connect(config).open()
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))
    from aiokafka.errors import KafkaError

    with pytest.raises((KafkaError, AuthenticationFailed)):
        asyncio.run(brokers_for_insights(config))


def test_a_listener_for_another_protocol_is_unavailable_and_the_protocol_is_named(secured):
    config = headwater.Config(
        bootstrap_servers=secured.config(PLAIN).bootstrap_servers, read_timeout=timedelta(seconds=1)
    )
    with pytest.raises(Unavailable, match=r"security\.protocol=PLAINTEXT"):
        headwater.connect(config).open()


def test_a_provider_that_is_down_is_retryable(secured):
    with pytest.raises(Unavailable, match="503"):
        headwater.connect(secured.config(OIDC | {ENDPOINT: "https://PROVIDER/down"})).open()


@pytest.mark.parametrize(
    ("command", "login", "status"),
    [
        ("agents", CALLBACK, 0),
        ("agents", REFUSED["oidc-secret"], 4),
        pytest.param("agents", REFUSED["password"], 4, marks=pytest.mark.long),
        ("doctor", REFUSED["oidc-secret"], 1),
    ],
)
def test_commands_log_in(secured, command, login, status):
    config = secured.config(login)
    result = CliRunner().invoke(cli, [command], env=environment(config) | variables(config))
    assert result.exit_code == status, result.output
    assert ("authentication" in result.output) == bool(status)


@pytest.mark.faust
def test_all_clients_share_one_token(secured):
    config = secured.config(OIDC | {ENDPOINT: "https://PROVIDER/token/901"})
    with headwater.connect(config) as hw, hw.agent("one") as agent, agent.change() as state:
        state.data["n"] = 1
    asyncio.run(brokers_for_insights(config))
    assert tokens.issued.count("901") == 1


def test_clients_can_be_closed_while_their_constructors_sleep(secured):
    config, sleeping = secured.config(CALLBACK), set()
    for _ in range(5):
        clients.producer(config).close()
        clients.consumer(config, clients.SCANS).close()
        sleeping |= {each for each in threading.enumerate() if each.name == "headwater-login"}
    assert sleeping, "confluent-kafka is newer than _NEWEST_TESTED"
    for thread in sleeping:
        thread.join()


def test_the_documented_vendor_snippet_works_in_each_kind_of_client(secured, caplog):
    page = (ROOT / "docs" / "security.md").read_text()
    snippet = tomllib.loads(
        re.search(r"## Confluent Cloud.*?```toml\n(.*?)```", page, re.DOTALL)[1]
    )
    config = secured.config(PLAIN)
    usual = {"socket.timeout.ms": 60_000, "delivery.timeout.ms": 120_000, "linger.ms": 1}
    ours = {**config.kafka, "bootstrap.servers": config.bootstrap_servers}
    config = config.with_(kafka=snippet["kafka"] | usual | ours)
    with headwater.connect(config) as hw:
        with hw.transaction() as tx:
            tx.change("vendor", session="s").data["n"] = 1
        assert hw.recover("vendor").state.data["n"] == 1
    take_over_retention(config).close()
    member = Membership(config, "vendor", "index")
    try:
        eventually(lambda: member.poll(0.05) or member.owned == {0, 1}, 60, "an assignment")
    finally:
        member.close()
    assert "CONFWARN" not in caplog.text


@pytest.mark.long
def test_an_agent_outlasts_its_tokens(secured):
    config = secured.config(
        CALLBACK | {"sasl.oauthbearer.config": "8"}, lease=timedelta(seconds=15)
    )
    with headwater.connect(config) as hw, hw.agent("renewed") as agent:
        made = []

        def change():
            with agent.change() as state:
                state.data["n"] = state.data.get("n", 0) + 1
            made.append(None)
            return tokens.issued.count("8") >= 5

        eventually(change, 90, "four renewals", step_s=0.1)
        assert hw.recover("renewed").state.data["n"] == len(made)


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.faust
def test_insights_outlasts_its_tokens(secured, tmp_path):
    config = secured.config(OIDC | {ENDPOINT: "https://PROVIDER/token/9"})
    feed = FleetConsumer(secured.config({}), "samples")
    with programs(config, tmp_path) as started:
        insights = started.start("insights", "headwater", ["-v", "insights"], **variables(config))
        eventually(lambda: tokens.issued.count("9") >= 10, 120, "renewals in both processes")
        list(feed.read_all())
        eventually(lambda: bool(feed.read(0.5)), 60, "a sample that was sent with a later token")
        insights.end()
    feed.close()
    assert "the worker of insights" not in insights.log.read_text()


@pytest.mark.long
@pytest.mark.timeout(400)
def test_the_main_job_with_expiring_tokens(secured, tmp_path):
    config = secured.config(OIDC | {ENDPOINT: "https://PROVIDER/token/20"}, prefix="job.")
    run_main_job(config, tmp_path, **variables(config))


@pytest.mark.long
@pytest.mark.faust
@pytest.mark.skipif(not all(map(shutil.which, ["keytool", "openssl"])), reason="needs both tools")
@pytest.mark.parametrize("is_legacy", [False, True])
def test_javas_properties_with_pkcs12_stores(secured, tmp_path, is_legacy):
    trust, keys, file = (tmp_path / each for each in ("trust.jks", "keys", "client.properties"))
    keytool = f"keytool -importcert -noprompt -keystore {trust} -storepass {PASSWORD}"
    keytool += " -J-Dkeystore.pkcs12.legacy" * is_legacy
    for command in (
        *(f"{keytool} -alias {name} -file {name}.pem" for name in ("other-ca", "ca")),
        f"openssl pkcs12 -export -in both.pem -certfile ca.pem -out {keys} -passout pass:{PASSWORD}"
        + " -legacy" * is_legacy,
    ):
        subprocess.run(command.split(), cwd=secured.folder, check=True)
    file.write_text(
        f"bootstrap.servers={secured.config(TLS).bootstrap_servers}\nsecurity.protocol=SSL\n"
        f"ssl.truststore.location={trust}\nssl.truststore.password={PASSWORD}\n"
        f"ssl.keystore.location={keys}\nssl.keystore.password={PASSWORD}\n"
        f"ssl.key.password={PASSWORD}\nssl.keystore.type=JKS\nconnections.max.idle.ms=-1\n"
        "ssl.cipher.suites=TLS_AES_256_GCM_SHA384, TLS_CHACHA20_POLY1305_SHA256\n"
    )
    named = {"HEADWATER_CONFIG": str(file)}
    config = headwater.Config.load(named)
    assert len(asyncio.run(brokers_for_insights(config))) == 1
    child = subprocess.run(
        [sys.executable, "-m", "headwater", "-vv", "agents"],
        env=environment(config) | named,
        capture_output=True,
        text=True,
        check=False,
    )
    assert child.returncode == 0, child.stderr
    assert PASSWORD not in child.stderr and "PRIVATE KEY" not in child.stderr


@pytest.mark.parametrize(
    "trust", [{"ssl.ca.location": "@rootless.pem"}, {"ssl.ca.pem": "<rootless.pem"}]
)
def test_the_root_that_a_trust_store_lacks_is_named(secured, trust):
    with pytest.raises(headwater.AuthenticationFailed, match="lacks the issuer 'ca'"):
        headwater.connect(secured.config({"security.protocol": "SSL"} | trust)).open()
