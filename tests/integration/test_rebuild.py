"""`headwater rebuild` derives the changelog tables again, and loses nothing that it can prove."""

import json
import random
from contextlib import closing
from datetime import UTC, datetime

import pytest

import headwater
from consumers.retention import Retention
from headwater import (
    AgentNotFound,
    ConfigError,
    Conflict,
    PointNotFound,
    TopicsReplaced,
    Unprovable,
)
from headwater.backup.archive import Archive
from headwater.concurrency.clock import wall_ms
from headwater.encryption import new_key
from headwater.fleet.records import ProcessRole
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.setup import accept_topics, connect_topics
from headwater.local import LocalKafka
from headwater.log.checkpoints import decode_state, is_held_key, state_key
from headwater.node.ownership import sleepers
from headwater.process.program import heartbeats_of
from headwater.recovery.bulk import read_life
from headwater.recovery.partition_states import partition_states, truncated_tables
from headwater.recovery.verify import verify
from headwater.tiers import open_tier
from headwater.upgrade.lock import locked
from headwater.upgrade.topic_set import TopicSet
from headwater.wire import FORMAT, MARKER, OLDEST_FORMAT
from streams.rebuild import job, rebuild, staged_partition, table_replay
from streams.snapshots.index import page_writer
from streams.snapshots.skip import skip_records, unreadable_records
from tests.support.clusters import fresh_config
from tests.support.company import company_with
from tests.support.damage import erase_partition, spoil_snapshots
from tests.support.fleet import await_compacted
from tests.support.living import Echo, Sleeper, node_in_process
from tests.support.processes import eventually
from tests.support.rebuilding import (
    BOTH,
    back_up,
    compact,
    events_of_a_chat,
    lose,
    produce,
    prune,
    records,
    say,
    states,
)
from tests.support.relay import Relay
from tests.support.restoring import hashes, restored
from tests.support.scheduling import first_by_default
from tests.support.stage import compacting
from tests.support.stored import assert_whole, command, installed
from tools.write_fixture import read_fixture

pytestmark = pytest.mark.kafka

SECRET = "the secret of an erased agent"
DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    monkeypatch.setattr(table_replay, "KEPT_AGENTS", 3)
    monkeypatch.setattr(staged_partition, "PORTION", 3)
    monkeypatch.setattr(page_writer, "TAIL", 10)


@pytest.fixture
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, profile="default", lease="30s")


def retain(config, days):
    with closing(Retention(config, connect_topics(config))) as retention:
        return retention.run(wall_ms() + days * DAY_MS)


def use_everything(hw, age):
    """Leaves an agent of each sort, and changes those of earlier calls."""
    say(hw, "chat", age, "again")
    hw.checkpoint("chat", label=age)
    hw.delete_checkpoint("chat", hw.checkpoint("chat", label="deleted").checkpoint_id)
    hw.send("chat", age)
    hw.set_labels("chat", {"age": age})
    say(hw, f"large-{age}", random.Random(age).randbytes(1_200_000))
    with hw.transaction() as tx:
        tx.change("debit").step += 1
        tx.change("credit").step += 1
    say(hw, "reborn", SECRET)
    hw.delete("reborn", erase=True)
    say(hw, "reborn", SECRET if age != "new" else "harmless")


def observed(config):
    with headwater.connect(config) as hw:
        marks = hw.checkpoints("chat")
        return {
            "states": hashes(hw),
            "checkpoints": [(each, hw.at("chat", each.checkpoint_id).state_hash) for each in marks],
            "inbox": hw.inbox("chat"),
            "labelled": list(hw.agents(labels={"age": "new"})),
            "before its deletion": hw.at("deleted", 2).state.messages,
        }


