"""A partial rebuild names its losses and mends what refers to them; another one changes nothing."""

import json
import random
from contextlib import contextmanager, suppress

import pytest

import headwater
from headwater import Limit, ResultTimeout, Unprovable
from headwater.backup.restore.losses import LOST_ERROR, Losses
from headwater.kafka.topics.layout import read_layout
from headwater.kafka.topics.restore_mark import mark_in, write_mark
from headwater.log.chain import partition_of
from headwater.log.messages.inboxes import inbox_id
from headwater.recovery.verify import verify
from headwater.upgrade.topic_set import TopicSet
from headwater.wire import MARKER
from streams.rebuild import job, rebuild
from streams.snapshots.skip import skip_records, unreadable_records
from streams.snapshots.store import KafkaStore
from tests.support.clusters import fresh_config
from tests.support.damage import delete_events
from tests.support.living import Echo, Search, node_in_process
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
from tests.support.stage import compacting
from tests.support.stored import command

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    return fresh_config(headwater_kafka, partitions=1, profile="default", lease="30s")


@pytest.fixture
def gap(config, tmp_path):
    """The events of its block are lost."""

    @contextmanager
    def block():
        back_up(config, tmp_path / "old")
        yield
        compact(config)
        prune(config)

    return block


def rebuilt(config, lost=BOTH):
    lose(config, lost)
    done = rebuild(config, partial=True)
    assert done.replaced
    return done


def assert_repeatable(config):
    before, events = states(config), records(config, "events")
    done = rebuilt(config)
    assert (done.unprovable, done.losses) == ({}, Losses(uncertain=done.losses.uncertain))
    assert (records(config, "events"), states(config)) == (events, before)


def ids_in(partition):
    names = (f"agent-{number}" for number in range(20))
    return [each for each in names if partition_of(each.encode(), 2) == partition]


def lose_events(config, partition):
    compact(config)
    delete_events(config, partition, TopicSet(config).ranges("events", 2)[partition][1])


def take(hw, name, *topics):
    with hw.agent(name) as agent, agent.change() as state:
        return [each.payload for each in state.inbox.take(*topics)]


def test_an_inbox_keeps_the_messages_after_the_gap_and_continues_above_all_ids(config, gap):
    large = [random.Random(number).randbytes(200_000) for number in range(6)]
    with headwater.connect(config) as hw:
        say(hw, "account", "opened")
        say(hw, "quiet", "opened")
        hw.send("quiet", "before")
        with gap():
            for number in range(3):
                hw.send("account", "taken", key=number)
            hw.send("quiet", "lost")
            with suppress(ResultTimeout):
                hw.call("account", "deferred", key="refund", timeout=0)
        with hw.agent("account") as agent, agent.change() as state:
            call = state.inbox.defer(state.inbox.take()[-1])
        last = [hw.send("quiet", each, key=number) for number, each in enumerate(large)][-1]

    done = rebuilt(config)

    assert (done.losses.lost_inboxes, done.unprovable) == (("account", "quiet"), {})
    assert done.losses.lost_calls == {"account": (call,)}
    with headwater.connect(config) as hw:
        assert hw._recovery.recover_or_empty(inbox_id("account", 1)).version > call // 100
        assert hw.send("quiet", large[5], key=5) == last < hw.send("quiet", "new")
        hw.send("account", "new")
    assert_repeatable(config)
    with headwater.connect(config) as hw:
        assert (take(hw, "account"), take(hw, "quiet")) == (["new"], ["before", *large, "new"])


def test_new_effects_are_unknown_after_lost_events_until_they_are_allowed(config, gap):
    with headwater.connect(config) as hw:
        say(hw, "payer", "opened")
        with gap(), hw.agent("payer") as agent, agent.effect("pay") as payment:
            payment.run(lambda: "paid")
    lose(config)
    assert "effects allow" in command(config, "rebuild", "--partial", "--yes").stderr
    with (
        headwater.connect(config) as hw,
        hw.agent("payer") as agent,
        pytest.raises(headwater.EffectUnknown, match="effects allow"),
        agent.effect("pay") as payment,
    ):
        payment.run(lambda: pytest.fail("it pays again"))


@pytest.mark.parametrize("marks", [[7], pytest.param([7, 0], marks=pytest.mark.long)])
def test_a_rebuild_keeps_the_mark_of_a_restore(config, marks):
    with headwater.connect(config) as hw:
        say(hw, "payer", "opened")
    for mark in marks:
        write_mark(config, mark)
    assert rebuild(config).replaced
    assert mark_in(read_layout(config)) == marks[-1]


