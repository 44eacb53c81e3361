"""The S3 tier with s3fs against moto: only a missing key counts as missing."""

import secrets
import socket
import traceback

import pytest
from werkzeug import Response

from headwater.errors import ConfigError, KeyNotFound, Unavailable
from headwater.tiers import open_tier
from tests.support.s3 import s3_at, s3_server
from tests.support.tiers import CALLS

pytestmark = pytest.mark.slow  # the server's start alone takes over 3 s


@pytest.fixture(scope="module")
def s3():
    with s3_server() as server:
        yield server


@pytest.fixture
def bucket(s3):
    name = f"bucket-{secrets.token_hex(4)}"
    s3.fault = None
    s3.fs.mkdir(name)
    return name


@pytest.fixture
def tier(bucket):
    with open_tier(f"s3://{bucket}/agents") as opened:
        yield opened


def assert_all_calls_raise(tier, kind, text=None):
    for call in CALLS.values():
        with pytest.raises(kind, match=text):
            call(tier)


def test_values_are_saved_listed_and_deleted(tier):
    assert list(tier.list()) == []
    values = {"B/c": b"", "a": b"1", "a/b": bytes(2_000_000), "é ?*": b"2"}
    for key, value in values.items():
        tier.save(key, value)
    assert [(each.key, tier.load(each.key)) for each in tier.list()] == list(values.items())
    assert [each.size_bytes for each in tier.list("a/")] == [2_000_000]
    for key in [*values, "never"]:
        tier.delete(key)
        with pytest.raises(KeyNotFound):
            tier.load(key)


def test_a_listing_does_not_hide_what_another_client_saves_later(s3, bucket, tier):
    tier.save("f/a", b"1")
    tier.save("f/b", b"2")
    path = f"{bucket}/agents/f/b.value"
    stored = s3.fs.cat_file(path)
    tier.delete("f/b")
    assert [each.key for each in tier.list()] == ["f/a"]
    s3.fs.pipe_file(path, stored)
    assert tier.load("f/b") == b"2"


def test_a_missing_bucket_is_not_an_empty_one(s3, bucket, tier):
    s3.fs.rmdir(bucket)
    assert_all_calls_raise(tier, ConfigError, "bucket does not exist")


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (403, "AccessDenied", ConfigError),
        (400, "ExpiredToken", ConfigError),
        (400, "InvalidToken", ConfigError),
        (404, "404", ConfigError),
        (400, "RequestTimeout", Unavailable),
        (500, "InternalError", Unavailable),
        (503, "ServiceUnavailable", Unavailable),
    ],
)
def test_error_responses(s3, tier, status, code, kind):
    tier.save("a", b"1")
    s3.fault = Response(f"<Error><Code>{code}</Code><Message>no</Message></Error>", status)
    assert_all_calls_raise(tier, kind)
    s3.fault = None
    assert tier.load("a") == b"1"


def test_an_interrupted_download_is_not_corruption(s3, tier, monkeypatch):
    monkeypatch.setattr("s3fs.S3FileSystem.retries", 1)
    s3.fault = Response(iter([b"half"]), headers={"Content-Length": "100"})
    with pytest.raises(Unavailable):
        tier.load("a")


def test_a_store_that_is_down():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with s3_at(closed.getsockname()[1]), open_tier("s3://bucket/a") as tier:
            assert_all_calls_raise(tier, Unavailable, "Could not connect")


def test_incomplete_credentials():
    with s3_server(), pytest.MonkeyPatch.context() as patch:
        patch.delenv("AWS_SECRET_ACCESS_KEY")
        with open_tier("s3://bucket/a") as tier:
            assert_all_calls_raise(tier, ConfigError, "Partial credentials")


def test_credentials_in_the_address_are_not_printed(bucket):
    url = f"s3://key:hidden/covert@{bucket}/a"
    with pytest.raises(ConfigError) as raised, open_tier(url) as tier:
        tier.load("a")
    printed = "".join(traceback.format_exception(raised.value))
    assert "hidden" not in printed and "covert" not in printed