@pytest.mark.parametrize(
    "case",
    first_by_default(
        [
            "snapshots index pruned encrypted",
            "snapshots index",
            "snapshots pruned",
            "snapshots encrypted",
            "index pruned",
            "index",
            "pruned",
        ]
    ),
)
def test_every_feature_is_as_before(config, tmp_path, case):
    config = config.with_(partitions=2, encryption_key=new_key() if "encrypted" in case else None)
    with headwater.connect(config) as hw:
        use_everything(hw, "old")
        say(hw, "deleted", "one")
        compact(config)
        say(hw, "deleted")  # a claim and a release, which no snapshot includes
        compact(config)
        back_up(config, tmp_path / "old")
        if "pruned" in case:
            prune(config)
        use_everything(hw, "middle")
        say(hw, "deleted", "two")
        compact(config)
        use_everything(hw, "new")
        hw.delete("deleted")
    before = observed(config)
    assert (len(before["checkpoints"]), len(before["inbox"]), before["labelled"]) == (
        3,
        3,
        ["chat"],
    )
    lose(config, [name for name in BOTH if name in case])

    done = rebuild(config)

    assert (done.replaced, done.is_whole, done.agents) == (True, True, len(before["states"]))
    assert done.from_backup == [0, 1] * ("pruned" in case)
    assert observed(config) == before
    assert not any(SECRET.encode() in (value or b"") for _, value in records(config, "snapshots"))
    if "encrypted" in case:
        with pytest.raises(headwater.KeyUnavailable):
            states(config.with_(encryption_key=None))
    with headwater.connect(config) as hw:
        assert not hw.recover("chat").tail_records
        with pytest.raises((PointNotFound, AgentNotFound)):
            hw.at("reborn", 1)
        say(hw, "chat", "after the rebuild")
        compact(config)
        assert [each for each in verify(hw._recovery) if not each.ok] == []
        assert list(hw.agents(labels={"age": "new"})) == ["chat"]


@pytest.fixture
def pruned(config, tmp_path):
    """One change is only in the backup's snapshots, one in its events, and one only in Kafka."""
    with headwater.connect(config) as hw:
        say(hw, "idle", "one")
        say(hw, "chat", "one")
        compact(config)
        say(hw, "chat", "two")
        back_up(config, tmp_path / "old")
        compact(config)
        prune(config)
        say(hw, "chat", "three")
        return hashes(hw)


@pytest.mark.parametrize(
    "place", first_by_default(["index_written", "proved", "deleted", "snapshots_written"])
)
def test_a_killed_rebuild_blocks_all_use_until_it_is_repeated(config, pruned, place):
    lose(config, ["index"])
    assert command(config, "rebuild", "--yes", crash_at=f"rebuild.{place}").returncode == -9
    for use in (states, accept_topics):
        with pytest.raises(TopicsReplaced, match="headwater rebuild"):
            use(config)
    assert rebuild(config).replaced
    assert states(config) == pruned


@pytest.mark.long
def test_the_former_backup_is_not_continued_but_stays_usable(config, pruned, tmp_path):
    for _ in range(2):
        lose(config)
        assert rebuild(config).replaced
        with pytest.raises(ConfigError, match="choose another location"):
            back_up(config, tmp_path / "old")
        retain(config, days=2)
    former = command(config, "backup", "verify")
    assert (former.returncode, "Keep it until" in former.stderr) == (1, True)
    assert "from before they were recreated" in command(config, "doctor").stdout
    back_up(config, tmp_path / "new")
    assert command(config, "backup", "verify").returncode == 0
    prune(config)
    lose(config)
    assert rebuild(config).replaced
    restored(copy := config.with_(prefix=f"copy-{config.prefix}"), str(tmp_path / "new"))
    assert states(copy) == states(config) == pruned
    with pytest.raises(ConfigError, match="backup of other topics"):
        rebuild(copy.with_(backup=str(tmp_path / "new")))


@pytest.mark.long
def test_a_dry_run_and_an_unreadable_backup_change_nothing(config, pruned, tmp_path):
    lose(config, ["index"])
    kept = {name: records(config, name) for name in ("layout", "snapshots", "checkpoints")}
    assert command(config, "rebuild").returncode == 2
    found = json.loads(command(config, "rebuild", "--dry-run", "--json").stdout)
    assert (found["agents"], found["replaced"], found["refused"]) == (2, False, None)
    assert records(config, "layout") == kept.pop("layout")
    (tmp_path / "old").rename(tmp_path / "moved")
    assert "last backup was written to" in command(config, "rebuild", "--yes", "--partial").stderr
    assert {name: records(config, name) for name in kept} == kept
    assert "index" not in TopicSet(config).existing()
    assert command(config, "rebuild", "--yes", "--from", str(tmp_path / "moved")).returncode == 0
    assert states(config) == pruned


