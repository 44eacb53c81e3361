"""Upgrades of whole fleets: the last release is replaced under load, and an older one stops."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

import headwater
from benchmarks.cluster import make_topic
from headwater.backup.archive import Archive
from headwater.errors import AgentNotFound
from headwater.fleet.processes import read_processes
from headwater.kafka import clients
from headwater.kafka.topics.data_format import data_format
from headwater.log.lifecycle.entry import LIFE_KEY, NO_LIFE, decode_life
from headwater.recovery.index import read_newest
from headwater.tiers import open_tier
from tests.support import chatting, ordering
from tests.support.clusters import fresh_config
from tests.support.earlier import LAST_RELEASE, earlier_cluster, releases
from tests.support.fleet import await_compacted
from tests.support.formats import folds
from tests.support.processes import count_down, environment, eventually, programs
from tests.support.stored import command

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(400)]

FORMAT_3 = "eb01b89"
PROCESSES = {
    "compactor": ["compact"],
    "detector": ["detect", "--audit-after", "1s"],
    "strategies": ["heal"],
}

OPEN_ACCOUNTS = (
    "import headwater, ordering\nwith headwater.connect() as c: ordering.open_accounts(c)"
)
READ_TAGS = """
import headwater
with headwater.connect() as hw:
    print(*hw.get("tags").state.data["tags"] - set(range(100)))
"""
BY_FORMAT_3 = """
import sys, time, headwater, ordering
name = sys.argv[1]
with headwater.connect() as hw:
    if name == "early":
        ordering.open_accounts(hw)
    for agent_id in (f"{name}-waits", f"{name}-stopped"):
        hw.start(agent_id, kind=ordering.Order, labels={"first": "yes"})
        hw.send(agent_id, "unread", topic="other")
        hw.set_labels(agent_id, {"by": name})
    hw.stop(f"{name}-stopped", reason=name)