@pytest.mark.long
@pytest.mark.parametrize("place", ["noted", "deleted", "index_written"])
def test_the_run_after_a_killed_one_names_the_same_losses(config, gap, place, tmp_path):
    with headwater.connect(config) as hw:
        say(hw, "account", "opened")
        say(hw, "blocked", "one")
        with gap():
            hw.send("account", "taken")
            say(hw, "blocked", "only the index knows of this")
        take(hw, "account")
    lose(config, ["snapshots"])
    words = "rebuild", "--partial", "--yes", "--json"
    assert command(config, *words, crash_at=f"rebuild.{place}").returncode == -9
    done = command(config, *words)
    assert "lost: agent account: messages in its inbox" in done.stderr
    assert list(json.loads(done.stdout)["unprovable"]) == ["blocked"]
    assert list(rebuilt(config).unprovable) == ["blocked"]
    with headwater.connect(config) as hw, pytest.raises(Unprovable):
        hw.get("blocked")
    back_up(config, tmp_path / "new")
    done = command(config, "backup", "verify", "--to", str(tmp_path / "new"))
    assert "a rebuild found the changes" in done.stdout + done.stderr


@pytest.mark.parametrize(
    "is_noted", [True, pytest.param(False, id="by an earlier release", marks=pytest.mark.long)]
)
def test_repairs_and_reused_ids_outlast_another_rebuild(config, gap, monkeypatch, is_noted):
    with headwater.connect(config) as hw:
        for name in ("ledger", "reborn", "reused"):
            say(hw, name, "one")
        with gap():
            say(hw, "ledger", "lost")
            hw.delete("reborn")
            hw.delete("reused", erase=True)
        say(hw, "ledger", "after the gap")
        say(hw, "reborn", "second life")
    with monkeypatch.context() as patched:
        if not is_noted:
            patched.setattr(job, "append_events", lambda *_: None)
        assert list(rebuilt(config).unprovable) == ["ledger"]
    with headwater.connect(config) as hw:
        hw.repair("ledger")
        for name in ("ledger", "reborn", "reused"):
            say(hw, name, "paid")
        assert hw.get("reborn").state.messages == ["second life", "paid"]
    before = states(config)
    assert (rebuilt(config).unprovable, states(config)) == ({}, before)


@pytest.mark.long
def test_an_erasure_that_no_compactor_has_seen_counts_after_a_gap(config, gap):
    with headwater.connect(config) as hw:
        say(hw, "erased", "a secret")
        with gap():
            say(hw, "erased", "lost")
        hw.delete("erased", erase=True)
    assert (rebuilt(config).unprovable, states(config)) == ({}, {})
    assert not any(b"a secret" in (value or b"") for _, value in records(config, "snapshots"))
    assert_repeatable(config)


@pytest.mark.long
def test_agents_and_inboxes_return_with_a_backup_that_turns_up(config, gap, tmp_path):
    with headwater.connect(config) as hw:
        say(hw, "blocked", "one")
        with gap():
            say(hw, "lost", "one")
            say(hw, "blocked", "two")
            hw.send("blocked", "first")
            compact(config)
            back_up(config, tmp_path / "mislaid")
        say(hw, "blocked", "three")
        for name in ("lost", "blocked"):
            hw.send(name, "second")
    before = states(config)
    assert rebuilt(config.with_(backup=str(tmp_path / "old"))).losses.lost == ("lost",)
    assert rebuilt(config.with_(backup=str(tmp_path / "mislaid")), ["snapshots"]).is_whole
    assert states(config) == before
    with headwater.connect(config) as hw:
        assert hw._recovery.deletions.last("lost") is None
        assert take(hw, "blocked") == ["first", "second"]


@pytest.mark.long
def test_a_parent_gets_the_reports_that_another_partition_has_lost(config, tmp_path):
    config = config.with_(partitions=2)
    (parent, lost, *_), (kept, other, *_) = ids_in(0), ids_in(1)
    with headwater.connect(config) as hw:
        with hw.agent(parent) as agent, agent.change() as state:
            state.spawn(kept, kind=Search, task="it")
        back_up(config, tmp_path)
        with node_in_process(config, "n1"):
            eventually(lambda: hw.inbox(parent), 60, "the report")
        with hw.agent(other) as agent, agent.change() as state:
            state.spawn(lost, kind=Search, task="it")
    lose_events(config, 0)

    losses = rebuilt(config).losses

    assert (losses.lost_inboxes, losses.lost_children) == ((parent,), {other: (lost,)})
    with headwater.connect(config) as hw:
        assert take(hw, parent) == [{"agent_id": kept, "value": {"found": "it"}, "error": None}]
        assert take(hw, other) == [{"agent_id": lost, "value": None, "error": LOST_ERROR}]
    assert_repeatable(config)


@pytest.mark.long
def test_an_outdated_agent_outranks_its_route_and_keeps_its_stop(config, gap):
    with headwater.connect(config) as hw:
        for name in ("running", "stopped"):
            hw.start(name, kind=Echo)
        with gap():
            for epoch in (1, 2):
                with node_in_process(config, "n"):
                    eventually(lambda n=epoch: {r.epoch for r in hw.routes()} == {n}, 60, "claims")
            hw.stop("stopped")
    assert rebuilt(config).losses.outdated == ("running", "stopped")
    with headwater.connect(config) as hw, compacting(config), node_in_process(config, "n"):
        for name in ("stopped", "running"):
            hw.send(name, "bye")
        assert hw.result("running", timeout=60) == ["bye"]
        assert hw.recover("running").head.epoch > 2
        assert list(hw.agents(status="stopped")) == ["stopped"]
    assert_repeatable(config)


