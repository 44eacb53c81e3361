"""``headwater dead-letters redeliver``, with encryption."""

import json
import subprocess
import sys
from contextlib import closing
from types import ModuleType

import pytest
from click.testing import CliRunner

import headwater
from consumers.retention import Retention
from consumers.retention.erasure_traces import TraceRemover
from consumers.retention.kafka import RetentionClient
from headwater import AgentNotFound, ConfigError
from headwater.cli import cli
from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import wall_ms
from headwater.encryption import new_key
from headwater.kafka import clients
from headwater.kafka.groups.source_consumer import RawRecord
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.setup import connect_fleet
from headwater.log.messages.dead_letters import encode_letter
from headwater.node.hosted import kind_of
from headwater.node.sources.redelivery import LetterRedelivery
from headwater.node.sources.source import dead_letter_of
from headwater.process.supervise import child_environment
from tests.integration.node.test_intake import Tickets, node, until
from tests.support.clusters import fresh_config

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def hw(headwater_kafka):
    settings = {"lease": "30s", "max_inbox_messages": 4, "encryption_key": new_key()}
    config = fresh_config(headwater_kafka, profile="default", partitions=1, **settings)
    connect_fleet(config)
    with headwater.connect(config) as client:
        yield client


class Letters(Tickets):
    def add(self, *values, kind=None, at=1, first=0):
        """Dead letters whose agent is not known."""
        with closing(Writer(clients.producer(self.hw.config), 60)) as writer:
            for offset, value in enumerate(values, first):
                raw = RawRecord(self.topic, 0, offset, None, json.dumps(value).encode(), (), at)
                letter = dead_letter_of(raw, "", "a bug", wall_ms())
                stored = encode_letter(letter.of_kind(self.name if kind is None else kind))
                writer.put(self.hw.config.topic("dead-letters"), 0, None, stored)
            writer.settle()

    def plan(self, agent="a", **options):
        kind = kind_of(self.kind(agent_id=lambda _: f"{self.name}-{agent}", **options))
        run = LetterRedelivery(lifecycle_of(self.hw), {kind.name: kind})
        return run, run.plan(lambda _: True)

    def redeliver(self, agent="a", **options):
        run, attempts = self.plan(agent, **options)
        run.deliver(0)
        return [each.reason or each.outcome for each in attempts]

    def interrupt(self, place):
        with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(
                "headwater.diagnostics.crash_points.hook", lambda name: name == place and sys.exit()
            )
            self.redeliver()

    def unread(self, agent="a"):
        try:
            return [each.payload for each in self.hw.inbox(f"{self.name}-{agent}")]
        except AgentNotFound:
            return None


@pytest.fixture
def desk(hw):
    return Letters(hw, f"Desk{wall_ms()}")


def test_the_command_delivers_what_a_fix_has_mended(hw, desk, monkeypatch):
    def command(*words, code):
        words = ["dead-letters", "redeliver", "fixed:Desk", *words]
        result = CliRunner().invoke(cli, words, env=child_environment(hw.config, "cli"))
        assert result.exit_code == code, result.output
        return result

    monkeypatch.setitem(sys.modules, "fixed", fixed := ModuleType("fixed"))
    fixed.Desk = desk.kind(where=lambda record: record.value != "spam")
    desk.create()
    desk.write("a", "one", "two", b"{", "spam", 5)
    with node(hw, desk.kind(payload=lambda record: record.value + 0)):
        desk.await_taken("a", [5])
        until(lambda: len(desk.letters()) == 4, "the others are dead letters")
        planned = json.loads(command("--dry-run", "--json", code=1).stdout)
        assert [each["outcome"] for each in planned] == ["ready", "ready", "failed", "skipped"]
        command("--record", f"{desk.topic}[0]@1", code=0)
        assert "delivered 1 dead letter, and skipped 1; still failing: 1" in command(code=1).stderr
        desk.await_taken("a", [5, "two", "one"])
    assert "cannot be decoded" in command(code=1).stdout
    command("--record", f"{desk.topic}[0]@4", code=3)
    assert ([(e.offset, e.kind) for e in desk.letters()], desk.unread()) == ([(2, desk.name)], [])


def test_runs_that_have_planned_together_deliver_once(desk):
    desk.add(1, 2)
    late, _ = desk.plan("b")
    desk.interrupt("redelivery.before_outcome")
    late.deliver(0)
    assert (desk.unread(), desk.unread("b"), desk.letters()) == ([1, 2], None, [])


@pytest.mark.parametrize("end", ["delete", "cancel"])
@pytest.mark.long
def test_an_interrupted_run_is_not_repeated_after_its_agent_has_ended(hw, desk, end):
    desk.add(1)
    desk.interrupt("redelivery.before_outcome")
    getattr(hw, end)(f"{desk.name}-a")
    assert desk.redeliver() == ["delivered"]
    assert (desk.unread(), desk.letters()) == (None if end == "delete" else [1], [])


