"""The warnings of ``doctor`` about nested prefixes and versioned buckets, and the audit's actor."""

from uuid import uuid4

import pytest

from headwater import Config
from headwater.cli.connection import user
from headwater.cli.setup.exposure import nested_prefixes, versioned_buckets
from tests.support.s3 import s3_server

LOGIN = {"security.protocol": "sasl_ssl", "sasl.mechanism": "SCRAM-SHA-512", "sasl.username": "ops"}
EXPIRES = {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}


@pytest.fixture(scope="module")
def s3():
    with s3_server() as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "rule", "warns"),
    [
        (None, None, False),
        ("Enabled", None, True),
        ("Suspended", None, True),
        ("Enabled", EXPIRES, False),
        ("Enabled", EXPIRES | {"Filter": {"Prefix": "backup/"}}, False),
        ("Enabled", EXPIRES | {"Filter": {"Prefix": "logs/"}}, True),
        ("Enabled", EXPIRES | {"Filter": {"Tag": {"Key": "a", "Value": "b"}}}, True),
        ("Enabled", EXPIRES | {"Status": "Disabled"}, True),
    ],
)
def test_a_bucket_that_keeps_erased_content_is_reported(s3, status, rule, warns):
    bucket = {"Bucket": uuid4().hex}
    s3.fs.call_s3("create_bucket", **bucket)
    if status:
        s3.fs.call_s3("put_bucket_versioning", VersioningConfiguration={"Status": status}, **bucket)
    if rule:
        rules = {"LifecycleConfiguration": {"Rules": [rule]}}
        s3.fs.call_s3("put_bucket_lifecycle_configuration", **rules, **bucket)
    found = versioned_buckets([f"s3://{bucket['Bucket']}/backup?call_timeout=1m", None, "/local"])
    assert ["has versioning" in message for _, message, _ in found] == [True] * warns


def test_a_bucket_that_does_not_answer_is_not_taken_for_unversioned(s3, monkeypatch):
    def refuse(_, start_response):
        start_response("403 Forbidden", [])
        return [b"<Error><Code>AccessDenied</Code><Message>no</Message></Error>"]

    monkeypatch.setattr(s3, "fault", refuse)
    ((_, message, advice),) = versioned_buckets(["s3://closed/backup"])
    assert message.startswith("not known") and "s3:GetBucketVersioning" in advice


def test_only_installations_within_the_prefix_are_reported():
    topics = [p + name for p in ("a", "a2", "b") for name in ("layout", "events")] + ["a3layout"]
    config = Config(bootstrap_servers="a:1", prefix="a", kafka=LOGIN)
    ((_, message, _),) = nested_prefixes(config, topics)
    assert "'a2' begins with 'a'" in message
    assert not list(nested_prefixes(config.with_(kafka={}), topics))


@pytest.mark.parametrize(
    ("properties", "actor"),
    [
        (LOGIN, "user:ada as User:ops"),
        (LOGIN | {"sasl.mechanism": "OAUTHBEARER"}, "user:ada"),
        (LOGIN | {"security.protocol": "ssl"}, "user:ada"),
        ({}, "user:ada"),
    ],
)
def test_the_actor_has_the_principal_only_of_a_login_by_password(monkeypatch, properties, actor):
    monkeypatch.setenv("LOGNAME", "ada")
    assert user(Config(bootstrap_servers="a:1", kafka=properties)) == actor
