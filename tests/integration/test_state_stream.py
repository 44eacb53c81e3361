"""`hw.states` on a real broker."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import headwater
from headwater import ConfigError, Migrations, Unprovable
from headwater.backup.restore.exclusive import check_no_services
from headwater.errors import Conflict, SessionClosed, TopicMismatch, Unavailable, UpgradeFailed
from headwater.kafka.topics.restore_mark import write_mark
from headwater.log.snapshots import integrity
from headwater.recovery import Recovery
from headwater.recovery.state_stream import reader
from headwater.recovery.state_stream.history import history_of
from headwater.upgrade.topic_set import TopicSet
from streams.rebuild import job, rebuild
from streams.snapshots import Timing
from tests.support.clusters import fresh_config
from tests.support.damage import erase_partition
from tests.support.processes import await_logged, eventually
from tests.support.rebuilding import back_up, compact, lose, produce, prune, say
from tests.support.restoring import restored
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=2, profile="default", lease="30s")


@pytest.fixture
def hw(config):
    with headwater.connect(config) as client:
        yield client


def drain(hw, group="g", **options):
    items = hw.states(group=group, timeout=0, **options)
    return sorted((e.agent_id, e.version, e.state and e.state.messages) for e in items)


def test_a_group_begins_with_all_agents_and_then_gets_only_news(hw, config):
    with compacting(config):
        for name in "abc":
            say(hw, name, 1)
        hw.send("a", "an inbox is not an agent")
        hw.set_labels("no-agent", {"x": "y"})
        assert drain(hw) == [("a", 1, [1]), ("b", 1, [1]), ("c", 1, [1])]
        assert drain(hw) == []
        say(hw, "a", 2)
        assert drain(hw) == [("a", 2, [1, 2])]
        hw.restore("a", 1)
        hw.delete("b", erase=True)
        assert drain(hw) == [("a", 3, [1]), ("b", 2, None)]
    # The index still has the erased agent's older entry, and its snapshot exists.
    assert drain(hw, "new") == [("a", 3, [1]), ("b", 2, None), ("c", 1, [1])]


def test_a_busy_agent_has_its_true_state_through_merges_and_restores(hw, config, monkeypatch):
    merged, apply_after = [], integrity._apply_after

    def noting(agent, payload, pointer):
        merged.append(pointer.from_version < agent.head.version)
        apply_after(agent, payload, pointer)

    monkeypatch.setattr(integrity, "_apply_after", noting)
    with compacting(config, timing=Timing(commit_s=0.02)), hw.agent("a") as agent:
        items, seen = hw.states(group="g"), []
        for number in range(20):
            if number == 12:
                agent.restore(3)
            with agent.change() as state:
                state.messages.append("x" * 5000 if number == 0 else {"number": number})
            item = next(each for each in items if each.version == agent.version)
            seen.append((item, hw.recover("a").state_hash))
        items.close()
    # Only now, since a later item must not have changed an earlier one.
    assert [item.recovered.state_hash for item, _ in seen] == [true for _, true in seen]
    assert set(merged) == {True, False}


def test_an_item_is_done_only_when_the_next_is_asked_for(hw, config):
    for name in "abcdef":
        say(hw, name, 1)
    compact(config)
    handled = []
    with pytest.raises(ZeroDivisionError):
        for item in hw.states(group="g"):
            handled.append((item.agent_id, 1 / (4 - len(handled))))
    again = {name for name, _, _ in drain(hw)}
    assert item.agent_id in again
    assert again | dict(handled).keys() == set("abcdef")
    assert len(again) < 6


def test_a_slow_handler_gets_no_state_that_was_erased_meanwhile(hw, config, monkeypatch):
    monkeypatch.setattr(reader, "_FRESH_S", 0)
    names = [name for name in "abcdefgh" if hw._recovery.partition_of(name) == 0][:2]
    for name in names:
        say(hw, name, "secret")
    compact(config)
    items = hw.states(group="g")
    names.remove(next(items).agent_id)
    hw.delete(names[0], erase=True)
    compact(config)
    item = next(items)
    assert (item.agent_id, item.deleted) == (names[0], True)


def test_a_closed_connection_leaves_the_group(hw, config):
    say(hw, "a", 1)
    compact(config)
    with headwater.connect(config) as other:
        items = other.states(group="g")
        assert next(items).agent_id == "a"
    assert drain(hw) == [("a", 1, [1])]
    with pytest.raises(SessionClosed):
        next(items)


def test_a_cancelled_task_leaves_its_item_to_the_next_reader(hw, config):
    say(hw, "a", 1)
    compact(config)

    async def main():
        async with headwater.connect(config) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as limit:
                    async for _ in client.states(group="g"):
                        limit.reschedule(0)
                        await asyncio.sleep(60)
            return [each.agent_id async for each in client.states(group="g", timeout=0)]

    assert asyncio.run(main()) == ["a"]


def test_an_id_that_another_kind_has_taken_has_its_deletion(hw, config):
    with compacting(config):
        for name, kind in (("kept", "ours"), ("taken", "ours"), ("foreign", "theirs")):
            hw.start(name, kind=kind)
        assert [name for name, _, _ in drain(hw, kind="ours")] == ["kept", "taken"]
        hw.delete("taken")
        hw.start("taken", kind="theirs")
        assert drain(hw, kind="ours") == [("taken", 2, None)]
        assert drain(hw, kind="theirs") == [("foreign", 1, []), ("taken", 3, [])]


def test_a_late_item_has_a_lower_order_at_the_same_version(hw, config):
    say(hw, "a", 1)
    items = []
    for team in "xy":
        hw.set_labels("a", {"team": team})
        compact(config)
        items += hw.states(group="g", timeout=0)
    late, newest = items
    assert (late.version, newest.labels) == (newest.version, {"team": "y"})
    assert late.order < newest.order


@pytest.mark.parametrize("how", ["restore", pytest.param("partial", marks=pytest.mark.long)])
def test_after_a_loss_it_raises_until_it_gets_the_new_history(config, tmp_path, monkeypatch, how):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    with headwater.connect(config) as hw:
        say(hw, "a", 1)
        compact(config)
        back_up(config, tmp_path / "backup")
        say(hw, "a", "lost")
        compact(config)
        former, items = history_of(config), hw.states(group="g")
        assert next(items).agent_id == "a"
        with pytest.raises(Conflict, match=r"hw\.states in the group 'g'"):
            check_no_services(config)
    if how == "restore":
        lose(config, TopicSet(config).existing())
        restored(config, str(tmp_path / "backup"), doubts_effects=True)
        write_mark(config, 0)  # as `headwater effects allow` does
    else:
        prune(config)
        lose(config)
        rebuild(config, partial=True)
    with headwater.connect(config) as hw, compacting(config):
        for history in (None, former):
            with pytest.raises(TopicMismatch, match="Empty any store") as refusal:
                drain(hw, history=history)
        named = re.search(r"history='(.+)'", str(refusal.value))[1]
        say(hw, "b", 1)
        assert ("b", 1, [1]) in drain(hw, history=named)


def test_damage_to_one_agent_is_its_error_and_stops_no_other(hw, config):
    lost, sound, garbled = (
        [name for name in "abcdefgh" if hw._recovery.partition_of(name) == partition][place]
        for partition, place in ((1, 0), (0, 0), (0, 1))
    )
    for name in (lost, sound, garbled):
        say(hw, name, 1)
    compact(config)
    erase_partition(config, 1)
    produce(config, "index", garbled.encode(), b"not an entry")
    items = {each.agent_id: each for each in hw.states(group="g", timeout=0)}
    assert items[sound].state.messages == [1]
    assert (items[lost].version, items[lost].deleted, items[garbled].version) == (1, False, -1)
    with pytest.raises(Unprovable):
        items[lost].state  # noqa: B018


def test_an_outage_or_an_old_copy_of_the_index_is_retried(hw, config, monkeypatch):
    say(hw, "a", 1)
    compact(config)
    old = hw._recovery.index_with_end(hw._recovery.partition_of("a"), [b"a"])
    say(hw, "a", 2)
    compact(config)
    faults, look_up = [old, None], Recovery.index_with_end

    def faulty(*arguments):
        if faults and faults[-1] is None:
            raise Unavailable(faults.pop())
        return faults.pop() if faults else look_up(*arguments)

    monkeypatch.setattr(Recovery, "index_with_end", faulty)
    monkeypatch.setattr(reader, "_RETRY_S", 0)
    assert (drain(hw), faults) == ([("a", 2, [1, 2])], [])


def test_states_are_upgraded_and_a_failed_upgrade_is_the_items_error(hw, config):
    say(hw, "a", 1)
    say(hw, "b", 0)
    compact(config)
    migrations = Migrations()
    migrations.upgrade(from_version=1)(lambda state: state.messages.append(2 // state.messages[0]))
    with headwater.connect(config, migrations=migrations) as newer:
        items = {each.agent_id: each for each in newer.states(group="g", timeout=0)}
    assert items["a"].state.messages == [1, 2]
    assert isinstance(items["b"].error, UpgradeFailed)


def test_without_a_compactor_it_does_not_pretend_to_have_ended(config):
    with headwater.connect(config.with_(max_compactor_lag="1s")) as hw:
        say(hw, "a", 1)
        with pytest.raises(Unavailable, match="headwater compact"):
            drain(hw)
        for group in ("", "a/b", None):
            with pytest.raises(ConfigError, match="group"):
                hw.states(group=group)


def test_a_reader_warns_if_the_compactor_stops_later(config, caplog):
    with ThreadPoolExecutor(1) as pool:
        with headwater.connect(config.with_(max_compactor_lag="1s")) as hw:
            say(hw, "a", 1)
            compact(config)
            items = hw.states(group="g")
            assert next(items).version == 1
            waiting = pool.submit(next, items)
            say(hw, "a", 2)
            await_logged(caplog, "no compactor runs")
        assert isinstance(waiting.exception(60), SessionClosed)


@pytest.mark.long
def test_a_group_continues_after_a_rebuild(config, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    with headwater.connect(config) as hw:
        with compacting(config):
            for number in range(5):
                say(hw, "a", number)
                drain(hw)
        say(hw, "b", 1)
    lose(config)
    rebuild(config)
    with headwater.connect(config) as hw:
        assert drain(hw) == [("a", 5, [0, 1, 2, 3, 4]), ("b", 1, [1])]


@pytest.mark.long
def test_a_stopped_group_gets_a_deletion_after_retention_and_a_rebuild(
    config, tmp_path, monkeypatch
):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    with headwater.connect(config) as hw:
        say(hw, "a", 1)
        compact(config)
        assert drain(hw) == [("a", 1, [1])]
        hw.delete("a", erase=True)
        compact(config)
        back_up(config, tmp_path / "backup")
        prune(config)
        assert drain(hw, "other") == [("a", 2, None)]
    lose(config)
    rebuild(config.with_(backup=str(tmp_path / "backup")))
    with headwater.connect(config) as hw:
        assert drain(hw) == [("a", 2, None)]


@pytest.mark.long
def test_two_readers_share_the_agents(hw, config):
    seen, stop = ({}, {}), threading.Event()

    def read(mine):
        for item in hw.states(group="g"):
            if stop.is_set():
                return
            mine[item.agent_id] = item.version

    def change_all():
        for name in "abcdef":
            say(hw, name, 1)

    with compacting(config), ThreadPoolExecutor(2) as pool:
        readers = [pool.submit(read, mine) for mine in seen]
        eventually(lambda: change_all() or all(seen), 90, "both readers get items", 0.5)
        for mine in seen:
            mine.clear()
        change_all()
        eventually(lambda: len(seen[0] | seen[1]) == 6, 60, "each agent is read")
        stop.set()
        change_all()
    assert [each.result() for each in readers] == [None, None]
    assert not seen[0].keys() & seen[1].keys()
