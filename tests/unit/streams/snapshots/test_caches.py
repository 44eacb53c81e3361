"""What the compactor keeps in memory, and what it reads again."""

import gc
import tracemalloc
from dataclasses import replace

import pytest
from confluent_kafka import Message

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.config.checkpoint_policy import CheckpointPolicies
from headwater.errors import ConfigError
from headwater.log.checkpoint_markers import Note, encode_note
from headwater.log.lifecycle.entry import LIFE_HEADER, LIFE_KEY, LifeNote, encode_life
from headwater.log.messages.inboxes import inbox_id
from headwater.log.records import RecordType, encode_outside
from headwater.log.snapshots.index_lists import GONE
from headwater.recovery.chains import SnapshotCache
from headwater.state.patch import REMOVE, SET, encode_patch
from headwater.state.runtime.entries import NEXT, RUNTIME
from headwater.state.runtime.lifecycle import START, StartRecord
from streams.snapshots import Bounds, Compactor, Timing, accumulator, app
from streams.snapshots.caches import CacheShares
from streams.snapshots.offline import offline_settings
from streams.snapshots.partition import PartitionTask
from tests.support.compaction import STARTS, Author, MemoryStore, check_store, messages
from tests.unit.streams.snapshots.test_partition import Now

PATH = ["tool_contexts", RUNTIME]


class PagedStore(MemoryStore):
    """Its pages have the index as of the last commit that wrote a root."""

    def __init__(self):
        super().__init__()
        self.pages, self.writes_roots, self.is_current, self.look_ups = {}, True, False, 0

    def take_over(self):
        committed = super().take_over()
        tail = {k: value for k, value in committed.records.items() if self.pages.get(k) != value}
        return replace(committed, records=tail, older=PagedIndex(self))

    def commit(self):
        super().commit()
        self.is_current = self.writes_roots
        if self.writes_roots:
            self.pages = dict(self.index)


class PagedIndex:
    def __init__(self, store):
        self._store = store

    @property
    def is_current(self):
        return self._store.is_current

    def check(self):
        pass

    def values(self, keys):
        self._store.look_ups += 1
        pages = self._store.pages
        return {key: bytes(bytearray(pages[key])) for key in keys if pages.get(key)}

    def rows(self, prefix, start=b"", limit=None):
        rows = (row for row, change in self._store.rows.items() if change != GONE)
        return sorted(row for row in rows if row.startswith(prefix) and row >= start)[:limit]


class Compaction:
    """One partition with caches of a given size."""

    def __init__(self, cache_bytes=1 << 20, store=None):
        self.store, self.now_s = store or PagedStore(), 0.0
        self.cache = SnapshotCache(CacheShares.of(cache_bytes, 1).snapshot_bytes)
        writing = replace(offline_settings("c", 0), cache=self.cache, policies=CheckpointPolicies())
        bounds = Bounds.shared_by(1, cache_bytes)
        timing = Timing(commit_s=1.0)
        self.partition = PartitionTask(0, 1, lambda _: self.store, writing, Now(), timing, bounds)
        self.partition.tend(self.now_s)

    def take(self, *records):
        new = messages(records, start=len(self.store.events))
        self.store.events += new
        self.partition.take(new)

    def commit(self, *records):
        self.take(*records)
        self.now_s += 1
        self.partition.tend(self.now_s)
        self.partition.tend(self.now_s)
        assert not self.partition.failures

    @property
    def loaded(self):
        return set(self.partition.accumulator.index._agents)


def by(author, *values):
    return [(author.key, value) for value in values]


def started(author, labels=None):
    start = StartRecord("Chat", labels or {})._asdict()
    return by(author, author.claim(), author.change(*STARTS, (SET, PATH, {START: start})))


def outcome(author):
    return by(author, author.change((SET, [*PATH, NEXT], {"value": "ok"})))


def released(author):
    return by(author, author.raw("RELEASE"))


def finished(author):
    return started(author) + outcome(author) + released(author)


def idle(author):
    return by(author, author.claim(), author.say("1"), author.raw("RELEASE"))


