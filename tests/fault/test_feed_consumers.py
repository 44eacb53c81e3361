"""Faust, Kafka Streams and kcat get exact states from a feed that is killed and suspended.

HEADWATER_FEED_AGENTS sets the number of agents.
"""

import operator
import os
import random
import secrets
import shutil
import signal
from bisect import bisect_left
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

import headwater
from headwater.errors import AgentNotFound
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.groups.feed_lag import read_feeds
from headwater.kafka.topics.acls import feed_group
from headwater.kafka.topics.setup import connect_topics
from headwater.local import LocalKafka
from headwater.log.chain import partition_of
from streams.feed.rows import DEFAULT_FIELDS
from tests.support.canary import topics_with
from tests.support.clusters import fresh_config
from tests.support.compaction import Author
from tests.support.feed_consumers import faust_board, kcat, streams_table
from tests.support.fleet import await_compacted
from tests.support.processes import count_down, eventually, programs
from tests.support.rebuilding import say
from tests.support.state_feeds import await_row, feed_records

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]

AGENTS = [f"agent-{n}" for n in range(int(os.environ.get("HEADWATER_FEED_AGENTS") or 10_000))]
PARTITIONS = 12  # as in the guide's Faust app
BATCH, PATIENCE_S = 60, 90
KILLS = ("feed.rows_read", "feed.rows_sent", "feed.rows_written")
SUSPENSIONS = ("feed.rows_read", "feed.rows_sent")


def create_agents(config):
    """Write each agent's first events directly: so many sessions take minutes on a busy machine."""
    producer, topic = clients.producer(config), config.topic("events")
    for name in AGENTS:
        author = Author(name)
        for value in (author.claim(), author.say(f"I am {name}"), author.raw("RELEASE")):
            producer.produce(topic, value, author.key, partition_of(author.key, PARTITIONS))
        producer.poll(0)
    assert producer.flush(PATIENCE_S) == 0


class Population:
    """Changes agents, and records the last version of each life that it ends."""

    def __init__(self, hw, seed):
        self.hw, self.random = hw, random.Random(seed)
        self.deleted, self.last_versions, self.labels = set(), defaultdict(list), {}
        self.actions, self.churned = Counter(), set()

    def sample(self):
        return self.random.sample(AGENTS, BATCH)

    def churn(self, names):
        """Give each of these agents a new version, or delete it."""
        choices = (self.change, self.label, self.restore, self.delete, self.erase)
        actions = [self.reuse if n in self.deleted else self.random.choice(choices) for n in names]
        self.actions.update(each.__name__ for each in actions)
        self.churned.update(names)
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(operator.call, actions, names))

    def change(self, name):
        with self.hw.agent(name) as agent, agent.change() as state:
            state.step = secrets.randbelow(10**9)  # the Faust table has nothing else to compare
            state.messages.append({"role": "user", "content": f"größe {state.step}"})

    def label(self, name):
        self.change(name)
        self.labels[name] = {"team": secrets.token_hex(4)}
        self.hw.set_labels(name, self.labels[name])

    def restore(self, name):
        version = self.hw.recover(name).version
        self.change(name)
        self.hw.restore(name, version)

    def delete(self, name, erase=False):
        self.last_versions[name].append(self.hw.recover(name).version)
        self.hw.delete(name, erase=erase)
        self.deleted.add(name)
        self.labels.pop(name, None)

    def erase(self, name):
        self.delete(name, erase=True)

    def reuse(self, name):
        self.change(name)
        self.deleted.remove(name)

    def rows(self):
        """What `hw.get` gives, in the form of `essence`. Unchanged agents are read in bulk."""
        found = {each.agent_id: each for each in self.hw.recover_many()}
        assert found.keys() == set(AGENTS) - self.deleted
        found |= {name: self.hw.get(name) for name in self.churned - self.deleted}
        for name in self.deleted:
            with pytest.raises(AgentNotFound):
                self.hw.get(name)
        return {
            name: (each.version, self.labels.get(name, {}), fields_of(each.state))
            for name, each in found.items()
        }


def fields_of(state):
    return {field: getattr(state, field) for field in DEFAULT_FIELDS}


def essence(rows):
    return {name: (row["version"], row["labels"], row["state"]) for name, row in rows.items()}


class Feeds:
    """Two instances of the feed."""

    def __init__(self, started):
        self.started, self.config = started, started.config
        self.admin = clients.admin(self.config)
        self.instances = [self.start(number) for number in range(2)]

    def start(self, number):
        faults = self.started.directory / f"feed-{number}"
        faults.mkdir(exist_ok=True)
        module, classic = "tests.support.faulty_feed", {"HEADWATER_KAFKA_GROUP_PROTOCOL": "classic"}
        return self.started.start(faults.name, module, [str(faults)], **classic)

    def arm(self, number, place, fault):
        """Have an instance send itself a signal when it next reaches that place."""
        draft = self.started.directory / "fault"
        draft.write_text(str(int(fault)))
        draft.rename(self.started.directory / f"feed-{number}" / place)

    def await_members(self, count):
        """Wait until so many instances have partitions, and the group has no other members."""
        group = feed_group(self.config, self.config.topic("states"))

        def is_shared():
            members = self.admin.describe_consumer_groups([group])[group].result(30).members
            return [bool(each.assignment.topic_partitions) for each in members] == [True] * count

        eventually(is_shared, PATIENCE_S, f"{count} feeds share the partitions", 0.2)

    def await_idle(self):
        await_compacted(self.config, PARTITIONS)

        def lag():
            return sum(each.lag for each in read_feeds(self.admin, self.config)[0])

        count_down(lag, PATIENCE_S, "the feed has no lag", 0.2)


