"""The renewal of OAuth tokens, and tokens for Amazon MSK."""

import base64
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from headwater.errors import AuthenticationFailed, ConfigError, Unavailable
from headwater.kafka import msk
from headwater.kafka.login.tokens import TokenSource, token_source
from tests.support.s3 import aws_environment

OAUTH = {"security.protocol": "sasl_ssl", "sasl.mechanism": "OAUTHBEARER"}


class Issuer:
    def __init__(self, error=None):
        self.now, self.calls, self.error = 0, 0, error
        self.source = TokenSource(self.issue, lambda: self.now)

    def issue(self):
        self.calls += 1
        time.sleep(0.005)
        if self.error:
            raise self.error
        return f"at-{self.now}", self.now + 100

    def at(self, now):
        self.now = now
        return self.source.token().value


def test_one_renewal_for_all_threads_after_half_the_lifetime():
    issuer = Issuer()
    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(issuer.at, [0] * 8)) == {"at-0"}
    assert (issuer.at(49), issuer.at(50), issuer.calls) == ("at-0", "at-50", 2)


def test_a_token_is_used_until_it_expires_while_renewals_fail():
    issuer = Issuer()
    issuer.at(0)
    issuer.error = RuntimeError("no")
    assert (issuer.at(80), issuer.at(80.5), issuer.calls) == ("at-0", "at-0", 2)
    with pytest.raises(Unavailable, match="RuntimeError: no"):
        issuer.at(100)
    issuer.error = None
    assert issuer.at(101) == "at-101"


@pytest.mark.parametrize(
    ("error", "kind"), [(KeyError("why"), AuthenticationFailed), (OSError("why"), Unavailable)]
)
def test_a_first_failure_has_its_reason(error, kind):
    with pytest.raises(kind, match="why"):
        Issuer(error).at(0)


@pytest.mark.parametrize(
    "result",
    [
        *(None, "hidden", ("hidden",), (b"hidden", 9e9), (9e9, "hidden"), ("hiddené", 9e9)),
        *(("hidden", 900), ("hidden", 9e12), ("hidden", 9e9, None), ("", 9e9)),
        *(("hidden", 9e9, "", {"auth": "a"}), ("hidden", 9e9, "", {"a_b": "a"})),
    ],
)
def test_malformed_results_are_refused_and_not_shown(result):
    with pytest.raises(ConfigError, match="must") as raised:
        TokenSource(lambda: result).token()
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("name", ["no_such_module:f", "os:nothing", "os", "os:sep", "", 5])
def test_a_callback_that_is_no_function(name):
    with pytest.raises(ConfigError, match="module:function"):
        token_source(OAUTH | {"oauth_cb": name})


@pytest.fixture
def aws():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with aws_environment(endpoint), pytest.MonkeyPatch.context() as patch:
            yield patch


@pytest.mark.parametrize(
    ("options", "region"), [(None, "us-east-1"), ("region=eu-west-1", "eu-west-1")]
)
def test_msk_tokens_are_signed_for_the_region(aws, options, region):
    named = {"oauth_cb": "headwater.kafka.msk:token", "sasl.oauthbearer.config": options}
    token = token_source(OAUTH | named).token()
    signed = base64.urlsafe_b64decode(token.value + "==").decode()
    assert f"%2F{region}%2Fkafka-cluster" in signed and "X-Amz-Credential=dummy" in signed
    assert 700 < token.expires_s - time.time() <= 900


def test_msk_says_what_is_missing(aws):
    with pytest.raises(ConfigError, match="region=NAME"):
        msk.token("eu-west-1")
    aws.setattr("botocore.session.Session.get_credentials", lambda _: None)
    with pytest.raises(ConfigError, match="no AWS credentials"):
        msk.token()
    aws.setitem(sys.modules, "aws_msk_iam_sasl_signer", None)
    with pytest.raises(ConfigError, match=r"\.\[msk\]"):
        msk.token()