def barrier(author, note=b""):
    writer = {"node_id": "n", "incarnation": bytes(16), "created_at": 5}
    return by(author, encode_outside(author.agent_id, RecordType.BARRIER, note, **writer))


def test_a_finished_agent_leaves_with_its_inbox_and_their_snapshots():
    run, agent, inbox, other = Compaction(), Author("a"), Author(inbox_id("a", 1)), Author("b")
    run.commit(*started(agent), *by(inbox, inbox.say("hello")), *idle(other))
    run.commit(*outcome(agent))
    assert run.loaded == {agent.key, inbox.key, other.key}
    run.commit(*released(agent))
    assert run.loaded == set(run.partition.accumulator._agents) == {other.key}
    assert {each.agent_id for each in run.cache._snapshots.values()} == {"b"}
    assert run.store.reads == 0


def test_a_deleted_agent_leaves():
    run, agent = Compaction(), Author("a")
    run.commit(*idle(agent))
    run.commit(*by(agent, agent.claim(), agent.raw("DELETE")))
    assert not run.loaded


def changed(run, author):
    run.take(*by(author, author.say("again")))


def labelled(run, author):
    """This changes its life entry, but not its head."""
    ((key, value),) = barrier(author)
    headers = [(LIFE_HEADER, encode_life(LifeNote(at=9, labels={"user": "ada"})))]
    place = {"topic": "events", "partition": 0, "offset": len(run.store.events)}
    run.store.events.append(Message(**place, key=key, value=value, headers=headers))
    run.partition.take(run.store.events[-1:])


@pytest.mark.parametrize("takes_over", [False, True])
@pytest.mark.parametrize("write", [changed, labelled])
def test_an_agent_stays_until_the_pages_have_it(write, takes_over):
    run, agent = Compaction(0), Author("a")
    run.commit(*started(agent))
    run.store.writes_roots = False
    write(run, agent)
    run.commit()
    if takes_over:
        run = Compaction(0, run.store)
    run.commit(*barrier(agent))
    assert run.loaded == {agent.key}
    run.store.writes_roots = True
    run.commit(*barrier(Author("b")))
    assert not run.loaded


@pytest.mark.parametrize("write", [changed, labelled])
def test_an_agent_that_changes_during_a_commit_stays(write):
    run, agent = Compaction(0), Author("a")
    run.take(*started(agent))
    run.partition.tend(0.5)
    write(run, agent)
    run.partition.tend(0.5)
    assert run.loaded == {agent.key}
    run.commit(*by(agent, agent.say("and again")))
    check_store(run.store, run.store.events)


def test_a_finished_agent_that_runs_again_is_cached_again():
    run, agent = Compaction(), Author("a")
    run.store.writes_roots = False
    run.commit(*finished(agent))
    run.store.writes_roots = True
    run.commit(*by(agent, agent.claim(), agent.change((REMOVE, [*PATH, NEXT]))))
    assert run.loaded == {agent.key}


def test_agents_that_are_only_read_leave_without_a_new_root():
    run, agents = Compaction(100_000), [Author(f"a{n}") for n in range(100)]
    run.commit(*(record for agent in agents for record in idle(agent)))
    run.store.writes_roots = False
    run.commit(*(record for agent in agents for record in barrier(agent)))
    assert len(run.loaded) == CacheShares.of(100_000, 1).agents == 13


LATER = {
    "restart": lambda a: by(a, a.claim(), a.change((REMOVE, [*PATH, NEXT])), a.say("again")),
    "restore": lambda a: by(a, a.claim(), a.raw("RESTORE", encode_patch(STARTS))),
    "deletion": lambda a: by(a, a.claim(), a.raw("DELETE")),
    "new life": lambda a: by(a, a.claim(), a.raw("DELETE")) + finished(a),
    "repeats": lambda a: finished(Author(a.agent_id)),
    "checkpoint": lambda a: barrier(a, encode_note(Note(id="x", type="manual"))),
}