@pytest.mark.long
def test_no_letter_passes_an_assigned_one(desk):
    desk.add(0, 1)
    desk.interrupt("redelivery.after_assignment")
    assert "delivered or skipped first" in desk.redeliver(payload=lambda r: 1 // r.value)[1]
    desk.redeliver()
    assert desk.unread() == [0, 1]


@pytest.mark.long
def test_a_letter_waits_for_room_and_a_refused_one_can_go_elsewhere(hw, desk):
    desk.add(*range(5))
    assert desk.redeliver() == [*["delivered"] * 4, "its agent's inbox is full"]
    hw.cancel(f"{desk.name}-a")
    assert "AgentCancelled" in desk.redeliver()[0]
    assert (desk.redeliver("b"), desk.unread("b")) == (["delivered"], [4])


@pytest.mark.long
def test_a_record_is_delivered_once_and_only_to_the_kind_that_failed(desk):
    desk.create()
    for kind in (desk.name, "Former", ""):
        desk.add(1, kind=kind)
    desk.add(1, at=2)  # another record, at an offset that was used again
    desk.add(2, kind="Other", first=1)
    desk.add(3, kind="", first=2)
    desk.redeliver(former=["Former"])
    assert (desk.unread(), [each.kind for each in desk.letters()]) == ([1, 1, 3], ["Other"])


@pytest.mark.long
def test_a_large_record_is_read_from_its_topic(hw, desk):
    large = "x" * 1_500_000
    desk.create()
    desk.write(
        "a",
        large,
        "another",
        producer=clients.producer(hw.config, message_max_bytes=2 << 20, compression_type="gzip"),
    )
    desk.add(large, large)
    assert "no longer has it" in desk.redeliver(payload=lambda record: len(record.value))[1]
    assert desk.unread() == [len(large)]


@pytest.mark.long
def test_an_erasure_reaches_the_letters_that_its_agent_was_given(hw, desk, monkeypatch):
    desk.add("secret", 2)
    desk.redeliver(payload=lambda record: record.value + "")
    later = wall_ms() + 24 * 3_600_000
    monkeypatch.setattr("consumers.retention.erasure_traces.wall_ms", lambda: later)
    with closing(RetentionClient(hw.config)) as broker:
        assert TraceRemover(hw.config, broker).run({f"{desk.name}-a": later}, [], later)
    assert not any(b"secret" in m.value() for m in hw._recovery.scans.topic("dead-letters").scan(0))
    assert (desk.redeliver("b"), desk.unread("b"), desk.letters()) == (["delivered"], [2], [])


def prune_next_day(hw):
    """A pass of retention; returns what ``dead-letters`` then has."""
    later = wall_ms() + 24 * 3_600_000
    with pytest.MonkeyPatch.context() as patch, closing(Retention(hw.config, 1)) as retention:
        patch.setattr("consumers.retention.erasure_traces.wall_ms", lambda: later)
        retention.run(wall_ms())
    return [(m.offset(), m.value()) for m in hw._recovery.scans.topic("dead-letters").scan(0)]


@pytest.mark.parametrize("names_kind", [True, pytest.param(False, marks=pytest.mark.long)])
def test_closed_letters_lose_their_text_and_their_repeats_are_still_found(hw, desk, names_kind):
    def add(*values):
        """The first value is at offset 0. Each letter has its value in all of its texts."""
        with closing(Writer(clients.producer(hw.config), 60)) as writer:
            for offset, value in enumerate(values):
                text = json.dumps(value).encode()
                raw = RawRecord(desk.topic, 0, offset, text, text, ((value, text),), 1)
                letter = dead_letter_of(raw, value * (offset % 2), value, wall_ms())
                stored = encode_letter(letter.of_kind(desk.name * names_kind))
                writer.put(hw.config.topic("dead-letters"), 0, None, stored)
            writer.settle()

    def redeliver():
        def where(record):
            return {"to-deliver": True, "to-skip": False}[record.value]

        return [each.split(":")[0] for each in desk.redeliver(where=where)]

    desk.create()
    add("to-deliver", "to-skip", "stays-open")
    add("to-deliver")
    assert redeliver() == ["delivered", "skipped", "it cannot be mapped to an agent"]
    still_open = desk.letters()

    stored = prune_next_day(hw)
    assert not [value for _, value in stored if b"to-deliver" in value or b"to-skip" in value]
    assert desk.letters() == still_open and still_open[0].value == b'"stays-open"'
    assert prune_next_day(hw) == stored, "nothing is left to redact"

    add("to-deliver", "to-skip")
    assert redeliver() == ["it cannot be mapped to an agent"]
    assert (desk.unread(), desk.letters()) == (["to-deliver"], still_open)


@pytest.mark.long
def test_no_state_is_imported_under_a_reserved_id(hw):
    with hw.agent("openai-agents/a") as agent, agent.change() as state:
        state.messages.append(1)
    data = hw.export_checkpoint(agent.agent_id, hw.checkpoint(agent.agent_id).checkpoint_id)
    assert hw.import_checkpoint(data, "langgraph/b").state.messages == [1]
    with pytest.raises(ConfigError, match="are reserved"):
        hw.import_checkpoint(data, "headwater.inbox:b")


@pytest.mark.long
def test_processes_that_run_at_once_or_are_killed_deliver_once(hw, desk, tmp_path):
    (tmp_path / "fixed.py").write_text(
        f"from headwater import HostedAgent, Source\nclass {desk.name}(HostedAgent):\n"
        f"  sources = [Source({desk.topic!r}, agent_id=lambda r: f'{desk.name}-{{r.value%20}}')]\n"
        "  def step(self, agent): ...\n"
    )

    def run(crash=""):
        words = [sys.executable, "-m", "headwater", "dead-letters", "redeliver", "fixed", "--yes"]
        env = child_environment(hw.config, "cli") | {"HEADWATER_CRASH_AT": crash}
        return subprocess.Popen(words, cwd=tmp_path, env=env)

    desk.add(*range(30))
    assert run("delivery.after_message:7").wait(90) == -9
    desk.add(*range(30, 60), first=30)
    assert [each.wait(90) for each in (run(), run())] == [0, 0]
    assert [desk.unread(n) for n in range(20)] == [[n, n + 20, n + 40] for n in range(20)]
    assert desk.letters() == []
