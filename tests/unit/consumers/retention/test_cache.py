"""Retention's cache offers the agents that have work, and survives what happens to its file."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from consumers.retention import RetentionPolicy
from consumers.retention.cache import RetentionCache
from consumers.retention.due import ExpiryPolicy
from consumers.retention.inventory import index_update
from headwater.backup.pin import BackupPin
from headwater.log.lifecycle.entry import LifeEntry, encode_life
from tests.support.pruning import START_MS, Shelf, read_into

POLICY, NEVER = RetentionPolicy(), ExpiryPolicy()
HOUR_MS = 3_600_000
LATER_MS = START_MS + 25 * HOUR_MS


@pytest.fixture
def shelf():
    """An idle agent, and a deleted one whose snapshot is kept for a day."""
    shelf = Shelf()
    for name in ("idle", "deleted"):
        shelf.say(name, "a secret")
    shelf.commit()
    shelf.write("deleted", "DELETE")
    shelf.commit()
    return shelf


@pytest.fixture
def cache(shelf, tmp_path):
    with closing(RetentionCache(tmp_path / "cache")) as cache:
        cache.using(lambda: read_into(cache, shelf))
        assert with_work(cache, START_MS) == []
        yield cache


def with_work(cache, now_ms, policy=POLICY, expiry=NEVER):
    batches = cache.review(policy, expiry, now_ms)
    return [name for batch in batches for _, agent in batch for name in agent.index]


def rebuilt(path, shelf):
    """Whether a new process reads everything again; either way it finds the same work."""
    with closing(RetentionCache(path)) as cache:

        def work():
            taken = read_into(cache, shelf)
            return taken, with_work(cache, LATER_MS), cache.header.reasons

        taken, *found = cache.using(work)
    assert found == [["deleted"], {"current": 1}]
    return taken > 0


def test_no_agent_is_looked_at_before_it_is_due(cache):
    assert list(cache.review(POLICY, NEVER, START_MS + 24 * HOUR_MS - 1)) == []
    assert with_work(cache, START_MS + 24 * HOUR_MS) == ["deleted"]


def test_a_shorter_keep_time_applies_to_agents_that_were_planned(cache):
    shorter = replace(POLICY, history=timedelta(hours=1))
    assert with_work(cache, START_MS + HOUR_MS, shorter) == ["deleted"]


def test_what_waits_for_the_backup_is_due_when_that_has_advanced(cache):
    pin = BackupPin(events=0, snapshots=0, checkpoints=0, complete_at=0, expires_at=2 * LATER_MS)
    cache.header.partitions[0].backup = pin
    assert (with_work(cache, LATER_MS), cache.header.reasons) == ([], {"current": 1, "backup": 1})
    cache.header.partitions[0].backup = None
    assert (with_work(cache, LATER_MS), cache.header.reasons) == (["deleted"], {"current": 1})


def test_a_restart_continues_from_the_file(cache, shelf, tmp_path):
    cache.close()
    assert not rebuilt(tmp_path / "cache", shelf)


@pytest.mark.parametrize(("source", "age_ms"), [("other topics", 0), ("topics", HOUR_MS)])
def test_a_cache_of_other_topics_or_an_old_one_is_emptied(cache, source, age_ms):
    cache.validate(source, 1, START_MS + age_ms, HOUR_MS)
    assert (cache.header.partitions[0].next_offsets, with_work(cache, LATER_MS)) == ({}, [])


@pytest.mark.parametrize("damage", ["cut", "overwritten", "one bit"])
def test_a_damaged_file_is_replaced(cache, shelf, tmp_path, damage):
    (value,) = cache._db.execute("SELECT value FROM agents ORDER BY name").fetchone()
    cache.close()
    data = (path := tmp_path / "cache").read_bytes()
    flipped = data.replace(value, value[:20] + bytes([value[20] ^ 1]) + value[21:])
    path.write_bytes({"cut": data[:5000], "overwritten": b"?" * 9000, "one bit": flipped}[damage])
    assert [rebuilt(path, shelf), rebuilt(path, shelf)] == [True, False]


def test_a_second_process_leaves_the_file_to_the_first(cache, shelf, tmp_path):
    assert rebuilt(tmp_path / "cache", shelf)
    cache.close()
    assert not rebuilt(tmp_path / "cache", shelf)


def test_a_temporary_file_replaces_one_that_cannot_be_written(shelf, tmp_path, caplog):
    (tmp_path / "file").touch()
    assert rebuilt(tmp_path / "file" / "cache", shelf)
    assert "rebuilding it in a temporary file" in caplog.text


def test_only_finished_agents_and_those_outside_of_nodes_are_offered_for_expiry():
    lives = {
        "done": LifeEntry(kind="K", status="DONE"),
        "failed": LifeEntry(kind="K", status="RUNNING", outcome="failed"),
        "sleeping": LifeEntry(kind="K", status="RUNNING"),
        "outside": LifeEntry(outcome="done", labels={"user": "u"}),
        "langgraph-page/1": LifeEntry(),
        "headwater.inbox:1": LifeEntry(kind="K", status="DONE"),
    }
    shelf = Shelf()
    for name, life in lives.items():
        shelf.say(name, "text")
        shelf.commit()
        shelf.take(index_update(shelf._message(f"!life/{name}".encode(), encode_life(life), 0)))
    shelf.take(index_update(shelf._message(b"!listed/done", b"unknown", 0)))
    expiry = ExpiryPolicy(finished=timedelta(hours=1), idle=timedelta(hours=2))
    with closing(RetentionCache()) as cache:
        read_into(cache, shelf)
        with_work(cache, START_MS, expiry=expiry)
        offered = [
            [(n, cache.agent(n.encode(), p).finished.get(n)) for _, n, p in cache.expiring(at)]
            for at in (START_MS + hours * HOUR_MS for hours in (0, 1, 999))
        ]
    finished = [("done", True), ("failed", True)]
    assert offered == [[], finished, [*finished, ("outside", None)]]
