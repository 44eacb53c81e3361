"""Upgrades of whole fleets: the last release is replaced under load, and an older one stops."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

import headwater
from benchmarks.cluster import make_topic
from headwater.errors import AgentNotFound
from headwater.fleet.processes import read_processes
from headwater.kafka import clients
from headwater.log.lifecycle.entry import LIFE_KEY, NO_LIFE, decode_life
from headwater.recovery.index import read_newest
from tests.support import chatting, ordering
from tests.support.clusters import fresh_config
from tests.support.earlier import LAST_RELEASE, releases
from tests.support.fleet import await_compacted
from tests.support.processes import count_down, environment, eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(400)]

FORMAT_3 = "eb01b89"
PROCESSES = {
    "compactor": ["compact"],
    "detector": ["detect", "--audit-after", "1s"],
    "strategies": ["heal"],
}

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
        command = [sys.executable, "-c", BY_FORMAT_3, name]
        subprocess.run(command, env=environment(config) | old, check=True)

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


@pytest.mark.timeout(900)
def test_a_fleet_of_the_last_release_is_replaced_under_load(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=4, lease="10s", profile="default")
    make_topic(config, topic := f"chats-{config.prefix}in", 3)
    for module in (chatting, ordering):
        shutil.copy(module.__file__, tmp_path)
    old, new = releases(LAST_RELEASE, tmp_path, CHATS=str(tmp_path), CHATS_TOPIC=topic)
    words = fleet_commands(tmp_path)
    orders, calls = 20, tmp_path / "calls"

    def python(release, *arguments):
        return subprocess.check_output(
            [sys.executable, *arguments], env=environment(config) | release
        )

    def rounds(name):
        return path.stat().st_size if (path := tmp_path / f"{name}.rounds").exists() else 0

    def await_progress(when):
        """All processes run, and each long chat has answered a message that was sent after that."""
        eventually(lambda: words.keys() <= live_processes(config), 90, f"all run {when}", 1)
        wanted = {
            f"{name}-{way}-{number % chatting.LONG_CHATS} {number}"
            for name, first in [(name, rounds(name) + 1) for name in clients_of]
            for number in range(first, first + chatting.LONG_CHATS)
            for way in ("sent", "fed")
        }

        def has_answered():
            for each in (*clients_of.values(), *running.values()):
                assert each.running, f"{each.name} ended {when}:\n{each.tail()}"
            return wanted <= set(calls.read_text().splitlines())

        eventually(has_answered, 90, f"all chats continue {when}", 0.3)

    calls.touch()
    python(
        old,
        "-c",
        "import headwater, ordering\nwith headwater.connect() as hw: ordering.open_accounts(hw)",
    )
    with headwater.connect(config) as hw, programs(config, tmp_path) as started:
        running = {n: started.start(n, "headwater", task, **old) for n, task in words.items()}
        clients_of = {
            name: started.start(f"client-{name}", "chatting", [name], **release)
            for name, release in (("old", old), ("new", new))
        }
        await_progress("before the upgrade")
        for name, task in words.items():
            if name == "node-2":  # children, transactions and timers in the mixed fleet
                progress = tmp_path / "progress"
                sender = started.start("sender", "ordering", [str(orders), str(progress)], **old)
                eventually(progress.exists, 90, "orders arrive")
            running[name].end()
            running[name] = started.start(name, "headwater", task, **new)
            await_progress(f"after {name} was replaced")
        (tmp_path / "stop").touch()
        for each in (sender, *clients_of.values()):
            each.await_status(0)

        chats = chatting.expected("old", rounds("old")) | chatting.expected("new", rounds("new"))
        assert {name: hw.result(name, timeout=60) for name in chats} == chats
        once = [f"{name} {payload}" for name, payloads in chats.items() for payload in payloads]
        assert sorted(calls.read_text().splitlines()) == sorted(once)
        ordering.check_orders(hw, orders, 120)
        await_compacted(config, hw.partitions)
        for release in (old, new):
            python(release, "-m", "headwater", "verify")
        failures = python(new, "-m", "headwater", "failures", "--all", "--json")
        assert b"STATE_CORRUPTION" not in failures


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
