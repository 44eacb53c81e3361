"""A bucket's rule that expires or archives the backup is a problem, and no other rule is."""

import json
import threading
from datetime import UTC, datetime
from uuid import uuid4

import pytest
from click.testing import CliRunner
from werkzeug import Response

import headwater
from consumers.backup import job
from headwater.backup.bucket import BucketCheck, check_bucket
from headwater.backup.pin import read_pins
from headwater.cli import cli
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tests.support.processes import environment, eventually
from tests.support.s3 import s3_server

pytestmark = pytest.mark.slow  # the server's start alone takes over 3 s

EXPIRES = {"Expiration": {"Days": 30}}
TAG = {"Key": "a", "Value": "b"}


def moves_to(storage_class):
    return {"Transitions": [{"Days": 30, "StorageClass": storage_class}]}


def expires(**selection):
    return EXPIRES | {"Filter": selection}


@pytest.fixture(scope="module")
def s3():
    with s3_server() as server:
        yield server


def bucket_with(s3, rule):
    bucket = {"Bucket": uuid4().hex}
    s3.fs.call_s3("create_bucket", **bucket)
    if rule is not None:
        selection = {} if "Prefix" in rule else {"Filter": {"Prefix": ""}}
        rules = {"Rules": [{"ID": "month", "Status": "Enabled"} | selection | rule]}
        s3.fs.call_s3("put_bucket_lifecycle_configuration", LifecycleConfiguration=rules, **bucket)
    return bucket["Bucket"]


def answering(s3, query, status, body):
    """A fault that answers only the requests with this query."""

    def fault(environ, start_response):
        app = Response(body, status) if query in environ["QUERY_STRING"] else s3.moto
        return app(environ, start_response)

    return fault


@pytest.mark.parametrize(
    "rule",
    [
        EXPIRES,
        EXPIRES | {"Prefix": "agents/"},
        {"Expiration": {"Date": datetime(2040, 1, 1, tzinfo=UTC)}},
        expires(),
        expires(Prefix="ag"),
        expires(Prefix="agents/backup/p0001/"),
        moves_to("GLACIER"),
        moves_to("DEEP_ARCHIVE"),
    ],
)
def test_a_harmful_rule_is_named(s3, rule):
    found = check_bucket(f"s3://{bucket_with(s3, rule)}/agents/?call_timeout=1m")
    assert "lifecycle rule 'month'" in found.problem and found.unchecked is None


@pytest.mark.parametrize(
    "rule",
    [
        None,
        EXPIRES | {"Status": "Disabled"},
        EXPIRES | {"Prefix": "logs/"},
        expires(Prefix="agents-old/"),
        expires(Prefix="agents/exports/"),
        expires(Tag=TAG),
        expires(And={"Prefix": "agents/", "Tags": [TAG]}),
        {"Expiration": {"ExpiredObjectDeleteMarker": True}},
        {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}},
        {"NoncurrentVersionTransitions": [{"NoncurrentDays": 1, "StorageClass": "GLACIER"}]},
        {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}},
        *map(moves_to, ("STANDARD_IA", "ONEZONE_IA", "GLACIER_IR", "INTELLIGENT_TIERING")),
    ],
)
def test_other_rules_are_harmless(s3, rule):
    assert check_bucket(f"s3://{bucket_with(s3, rule)}/agents") == BucketCheck()


@pytest.mark.parametrize(
    ("bound", "size_bytes", "is_harmful"),
    [
        *(("GreaterThan", 1 << 20, True), ("GreaterThan", 1 << 30, False)),
        *(("LessThan", 1024, True), ("LessThan", 1, False)),
    ],
)
@pytest.mark.parametrize("form", ["{}", "<And><Prefix>agents</Prefix>{}</And>"])
def test_a_size_filter_counts_if_an_object_can_have_such_a_size(
    s3, monkeypatch, form, bound, size_bytes, is_harmful
):
    selection = form.format(f"<ObjectSize{bound}>{size_bytes}</ObjectSize{bound}>")
    body = (  # moto does not store size filters
        f"<Rules><Rule><Status>Enabled</Status><Filter>{selection}</Filter>"
        "<Expiration><Days>1</Days></Expiration></Rule></Rules>"
    )
    monkeypatch.setattr(s3, "fault", answering(s3, "lifecycle", 200, body))
    found = check_bucket("s3://any/agents")
    assert (bool(found.problem), found.unchecked) == (is_harmful, None)