@pytest.mark.long
def test_a_limit_grants_permits_again(config, gap):
    def use(hw):
        with hw.agent("user"), Limit("model", concurrency=1):
            return True

    with headwater.connect(config) as hw:
        use(hw)
        with gap():
            use(hw)
        use(hw)
    assert rebuilt(config).losses.lost_permits == ("model",)
    with headwater.connect(config) as hw:
        hw.repair("user")
        assert use(hw)
    assert_repeatable(config)


@pytest.mark.long
def test_a_finished_parent_that_repeats_a_spawn_gets_the_report(config, tmp_path):
    def spawn(hw):
        with hw.agent(parent) as agent, agent.change() as state:
            state.spawn(child, kind=Search, task="it")
        eventually(lambda: hw.inbox(parent), 60, "the report")
        return take(hw, parent)

    config, parent, child = config.with_(partitions=2), ids_in(0)[0], ids_in(1)[0]
    with headwater.connect(config) as hw, node_in_process(config, "n"):
        hw.start(parent, kind=Search, task="first")
        hw.result(parent, timeout=60)
        back_up(config, tmp_path)
        reports = spawn(hw)
    lose_events(config, 0)
    assert rebuilt(config).losses.outdated == (parent,)
    with headwater.connect(config) as hw:
        assert spawn(hw) == reports


@pytest.mark.long
def test_a_refused_change_whose_rival_is_lost_makes_its_agent_uncertain(config, gap):
    with headwater.connect(other := config.with_(prefix=f"other-{config.prefix}")) as hw:
        hw.start("raced", kind=Search, task="refused")
    with headwater.connect(config) as hw, gap():
        hw.start("raced", kind=Search, task="acknowledged")
    produce(config, "events", b"raced", dict(records(other, "events"))[b"raced"])
    assert rebuilt(config).uncertain == ["raced"]


@pytest.mark.long
def test_a_child_whose_start_is_lost_does_not_run_without_its_task(config, tmp_path):
    config = config.with_(partitions=2)
    parent, child = ids_in(1)[0], ids_in(0)[0]
    with headwater.connect(config) as hw:
        back_up(config, tmp_path)
        with hw.agent(parent) as agent, agent.change() as state:
            state.spawn(child, kind=Search, task="it")
        lose_events(config, 0)
        say(hw, child, "after the gap")
    planned, done = rebuild(config, dry_run=True), rebuilt(config)
    assert planned.losses.lost_children == done.losses.lost_children == {parent: (child,)}
    assert planned.unprovable == done.unprovable == {}
    with headwater.connect(config) as hw:
        assert take(hw, parent) == [{"agent_id": child, "value": None, "error": LOST_ERROR}]
        assert list(hw.agents()) == [parent]
    assert_repeatable(config)


@pytest.mark.long
@pytest.mark.parametrize("is_copied", [True, False], ids=["today", "by an earlier release"])
def test_a_skip_without_a_dead_letter_stays(config, monkeypatch, is_copied):
    with headwater.connect(config) as hw, monkeypatch.context() as patched:
        produce(config, "events", b"chat", MARKER + bytes(40))
        if not is_copied:
            patched.setattr(KafkaStore, "put_checkpoint", lambda *_: None)
        skip_records(config, 0, list(unreadable_records(config, 0, 0)), reason="r", decided_by="me")
        say(hw, "chat", "one")
    before = states(config)
    assert not rebuilt(config, BOTH if is_copied else ["snapshots"]).warnings
    assert not rebuilt(config, [*BOTH, "dead-letters"]).warnings
    assert states(config) == before


@pytest.mark.long
def test_verify_accepts_a_repair_after_a_damaged_event(config):
    for number, value in enumerate(events_of_a_chat(config, 3)):
        produce(config, "events", b"chat", b"damaged" if number == 2 else value)
    rebuilt(config)
    with headwater.connect(config) as hw:
        hw.repair("chat")
        say(hw, "chat", "repaired")
        compact(config)
        assert [each.problems for each in verify(hw._recovery)] == [()]


def test_a_blocked_agent_without_any_proved_record_has_a_date(config, gap):
    with headwater.connect(config) as hw:
        say(hw, "older", "one")
        with gap():
            say(hw, "newer", "only the index knows of this")
    assert list(rebuilt(config, ["snapshots"]).unprovable) == ["newer"]
    with headwater.connect(config) as hw:
        older, newer = (hw._recovery.lookup(0, key)[0].head for key in (b"older", b"newer"))
    assert newer.updated_at >= older.updated_at