@pytest.mark.parametrize("later", LATER.values(), ids=LATER)
def test_later_records_of_a_finished_agent_count_as_if_it_had_stayed(later):
    def result(writes_roots):
        run, agent = Compaction(), Author("a")
        run.store.writes_roots = writes_roots
        run.commit(*finished(agent))
        assert bool(run.loaded) != writes_roots
        run.commit(*later(agent))
        store = run.store
        check_store(store, store.events)
        life = store.index[LIFE_KEY + agent.key]
        return store.entry("a").head, life, store.rows, store.position(), set(store.checkpoints)

    assert result(True) == result(False)


def test_a_life_costs_one_look_up_and_its_checkpoint_a_shared_one(monkeypatch):
    run, agents = Compaction(), [Author(f"a{n}") for n in range(10)]
    for step in (started, outcome, released):
        run.commit(*(record for agent in agents for record in step(agent)))
    assert (run.store.look_ups, run.store.reads) == (1, 0)
    monkeypatch.setattr("streams.snapshots.partition.wall_ms", lambda: wall_ms() + 3_600_000)
    run.commit()
    assert len(run.store.checkpoints) == 10
    assert (run.store.look_ups, run.store.reads, run.loaded) == (2, 0, set())


@pytest.mark.parametrize("are_deleted", [False, True])
def test_due_checkpoints_are_made_in_portions_that_do_not_wait(monkeypatch, are_deleted):
    monkeypatch.setattr(accumulator, "_DUE_A_COMMIT", 10)
    run, agents = Compaction(0), [Author(f"a{n}") for n in range(95)]
    run.commit(*(record for agent in agents for record in idle(agent)))
    if are_deleted:
        run.commit(*(each for a in agents for each in by(a, a.claim(), a.raw("DELETE"))))
    monkeypatch.setattr("streams.snapshots.partition.wall_ms", lambda: wall_ms() + 3_600_000)
    for _ in range(12):
        run.partition.tend(run.now_s)
        assert len(run.loaded) <= 20
    run.commit()
    assert not run.partition.accumulator._schedule._waiting
    assert run.partition.counts.checkpoints == (0 if are_deleted else 95)


def freed_by(*clears):
    gc.collect()
    before = tracemalloc.get_traced_memory()[0]
    for clear in clears:
        clear()
    gc.collect()
    return before - tracemalloc.get_traced_memory()[0]


@pytest.mark.parametrize("labels", [{}, {f"label-{n}": "x" * 100 for n in range(30)}], ids=len)
def test_the_accounts_are_near_the_real_memory(labels):
    share_bytes = 200_000
    tracemalloc.start()
    try:
        run = Compaction(3 * share_bytes)
        for batch in range(4):
            agents = [Author(f"{batch}-{n:034}") for n in range(50)]
            run.commit(*(record for agent in agents for record in started(agent, labels)))
        del agents
        run.store.events.clear()
        tracked, index = run.partition.accumulator._agents, run.partition.accumulator.index
        run.store.pages = run.store.index = {}  # they share values with the cache
        of_agents = freed_by(tracked.clear, index._agents.clear, index._values.clear)
        of_snapshots = freed_by(run.cache._snapshots.clear)
    finally:
        tracemalloc.stop()
    assert 0.5 < of_agents / share_bytes < 1.3
    assert 0.7 < of_snapshots / run.cache._size_bytes < 1.3


@pytest.mark.parametrize("partitions", [1, 12, 500])
def test_the_partitions_share_the_caches(partitions):
    one, many = CacheShares.of(64 << 20, 1), CacheShares.of(64 << 20, partitions)
    assert many.snapshot_bytes == one.snapshot_bytes
    assert (many.agents, many.pages) == (one.agents // partitions, one.pages // partitions)


def test_the_option_reaches_the_compactor(monkeypatch):
    served = []
    monkeypatch.setattr(app, "serve", lambda _config, _role, work, *_: work(None))
    monkeypatch.setattr(Compactor, "run", lambda compactor, _: served.append(compactor))
    app.run(Config(bootstrap_servers="127.0.0.1:1"), cache_bytes=1000)
    assert served[0]._settings.cache._limit_bytes == 400


def test_a_negative_size_is_refused():
    with pytest.raises(ConfigError, match="cache_bytes is below 0: -1"):
        Compactor(Config(bootstrap_servers="127.0.0.1:1"), cache_bytes=-1)
