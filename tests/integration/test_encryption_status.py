"""``headwater encryption status`` while encryption is turned on and its key is rotated."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.encryption import Keyring, new_key
from headwater.kafka.encryption import data_keys
from headwater.kafka.topics.setup import connect_topics
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def run(*words, key="", **env):
    return CliRunner().invoke(cli, words, env={"HEADWATER_ENCRYPTION_KEY": key, **env})


def status(*words, **options):
    result = run("encryption", "status", "--json", *words, **options)
    return result.exit_code, json.loads(result.stdout)


def id_of(key):
    return Keyring(key).master_ids()[0]


def needing(found, key):
    return [each["location"] for each in found["former_master_keys"].get(id_of(key), ())]


def rotated(kafka, monkeypatch, settings, age_days):
    """Rotate an installation whose first data key is that old; returns both master keys."""
    old, new, make = new_key(), new_key(), data_keys._new_key
    topics = {f"keys.{name}": value for name, value in settings.items()}
    config = fresh_config(kafka, partitions=1, encryption_key=old, topics=topics)

    def aged(*arguments):
        made = make(*arguments)
        return replace(made, created_at=made.created_at - age_days * 86_400_000)

    with monkeypatch.context() as patch:
        patch.setattr(data_keys, "_new_key", aged)
        connect_topics(config)
    data_keys.rotate_keys(config.with_(encryption_key=f"{new},{old}"))
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", config.bootstrap_servers)
    monkeypatch.setenv("HEADWATER_PREFIX", config.prefix)
    return old, new


@pytest.mark.parametrize(
    ("settings", "age_days"),
    [
        ({"segment.ms": ""}, 2),
        pytest.param({}, 0, marks=pytest.mark.long),
        pytest.param({"message.timestamp.type": "LogAppendTime"}, 2, marks=pytest.mark.long),
        pytest.param({"message.timestamp.before.max.ms": "3600000"}, 2, marks=pytest.mark.long),
    ],
)
def test_former_wrappings_leave_without_another_write(
    headwater_kafka, monkeypatch, settings, age_days
):
    _, new = rotated(headwater_kafka, monkeypatch, settings, age_days)
    eventually(lambda: status("--fail-on", "wrapping", key=new)[0] == 0, 60, "it is compacted", 0.5)
    assert [each["master_key"] for each in status(key=new)[1]["data_keys"]] == [id_of(new)] * 2


def test_keys_with_the_settings_of_earlier_releases_only_warn(headwater_kafka, monkeypatch):
    unset = {"segment.ms": "", "min.cleanable.dirty.ratio": ""}
    _, key = rotated(headwater_kafka, monkeypatch, unset, 0)
    result = run("doctor", key=key)
    assert result.exit_code == 0 and "segment.ms" in result.output, result.output
    with headwater.connect(encryption_key=key) as hw:
        with hw.agent("a") as agent, agent.change() as state:
            state.step = 1
        assert hw.recover("a").state.step == 1


def test_former_wrappings_are_reported_while_they_stay(headwater_kafka, monkeypatch):
    old, new = rotated(headwater_kafka, monkeypatch, {"segment.ms": ""}, 0)
    code, found = status("--fail-on", "wrapping", key=new)
    assert (code, found["former_wrappings"]) == (1, {id_of(old): 1})
    shown = run("encryption", "status", key=new)
    assert shown.exit_code == 0 and f"{id_of(old)} still opens 1 record" in shown.output


@pytest.mark.long
def test_from_plain_text_through_a_rotation(headwater_kafka, tmp_path, monkeypatch):
    def write(name, key):
        own = config.with_(encryption_key=key)
        with headwater.connect(own) as hw, hw.agent(name) as agent, agent.change() as state:
            state.status = "working"

    def events(found):
        return next(each for each in found["locations"] if each["name"] == config.topic("events"))

    config, old, new = (
        fresh_config(headwater_kafka, partitions=1, lease="60s"),
        new_key(),
        new_key(),
    )
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", config.bootstrap_servers)
    monkeypatch.setenv("HEADWATER_PREFIX", config.prefix)
    backup, both = str(tmp_path), f"{new},{old}"
    write("plain", None)
    assert run("backup", "once", "--to", backup).exit_code == 0
    code, found = status(key=old)
    assert (code, found["findings"], found["data_keys"]) == (1, ["plain"], [])
    assert found["locations"][-1]["plain"] > 0

    write("old", old)
    # A wrong key must not encrypt the plain backup.
    assert run("backup", "once", "--to", backup, key=new).exit_code == 5
    assert not status("--no-cluster", "--tier", backup)[1]["former_master_keys"]
    assert run("backup", "once", "--to", backup, key=old).exit_code == 0
    code, found = status("--fail-on", "master-key", key=both)
    assert code == 1
    assert {config.topic("events"), config.topic("keys"), backup} <= set(needing(found, old))
    assert (found["locations"][-1]["plain"], events(found)["plain"] > 0) == (0, True)

    assert run("encryption", "rotate", "--yes", key=both).exit_code == 0
    assert needing(status(key=both)[1], old) == [backup]
    assert (
        f"{id_of(old)} is needed for {backup}, until"
        in run("encryption", "status", key=both).output
    )
    assert run("backup", "once", "--to", backup, key=both).exit_code == 0
    code, found = status("--fail-on", "master-key", key=new)
    assert (code, found["findings"][:2]) == (0, ["plain", "data-key"])
    assert events(found)["former_data_keys"] == events(found)["master_keys"][id_of(new)] > 0

    code, found = status("--fail-on", "master-key")
    assert (code, found["complete"], found["master_key"]) == (5, False, id_of(new))
    assert status("--fail-on", "master-key", HEADWATER_BACKUP=backup)[0] == 0


def test_tiers_without_a_cluster(tmp_path):
    old, new = new_key(), new_key()
    config = headwater.Config(bootstrap_servers="unused:9092", encryption_key=old)
    with open_tier(tmp_path, config) as tier:
        tier.save("a", b"value")
    words = "--no-cluster", "--tier", str(tmp_path)
    assert status(*words, key=old)[0] == 0
    code, found = status(*words, key=new)
    assert (code, needing(found, old)) == (1, [str(tmp_path)])
    code, found = status(*words, "--tier", str(tmp_path / "unmounted"), key=old)
    assert (code, found["complete"]) == (5, False)
    assert run("encryption", "status", "--no-cluster").exit_code == 2