def test_agents_with_missing_events_are_named_and_never_read_as_older(config, tmp_path):
    with headwater.connect(config) as hw:
        for name in ("idle", "later", "changed"):
            say(hw, name, "one")
        say(hw, "erased", SECRET)
        compact(config)
        back_up(config, tmp_path)
        say(hw, "changed", "lost")
        say(hw, "unknown", "lost")
        hw.delete("erased", erase=True)
        compact(config)
        prune(config)
        for name in ("later", "changed", "unknown", "young"):
            say(hw, name, "two")
    lose(config, ["index"])
    snapshots = records(config, "snapshots")
    assert "--partial" in rebuild(config).refused
    assert "only copy" in rebuild(config, partial=True).refused
    assert records(config, "snapshots") == snapshots
    lose(config, ["snapshots"])

    done = rebuild(config, partial=True)

    assert (sorted(done.unprovable), done.uncertain) == (["changed", "unknown"], ["idle"])
    assert not any(SECRET.encode() in (value or b"") for _, value in records(config, "snapshots"))
    back_up(config, tmp_path / "new")
    with headwater.connect(config) as hw:
        assert hw.get("later").state.messages == ["one", "two"]
        assert hw.get("young").state.messages == ["two"]
        with pytest.raises(AgentNotFound):
            hw.get("erased")
        for name, kept in (("changed", ["one"]), ("unknown", [])):
            with pytest.raises(Unprovable):
                hw.get(name)
            assert hw.repair(name).dropped
            say(hw, name, "three")
            compact(config)
            assert hw.recover(name).state.messages == [*kept, "three"]


@pytest.mark.long
@pytest.mark.parametrize("lost", BOTH)
def test_without_a_backup_the_other_table_names_the_agents(config, pruned, lost):
    lose(config, [lost])
    done = command(config, "rebuild", "--yes", "--no-backup")
    assert done.returncode == 1
    assert all(f"unprovable: agent {name}" in done.stderr for name in pruned)
    assert lost not in TopicSet(config).existing()


@pytest.mark.long
def test_a_backup_is_used_up_to_its_damage(config, pruned, tmp_path):
    back_up(config, tmp_path / "old")
    compact(config)
    back_up(config, tmp_path / "old")
    newest = max((tmp_path / "old").rglob("*.seg*"))
    newest.write_bytes(newest.read_bytes()[:-5])
    lose(config)
    assert "used only up to" in rebuild(config).warnings[0]
    assert states(config) == pruned


def test_a_checkpoint_outlasts_its_events_before_and_after_its_backup(config, tmp_path):
    with headwater.connect(config) as hw, hw.agent("chat") as agent:
        for number in range(5):  # too large for the compactor to keep each version
            with agent.change() as state:
                state.data["page"] = str(number) * 5000
            if number == 1:
                mark = hw.checkpoint("chat", self_contained=True)
    compact(config)
    for is_copied in (False, True):
        produce(config, "snapshots", b"!gap", None)  # so that the rebuild changes later offsets
        back_up(config, tmp_path / str(is_copied))
        assert retain(config, days=2).held == 1
        retain(config, days=2)
        if is_copied:
            back_up(config, tmp_path / str(is_copied))
            retain(config, days=2)
        lose(config)
        assert rebuild(config).from_backup == [0] * is_copied
        held = [at for at, (key, _) in enumerate(records(config, "snapshots")) if is_held_key(key)]
        state = dict(records(config, "checkpoints"))[state_key("chat", mark.checkpoint_id)]
        assert (held == [decode_state(state).offset]) if is_copied else (held, state) == ([], None)
        with headwater.connect(config) as hw:
            found = hw.at("chat", mark.checkpoint_id)
        assert (found.state.data["page"], found.warnings) == ("1" * 5000, ())


@pytest.mark.quick
def test_damaged_tables_are_replaced_and_skips_and_dead_letters_stay(config):
    with headwater.connect(config) as hw:
        say(hw, "chat", "one")
        produce(config, "events", b"chat", b"garbage")
        produce(config, "events", b"chat", MARKER + bytes(40))
        skip_records(config, 0, list(unreadable_records(config, 0, 0)), reason="r", decided_by="me")
        compact(config)
        say(hw, "chat", "two")
    before, letters = states(config), records(config, "dead-letters")
    produce(config, "events", None, b"more garbage")
    for key in (b"chat", b"!partition", b"!life/chat"):
        produce(config, "index", key, b"damaged")
    produce(config, "snapshots", b"chat\x007-9", b"damaged")
    produce(config, "checkpoints", b"other\0manual", b"damaged")

    assert not rebuild(config).warnings

    assert states(config) == before
    *old, (_, new) = records(config, "dead-letters")
    assert (old, len(old), b"more garbage" in new) == (letters, 2, True)