"""


@pytest.mark.timeout(600)
def test_lives_of_format_3_continue_after_a_stop(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=2, lease="10s", profile="default")
    shutil.copy(ordering.__file__, tmp_path)
    old, new = releases(FORMAT_3, tmp_path)
    count, progress = 60, tmp_path / "progress"
    words = PROCESSES | {"node": ["node", "run", "ordering"]}
    words["backup"] = ["backup", "run", "--to", str(tmp_path / "backup"), "--interval", "2s"]

    def by_format_3(name):
        line = [sys.executable, "-c", BY_FORMAT_3, name]
        subprocess.run(line, env=environment(config) | old, check=True)

    def sent():
        return int(progress.read_text() or 0) if progress.exists() else 0

    def as_format_3_left_them():
        hw._directory._topic.doubt()
        try:
            return (
                all(
                    list(hw.agents(labels={"by": name})) == [f"{name}-stopped", f"{name}-waits"]
                    and (hw.locate(f"{name}-stopped").reason, hw.locate(f"{name}-waits").node_id)
                    == (name, "node")
                    for name in ("early", "late")
                )
                and len(list(hw.agents(labels={"shop": "north"}))) == count
            )
        except AgentNotFound:
            return False

    by_format_3("early")
    with headwater.connect(config) as hw, programs(config, tmp_path) as started:
        running = {n: started.start(n, "headwater", task, **old) for n, task in words.items()}
        sender = started.start("sender", "ordering", [str(count), str(progress)], **old)
        count_down(lambda: count - sent(), 120, "all is sent", 0.2)
        sender.await_status(0)
        running["node"].await_logged(" started at ")  # before that, SIGTERM is not handled
        for each in running.values():
            each.end()
        by_format_3("late")  # no compactor has seen these
        for name, task in words.items():
            started.start(name, "headwater", task, **new)
        hw.start("by-format-4", kind=ordering.Order, labels={"first": "yes"})
        hw.set_labels("by-format-4", {"by": "format 4"})
        hw.stop("by-format-4")
        ordering.check_orders(hw, count, 180)

        def is_in_the_log():
            stops = ("early-stopped", "late-stopped", "by-format-4")
            return all(life_in_index(hw, name).status == "STOPPED" for name in stops) and all(
                life_in_index(hw, name).labels == recorded.labels
                for name, recorded in hw._directory.recorded()[1].items()
            )

        eventually(is_in_the_log, 90, "labels and stops are in the log", 1)
        admin = clients.admin(config)
        admin.delete_topics([config.topic("routes")])[config.topic("routes")].result()
        eventually(as_format_3_left_them, 90, "routes are derived again", 1)
        assert hw.labels("by-format-4") == {"by": "format 4"}
        assert hw.locate("by-format-4").status == "STOPPED"
        assert [each.payload for each in hw.inbox("early-waits")] == ["unread"]
        assert not list(hw.agents(labels={"first": ...}))


def life_in_index(hw, agent_id):
    key, partition = LIFE_KEY + agent_id.encode(), hw._recovery.partition_of(agent_id)
    value = read_newest(hw._recovery.scans, partition, key).get(key)
    return decode_life(value) if value else NO_LIFE


class ChattingFleet:
    """Services, nodes and two programs that keep chats busy, in releases ``old`` and ``new``."""

    def __init__(self, config, started, tmp_path):
        make_topic(config, topic := f"chats-{config.prefix}in", 3)
        for module in (chatting, ordering):
            shutil.copy(module.__file__, tmp_path)
        self.config, self.started, self.folder = config, started, tmp_path
        self.old, self.new = releases(
            LAST_RELEASE, tmp_path, CHATS=str(tmp_path), CHATS_TOPIC=topic
        )
        self.words = fleet_commands(tmp_path)
        self.running, self.clients, self.calls = {}, {}, tmp_path / "calls"
        self.calls.touch()

    def python(self, release, *arguments):
        env = environment(self.config) | release
        return subprocess.check_output([sys.executable, *arguments], env=env)

    def start(self):
        self.python(self.old, "-c", OPEN_ACCOUNTS)
        for name, task in self.words.items():
            self.running[name] = self.started.start(name, "headwater", task, **self.old)
        for name, release in (("old", self.old), ("new", self.new)):
            self.clients[name] = self.started.start(f"client-{name}", "chatting", [name], **release)
        self.await_progress("before the upgrade")

    def replace(self, names, release):
        for name in names:
            self.running[name].end()
            self.running[name] = self.started.start(name, "headwater", self.words[name], **release)
        self.await_progress(f"after {', '.join(names)} was replaced")

    def end_client(self, name):
        (self.folder / f"stop-{name}").touch()
        self.clients.pop(name).await_status(0)

    def rounds(self, name):
        return path.stat().st_size if (path := self.folder / f"{name}.rounds").exists() else 0

    def await_progress(self, when):
        """All processes run, and each long chat has answered a message that was sent after that."""
        names = self.words.keys()
        eventually(lambda: names <= live_processes(self.config), 90, f"all run {when}", 1)
        wanted = {
            f"{name}-{way}-{number % chatting.LONG_CHATS} {number}"
            for name, first in [(name, self.rounds(name) + 1) for name in self.clients]
            for number in range(first, first + chatting.LONG_CHATS)
            for way in ("sent", "fed")
        }

        def has_answered():
            for each in (*self.clients.values(), *self.running.values()):
                assert each.running, f"{each.name} ended {when}:\n{each.tail()}"
            return wanted <= set(self.calls.read_text().splitlines())

        eventually(has_answered, 90, f"all chats continue {when}", 0.3)

    def check_chats(self, hw):
        chats = chatting.expected("old", self.rounds("old"))
        chats |= chatting.expected("new", self.rounds("new"))
        assert {name: hw.result(name, timeout=60) for name in chats} == chats
        once = [f"{name} {payload}" for name, payloads in chats.items() for payload in payloads]
        assert sorted(self.calls.read_text().splitlines()) == sorted(once)


@pytest.mark.timeout(1200)
def test_a_fleet_of_the_last_release_is_replaced_under_load(headwater_kafka, tmp_path):
    """Then it goes back, is replaced again, and gets the new format."""
    config = earlier_cluster(headwater_kafka, partitions=4, lease="10s", profile="default")
    orders, progress = 20, tmp_path / "progress"
    with headwater.connect(config) as hw, programs(config, tmp_path) as started:
        fleet = ChattingFleet(config, started, tmp_path)
        old, new, names = fleet.old, fleet.new, list(fleet.words)
        fleet.start()
        for name in names:
            if name == "node-2":  # children, transactions and timers in the mixed fleet
                sender = started.start("sender", "ordering", [str(orders), str(progress)], **old)
                eventually(progress.exists, 90, "orders arrive")
            fleet.replace([name], new)
        sender.await_status(0)
        assert add_tag(hw, "before") == 3

        fleet.replace(names[::-1], old)
        assert fleet.python(old, "-c", READ_TAGS).split() == [b"before"]
        fleet.python(old, "-m", "headwater", "verify")
        refused = command(config, "upgrade", "--yes")
        assert refused.returncode and all(repr(name) in refused.stderr for name in names)

        fleet.replace(names, new)
        fleet.end_client("old")
        done = command(config, "upgrade", "--yes")
        assert done.returncode == 0, done.stderr
        fleet.await_progress("after `headwater upgrade`")
        eventually(lambda: data_format(config) == 5, 90, "a running program uses format 5")
        assert add_tag(hw, "after") == 4
        with pytest.raises(subprocess.CalledProcessError):
            fleet.python(old, "-c", READ_TAGS)
        fleet.end_client("new")

        fleet.check_chats(hw)
        ordering.check_orders(hw, orders, 120)
        await_compacted(config, hw.partitions)
        fleet.python(new, "-m", "headwater", "verify")
        with open_tier(tmp_path / "backup") as tier:
            eventually(lambda: Archive(tier).manifest().format == 5, 30, "the backup has format 5")
        failures = fleet.python(new, "-m", "headwater", "failures", "--all", "--json")
        assert b"STATE_CORRUPTION" not in failures


def add_tag(hw, tag):
    """Add to a large set, and return the fold version of that change."""
    with hw.agent("tags") as agent:
        with agent.change() as state:
            state.data.setdefault("tags", set(range(100)))
        with agent.change() as state:
            state.data["tags"].add(tag)
    return folds(hw, "tags")[-1]


def live_processes(config):
    return {each.node_id for each in read_processes(config) if each.is_live}


def fleet_commands(tmp_path):
    node = ["node", "run", "chatting", "ordering", "--grace", "20s", "--no-supervise"]
    # The compactor first, as documented. New nodes meet older services, and the reverse.
    return {
        "compactor": PROCESSES["compactor"],
        "node-1": node,
        "detector": PROCESSES["detector"],
        "node-2": node,
        "strategies": PROCESSES["strategies"],
        "backup": ["backup", "run", "--to", str(tmp_path / "backup"), "--interval", "2s"],
        "retention": ["retain"],
        "node-3": node,
    }