def test_the_archive_of_intelligent_tiering_is_harmful(s3, monkeypatch):
    body = (
        "<List><IntelligentTieringConfiguration><Id>cold</Id><Status>Enabled</Status>"
        "</IntelligentTieringConfiguration></List>"
    )
    monkeypatch.setattr(s3, "fault", answering(s3, "intelligent-tiering", 200, body))
    found = check_bucket(f"s3://{bucket_with(s3, moves_to('INTELLIGENT_TIERING'))}")
    assert "'cold'" in found.problem


@pytest.mark.kafka
@pytest.mark.long
def test_the_commands_report_a_rule_or_that_the_rules_are_unchecked(
    s3, headwater_kafka, monkeypatch
):
    config, bucket = fresh_config(headwater_kafka, partitions=1), bucket_with(s3, EXPIRES)
    versioning = {"VersioningConfiguration": {"Status": "Enabled"}}
    s3.fs.call_s3("put_bucket_versioning", Bucket=bucket, **versioning)
    with headwater.connect(config) as hw:
        hw.shared("board").write(text="kept")

    def run(*words):
        return CliRunner().invoke(cli, words, env=environment(config))

    def reports():
        """The exit codes of status and verify, and the level of doctor's finding."""
        done = [run("backup", verb, "--json") for verb in ("status", "verify")]
        findings = json.loads(run("doctor", "--json").stdout)["findings"]
        (found,) = (each for each in findings if each["check"] == "bucket")
        for each in done:
            assert found["message"] in each.stderr
            assert found["message"] in json.loads(each.stdout)["bucket"].values()
        return [each.exit_code for each in done], found["level"], found["message"]

    once = run("backup", "once", f"--to=s3://{bucket}/agents")
    assert once.exit_code == 1 and "PROBLEM: the backup will become unreadable" in once.stderr
    assert "'month'" in read_pins(config, [0])[0].bucket_problem
    codes, level, message = reports()
    assert (codes, level) == ([1, 1], "problem") and "after 30 days" in message

    denied = "<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"
    monkeypatch.setattr(s3, "fault", answering(s3, "lifecycle", 403, denied))
    codes, level, message = reports()
    assert (codes, level) == ([0, 0], "warning") and "unchecked" in message


@pytest.mark.kafka
def test_the_service_reports_a_rule_until_it_is_known_to_be_gone(s3, headwater_kafka, monkeypatch):
    config, bucket = fresh_config(headwater_kafka, partitions=1), bucket_with(s3, EXPIRES)
    monkeypatch.setattr(job, "_BUCKET_S", 0)
    monkeypatch.setattr(job, "_UNCHECKED_BUCKET_S", 0)
    stop = threading.Event()
    with open_tier(f"s3://{bucket}", config) as tier:
        backup = job.Backup(config, tier, interval=job.INTERVAL / 100)
        thread = threading.Thread(target=backup.run, args=(stop,))
        thread.start()

        def is_reported():
            return [each.name for each in backup.conditions() or ()] == ["BackupExpiring"]

        try:
            eventually(is_reported, 60, "the rule is reported")
            monkeypatch.setattr(s3, "fault", answering(s3, "lifecycle", 403, ""))
            eventually(lambda: backup._bucket.unchecked, 60, "the rules are unchecked")
            eventually(is_reported, 60, "the rule is still reported")
            monkeypatch.setattr(s3, "fault", None)
            s3.fs.call_s3("delete_bucket_lifecycle", Bucket=bucket)
            eventually(lambda: backup.conditions() == [], 60, "the rule is gone")
        finally:
            stop.set()
            thread.join()