@pytest.mark.long
def test_an_unreadable_event_parks_the_replay_like_the_compactor(config):
    with headwater.connect(config) as hw:
        say(hw, "chat", "one")
        produce(config, "events", b"other", MARKER + bytes(40))
        say(hw, "chat", "two")
    lose(config)
    assert "skip-record" in rebuild(config).warnings[0]
    with headwater.connect(config) as hw:
        assert hw.get("chat").state.messages == ["one", "two"]


@pytest.mark.long
def test_a_table_that_a_broker_created_by_itself_gets_its_settings(config, pruned):
    topics = TopicSet(config)
    usual, other = topics.shape("index"), topics.shape("snapshots")
    other.settings["segment.bytes"] = "12345678"
    topics.recreate({"index": topics.shape("heartbeats"), "snapshots": other})
    produce(config, "snapshots", b"stray", b"record")
    assert rebuild(config).replaced
    assert topics.shape("index").settings == usual.settings
    assert topics.shape("snapshots").settings == other.settings
    assert states(config) == pruned


@pytest.mark.long
@pytest.mark.parametrize("name", ["events", "checkpoints", "layout"])
def test_other_losses_need_a_restore(config, pruned, name):
    topics = TopicSet(config)
    topics.recreate({name: topics.shape(name)})
    with pytest.raises(TopicsReplaced, match="restore-cluster"):
        rebuild(config, partial=True)


@pytest.mark.long
def test_it_runs_alone(config, tmp_path):
    def back_up_meanwhile(text):
        if "proving" in text:
            back_up(config, tmp_path)

    running = pytest.raises(Conflict, match=r"client .* runs")
    with headwater.connect(config) as hw, hw.agent("chat"), running:
        rebuild(config)
    with locked(config, 5), pytest.raises(Conflict, match="another `headwater rebuild`"):
        rebuild(config)
    with pytest.raises(Conflict, match="during the rebuild"):
        rebuild(config, advance=back_up_meanwhile)
    assert list(states(config)) == ["chat"]


@pytest.mark.long
@pytest.mark.parametrize("number", range(OLDEST_FORMAT, FORMAT + 1))
def test_the_tables_of_each_format_are_derived_again(headwater_kafka, number):
    stored = read_fixture(number)["whole"]
    config = installed(headwater_kafka, stored["topics"])
    lose(config, ["snapshots"])
    assert rebuild(config).replaced
    assert_whole(config, stored)


@pytest.mark.long
def test_sleeping_agents_wake_by_their_messages_and_timers(config, tmp_path, monkeypatch):
    names = "before", "after", "timer"
    monkeypatch.setattr(sleepers, "_SHORTEST_S", 2.0)
    with headwater.connect(config) as hw:
        with (
            heartbeats_of(config.with_(node_id="c"), ProcessRole.COMPACTOR),
            compacting(config),
            node_in_process(config, "n1", sleep_after_s=0.3),
        ):
            for name in names:
                hw.start(name, kind=Sleeper if name == "timer" else Echo, task=3600)
            eventually(lambda: all(read_life(hw._recovery, n).sleep for n in names), 60, "asleep")
            await_compacted(config, 1)
        back_up(config, tmp_path)
        prune(config)
        hw.send("before", "bye")
    lose(config)
    assert rebuild(config).replaced
    with headwater.connect(config) as hw, compacting(config):
        with node_in_process(config, "n2"):
            assert hw.result("before", timeout=90) == ["bye"]
            hw.send("after", "bye")
            assert hw.result("after", timeout=90) == ["bye"]
        assert hw._directory.route("timer") is None
        monkeypatch.setattr("streams.snapshots.partition.wall_ms", lambda: wall_ms() + DAY_MS)
        eventually(lambda: hw._directory.route("timer"), 60, "the timer wakes its agent")


@pytest.mark.long
def test_an_unfinished_pass_of_the_backup_is_left_out(config, pruned, tmp_path, monkeypatch):
    compact(config)
    back_up(config, tmp_path / "old")
    with headwater.connect(config) as hw:
        say(hw, "chat", "four")
        hw.set_labels("idle", {"is": "labelled"})
    compact(config)
    before = states(config)
    monkeypatch.setattr("consumers.backup.copier.worth_merging", lambda *_: ())
    back_up(config, tmp_path / "old", segment_bytes=1)
    with open_tier(tmp_path / "old") as tier:
        Archive(tier).delete(Archive(tier).chain(0)[-1:])
    lose(config)
    assert rebuild(config).replaced
    assert states(config) == before
    assert partition_states(config, 1)[0].stale == 0  # no event met an entry that was ahead of it