def kill(feeds, population, number, place):
    feeds.arm(number, place, signal.SIGKILL)
    batch = population.sample()
    population.churn(batch)
    feeds.instances[number].await_crash(PATIENCE_S)
    feeds.instances[number] = feeds.start(number)
    population.churn(batch)
    feeds.await_idle()
    feeds.await_members(2)


def suspend(feeds, population, number, place):
    """The instance holds rows of the batch, and resumes after the other has written newer ones."""
    feeds.await_idle()
    feeds.arm(number, place, signal.SIGSTOP)
    batch = population.sample()
    population.churn(batch)
    feeds.instances[number].await_paused(PATIENCE_S)
    population.churn(batch)
    feeds.await_members(1)
    feeds.await_idle()
    feeds.instances[number].resume()
    population.churn(population.sample())
    feeds.await_members(2)


@pytest.fixture(scope="module")
def outcome(headwater_kafka, tmp_path_factory):
    """The consumers, which have run through all faults, and what they must have."""
    config = fresh_config(headwater_kafka, partitions=PARTITIONS, profile="default", lease="60s")
    seed = int(os.environ.get("HEADWATER_SEED") or random.randrange(2**32))
    print(f"seed {seed} (again with HEADWATER_SEED={seed})")
    directory = tmp_path_factory.mktemp("feed")
    with headwater.connect(config) as hw, programs(config, directory) as started:
        population = Population(hw, seed)
        connect_topics(config)
        started.compactor(commit_ms="1000")
        feeds = Feeds(started)
        feeds.await_members(2)
        ktable, board = streams_table(started), faust_board(started)
        create_agents(config)
        for turn, place in enumerate(KILLS):
            kill(feeds, population, turn % 2, place)
        for turn, place in enumerate(SUSPENSIONS):
            suspend(feeds, population, turn % 2, place)
        feeds.await_idle()
        assert all(each.running for each in feeds.instances)
        wanted = population.rows()
        print(f"{len(wanted)} agents, {len(population.deleted)} deleted; {population.actions}")
        yield SimpleNamespace(
            config=config, population=population, wanted=wanted, ktable=ktable, board=board
        )


def await_table(read, wanted):
    wrong = {}

    def count_wrong():
        found = read()
        wrong.clear()
        for name in found.keys() | wanted.keys():
            if found.get(name) != wanted.get(name):
                wrong[name] = found.get(name), wanted.get(name)
        return len(wrong)

    count_down(count_wrong, 30, lambda: f"found and wanted: {list(wrong.items())[:3]}", 1)


@pytest.mark.faust
def test_the_guides_faust_table_has_every_agents_step(outcome):
    steps = {name: state["step"] for name, (_, _, state) in outcome.wanted.items()}
    await_table(outcome.board, steps)


@pytest.mark.faust
def test_a_ktable_has_every_agents_state(outcome):
    await_table(lambda: essence(outcome.ktable()), outcome.wanted)


@pytest.mark.faust
@pytest.mark.skipif(not shutil.which("kcat"), reason="kcat is not installed")
def test_kcat_prints_every_agents_state(outcome):
    await_table(lambda: essence(kcat(outcome.config)()), outcome.wanted)


@pytest.mark.faust
def test_no_row_goes_back_even_among_uncommitted_records(outcome):
    records = feed_records(outcome.config)
    versions, ended_lives, violations = defaultdict(int), defaultdict(int), []
    for name, row in records:
        last_versions = outcome.population.last_versions[name]
        if row is None:
            ended_lives[name] = bisect_left(last_versions, versions[name]) + 1
            continue
        if row["version"] < versions[name]:
            violations.append(f"{name}: version {row['version']} follows {versions[name]}")
        if bisect_left(last_versions, row["version"]) < ended_lives[name]:
            violations.append(f"{name}: version {row['version']} follows its tombstone")
        versions[name] = row["version"]
    assert not violations

    with closing(ReaderPool(outcome.config, clients.SCANS_TO_THE_END)) as pool:
        topic = pool.topic("states")
        committed = sum(1 for number in range(PARTITIONS) for _ in topic.scan(number))
    tombstones, aborted = sum(row is None for _, row in records), len(records) - committed
    print(f"{len(records)} records, {tombstones} tombstones, {aborted} aborted")
    assert aborted, "no fault has interrupted a transaction"


def test_an_erased_agent_leaves_the_files_of_an_idle_partition(tmp_path):
    secret, kept, within_s = secrets.token_hex(12), secrets.token_hex(12), 45
    prompt = ("log.cleaner.backoff.ms", "log.segment.delete.delay.ms", "log.initial.task.delay.ms")
    with LocalKafka(properties=dict.fromkeys(prompt, "500")) as kafka:
        erasure = {"snapshots_keep": "5s", "erase_within": f"{within_s}s"}
        config = fresh_config(kafka, partitions=1, profile="default", lease="60s", **erasure)
        variables = {f"HEADWATER_{name.upper()}": value for name, value in erasure.items()}

        def is_stored(text):
            return "states" in topics_with(kafka.status.data_dir, text.encode())

        with headwater.connect(config) as hw, programs(config, tmp_path) as started:
            say(hw, "other", kept)
            say(hw, "erased", secret)
            started.compactor(**variables)
            started.start("feed", "headwater", ["-v", "feed"], **variables)
            eventually(lambda: is_stored(secret) and is_stored(kept), 90, "both have rows", 0.2)
            hw.delete("erased", erase=True)
            seconds = eventually(lambda: not is_stored(secret), within_s, "the secret is gone", 0.5)
            print(f"gone after {seconds:.0f} s")
            assert is_stored(kept)
            await_row(config, "erased")
