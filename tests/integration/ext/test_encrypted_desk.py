"""The support desk through an outage, a kill, a rotation, a backup and a restore. With encryption
no file has any of its content; without, the same search finds it.
"""

import json
from contextlib import closing, suppress
from importlib import import_module

import pytest

import headwater
from examples.mock_server import mock_server
from examples.support_desk import topics
from headwater.encryption import new_key
from headwater.fleet.clients import FleetConsumer
from headwater.local import LocalKafka
from headwater.process.services import is_installed
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(1200)]

PATIENCE_S = 240
KINDS = ["tests.support.leaks:Ticket", "examples.support_desk.agents:Check"]
SERVICES = ["compactor", "detector", "strategies", "retention", "backup"]
APPLICATION_TOPICS = ("tickets-", "results-")


class Desk:
    """An installation whose processes keep all their files below ``folder``."""

    def __init__(self, run, folder, variables, leaks):
        self.run, self.leaks, self.config = run, leaks, run.config
        self.data, self.backup = folder / "data", folder / "backup"
        self.data.mkdir()
        homes = ("XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "TMPDIR")
        self.env = variables | dict.fromkeys(homes, str(self.data))
        self.env["HEADWATER_ENCRYPTION_KEY"] = self.config.encryption_key or ""
        self.env["HEADWATER_BACKUP"] = self.env["HEADWATER_REPLICA"] = str(self.backup)

    def start(self, name, *words, **env):
        return self.run.start(name, "headwater", ["-v", *words], **(self.env | env))

    def command(self, *words, **env):
        self.start("commands", *words, **env).await_status(0, PATIENCE_S)

    def start_node(self, name):
        return self.start(name, "node", "run", *KINDS, "--no-supervise", "--no-sleep")

    def has_logged(self, text):
        return any(text in each.read_text() for each in self.run.directory.glob("*.log"))

    def has_metrics(self):
        with closing(FleetConsumer(self.config, "metrics")) as feed:
            return any(b"|steps|" in each.key() for each in feed.read_all())

    def submit_work(self, hw):
        canaries = self.leaks.CANARIES
        hw.start("check", kind="Check", task=canaries["task"])
        tickets = [
            {"id": 1, "customer": "ann", "text": canaries["message"], "refund": 120},
            {"id": 2, "customer": "bob", "text": self.leaks.FAILS},
            {"id": canaries["dead letter"]},
        ]
        topics.submit(*enumerate(map(json.dumps, tickets)))
        assert hw.result("check", timeout=PATIENCE_S) == canaries["effect"]
        until(lambda: status_of(hw, "ticket-1") == "asking", "ticket 1 waits for its approval")
        until(lambda: self.has_logged("ticket-2 is paused"), "ticket 2 has failed twice")
        until(lambda: self.has_logged("1 dead letters"), "the third record is a dead letter")


def until(true, what):
    eventually(true, PATIENCE_S, what, 0.3)


def status_of(hw, agent_id):
    with suppress(headwater.errors.AgentNotFound):
        return hw.get(agent_id).state.status


def kill_in_an_outage(desk, kafka, node):
    kafka.pause(1)
    until(lambda: any(desk.data.rglob("emergency/ticket-1/*.value")), "an emergency file")
    node.kill()
    kafka.resume(1)


def check_restored(desk, export):
    """The new prefix has none of the old one's data keys, and the former master key is gone."""
    prefix = f"restored-{desk.config.prefix}"
    desk.command("restore-cluster", "--from", str(desk.backup), "--yes", HEADWATER_PREFIX=prefix)
    with headwater.connect(desk.config.with_(prefix=prefix)) as hw:
        said = [each["content"] for each in hw.get("ticket-1").state.messages]
        assert (said[0], said[-1]) == tuple(map(desk.leaks.CANARIES.get, ("message", "effect")))
        assert hw.import_checkpoint(export, "copy").state.task == desk.leaks.CANARIES["task"]


def run_desk(desk, kafka, keys):
    """Returns the canaries that the data folders had while all processes ran."""
    old_key, new = keys.read_text(), new_key()
    with headwater.connect(desk.config) as hw:
        running = [desk.start("services", "services", *SERVICES)]
        if has_insights := is_installed("faust"):
            running.append(desk.start("insights", "insights"))
        doomed = desk.start_node("a")
        desk.submit_work(hw)
        until(lambda: not has_insights or desk.has_metrics(), "insights has read heartbeats")
        kill_in_an_outage(desk, kafka, doomed)
        if desk.config.encryption_key:
            keys.write_text(f"{new}\n{old_key}")
            desk.command("encryption", "rotate", "--yes")
        running.append(desk.start_node("b"))
        hw.send("ticket-1", True, topic="approval-1")
        assert hw.result("ticket-1", timeout=PATIENCE_S) == desk.leaks.CANARIES["effect"]
        export = desk.data / "check.export"
        made = hw.checkpoint("check")
        desk.command("checkpoint", "export", "check", made.checkpoint_id, str(export))
    found = desk.leaks.canaries_in(desk.data.rglob("*"))
    for program in reversed(running):
        program.end(PATIENCE_S)
    desk.command("backup", "once")
    if desk.config.encryption_key:
        keys.write_text(new)
        desk.command("encryption", "status")
    check_restored(desk, export.read_bytes())
    return found


@pytest.mark.parametrize("is_encrypted", [True, False], ids=["encrypted", "plain"])
def test_content_is_in_files_only_without_encryption(tmp_path, monkeypatch, is_encrypted):
    def reply(_):
        return {"role": "assistant", "content": leaks.CANARIES["effect"]}

    monkeypatch.setenv("OPENAI_API_KEY", "mock")
    leaks = import_module("tests.support.leaks")  # the example makes its client when it is imported
    keys, logs = tmp_path / "keys", tmp_path / "logs"
    keys.write_text(new_key())
    logs.mkdir()
    # A broker of its own: the test pauses it, and the example's topics have no prefix.
    with LocalKafka() as kafka, mock_server(reply) as variables:
        key = keys if is_encrypted else None
        config = fresh_config(kafka, partitions=1, profile="default", encryption_key=key)
        monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", config.bootstrap_servers)
        topics.create_topics()
        with programs(config, logs) as run:
            desk = Desk(run, tmp_path, variables, leaks)
            in_data = run_desk(desk, kafka, keys)
        files = kafka.status.data_dir.rglob("*")
        ours = [each for each in files if not each.parent.name.startswith(APPLICATION_TOPICS)]
        found = {
            "brokers": leaks.canaries_in(ours),
            "backup": leaks.canaries_in(desk.backup.rglob("*")),
            "logs": leaks.canaries_in(logs.rglob("*")),
            "data": in_data | leaks.canaries_in(desk.data.rglob("*")),
        }
    if is_encrypted:
        assert found == {place: set() for place in found}
    else:
        assert found["brokers"] == set(leaks.CANARIES)
        assert found["backup"] >= {"task", "message", "effect"}
        assert found["logs"] >= {"error", "dead letter"}
        assert found["data"] >= {"task", "message"}