def test_versions_of_different_minutes_outlast_older_events(config):
    began_ms = wall_ms() - DAY_MS
    for minute, value in zip([0, 0, 9, 4, 20, 30, 30], events_of_a_chat(config, 5), strict=True):
        produce(config, "events", b"chat", value, timestamp=began_ms + 60_000 * minute)
    assert rebuild(config).events == 7
    prune(config)
    with headwater.connect(config) as hw:
        assert hw.at("chat", 4).state.data["page"] == "3" * 5000
        with pytest.raises(PointNotFound):
            hw.at("chat", datetime.fromtimestamp(began_ms / 1000 + 25 * 60, UTC))


def test_an_agent_with_a_damaged_event_is_named(config):
    for number, value in enumerate(events_of_a_chat(config, 3)):
        produce(config, "events", b"chat", b"damaged" if number == 2 else value)
    done = rebuild(config)
    assert not done.replaced
    assert "ends at version 1" in done.unprovable["chat"]


def compacted_chat(config):
    with headwater.connect(config) as hw:
        say(hw, "chat", "one")
        with compacting(config):
            await_compacted(config, hw.partitions)
        return hashes(hw)


@pytest.mark.long
def test_missing_rights_show_before_anything_is_deleted():
    with company_with(["operator"]) as company:
        company.carry_out_plan()
        operator = company.config("operator")
        config = fresh_config(company.kafka, partitions=None, lease="30s")
        config = config.with_(prefix=operator.prefix)
        before = compacted_chat(config)
        with pytest.raises(ConfigError):
            rebuild(operator)
        assert states(operator) == before
        assert rebuild(config).replaced
        assert states(operator) == before


@pytest.mark.long
@pytest.mark.timeout(600)
def test_slow_brokers_get_no_request_for_each_snapshot():
    with Relay() as relay, LocalKafka(port=relay.broker, advertised=[relay.address]):
        config = headwater.Config(bootstrap_servers=relay.address, partitions=1, lease="30s")
        with headwater.connect(config) as hw:
            for number in range(100):
                say(hw, f"chat-{number}", "one")
        before, produced = states(config), {}
        lose(config)
        relay.delay(far_s=0.3)  # more than half of the lease

        def count(step):
            produced[step.partition(":")[0]] = relay.take_traffic().by_kind()["Produce"]

        assert rebuild(config, advance=count).snapshots >= 100
        relay.delay()
        assert produced["writing the index"] < 50  # since the snapshots began
        assert states(config) == before


@pytest.mark.long
def test_doctor_recommends_a_rebuild_of_a_truncated_table(config, tmp_path):
    before = compacted_chat(config)
    back_up(config, tmp_path)
    spoil_snapshots(config, 0, dict(records(config, "snapshots")), lambda _: None)
    assert truncated_tables(config, 1) == []  # compaction is no truncation
    erase_partition(config, 0)
    found = json.loads(command(config, "doctor", "--json").stdout)["findings"]
    assert "headwater rebuild" in next(
        each["advice"] for each in found if each["check"] == "tables"
    )
    assert rebuild(config).replaced
    assert (truncated_tables(config, 1), states(config)) == ([], before)


@pytest.mark.long
def test_checkpoints_and_dead_letters_are_written_in_portions(config, monkeypatch):
    with headwater.connect(config) as hw:
        say(hw, "chat", "one")
        for _ in range(4):
            hw.checkpoint("chat")
            produce(config, "events", None, b"garbage")
    put, in_flight = Writer.put, []

    def counted(writer, topic, *args, **options):
        if topic.endswith(("checkpoints", "dead-letters")):
            in_flight.append(len(writer.producer))
        put(writer, topic, *args, **options)

    monkeypatch.setattr(Writer, "put", counted)
    monkeypatch.setattr("headwater.upgrade.topic_set._PORTION_BYTES", 1)
    assert rebuild(config).replaced
    assert in_flight == [0] * 8
    assert [len(records(config, name)) for name in ("checkpoints", "dead-letters")] == [4, 4]
