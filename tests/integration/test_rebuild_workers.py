"""Worker processes give a rebuild the tables of one process, and write nothing themselves."""

import os
import signal
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import replace

import psutil
import pytest

import headwater
from headwater import ConfigError, Fenced, Unavailable
from headwater.encryption import new_key
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.layout import read_layout
from headwater.upgrade import lock
from headwater.upgrade.topic_set import TopicSet
from streams.rebuild import job, rebuild
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.rebuilding import back_up, compact, lose, produce, prune, records, say, states
from tests.support.scheduling import first_by_default

pytestmark = pytest.mark.kafka

NAMES = [f"agent-{number}" for number in range(8)]
UNGUARDED = """
import os, signal, sys
import headwater
from headwater.streams.rebuild import job

def stop(text):
    if text.startswith("partition"):
        print("deriving", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)

job.LEASE_S = 0.2
config = headwater.Config(bootstrap_servers=sys.argv[1], prefix=sys.argv[2])
job.rebuild(config, workers=2, advance=stop)
"""


@pytest.fixture
def config(headwater_kafka, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.2)
    return fresh_config(headwater_kafka, partitions=3, profile="default", lease="30s")


def work(config, text):
    with headwater.connect(config) as hw:
        for name in NAMES:
            say(hw, name, text)
            hw.send(name, {"text": text, "tags": {1, 2}})
        hw.checkpoint(NAMES[0])


def tables(config):
    """Without the positions and owners' markers, which have the present time."""
    index = [each for each in records(config, "index") if each[0] not in (b"!partition", b"!owner")]
    return records(config, "snapshots"), index


def offsets(config):
    """Of all topics but the one with the lock."""
    topics = TopicSet(config)
    return {n: topics.ranges(n, count) for n, count in topics.existing().items() if n != "layout"}


def workers_of(pid):
    found = []
    for child in psutil.Process(pid).children():
        with suppress(psutil.Error):
            found += [child] * ("workers.serve" in " ".join(child.cmdline()))
    return found


def have_ended(workers):
    def has_ended(worker):
        with suppress(psutil.NoSuchProcess):
            return worker.status() == psutil.STATUS_ZOMBIE
        return True

    return all(map(has_ended, workers))


def rebuilt(config, **options):
    lose(config)
    return replace(rebuild(config, **options), seconds=0)


@pytest.mark.parametrize("case", first_by_default(["whole", "encrypted pruned"]))
def test_the_tables_are_those_of_one_process(config, tmp_path, caplog, case):
    config = config.with_(encryption_key=new_key() if "encrypted" in case else None)
    work(config, "old")
    if "pruned" in case:
        compact(config)
        back_up(config, tmp_path)
        prune(config)
    work(config, "new")
    produce(config, "events", None, b"garbage")
    before = states(config)

    alone, expected = rebuilt(config), tables(config)
    caplog.clear()
    together = rebuilt(config, workers=2)

    assert (together, tables(config)) == (alone, expected)
    assert (alone.is_whole, states(config), workers_of(os.getpid())) == (True, before, [])
    assert "dead letter" in caplog.text


@pytest.mark.long
def test_losses_are_found_and_mended_as_by_one_process(config, tmp_path):
    work(config, "old")
    compact(config)
    back_up(config, tmp_path)
    work(config, "lost")
    compact(config)
    prune(config)
    work(config, "new")
    produce(config, "events", None, b"garbage")
    alone = rebuilt(config, partial=True, dry_run=True)

    assert rebuilt(config, partial=True, dry_run=True, workers=2) == alone
    done, mended = rebuilt(config, partial=True, workers=2), tables(config)

    assert (done.replaced, done.losses, sorted(done.unprovable)) == (True, alone.losses, NAMES)
    assert rebuilt(config, partial=True).unprovable == done.unprovable
    assert tables(config)[0] == mended[0]


@pytest.mark.long
def test_nothing_is_written_once_the_lock_is_lost(config):
    def take_the_lock(text):
        if text.startswith("partition") and not workers:
            workers.extend(workers_of(os.getpid()))
            with closing(lock.UpgradeLock(config, 0)) as rival:
                eventually(lambda: claims(rival), 60, "a claim between two renewals")

    def claims(rival):
        end = offset_of(read_layout(config)[-1]) + 1
        return rival._append(b"!lease", b'{"claims": %d}' % end) == end

    work(config, "one")
    before, workers = offsets(config), []
    with pytest.raises(Fenced):
        rebuild(config, workers=2, advance=take_the_lock)
    assert (len(workers), have_ended(workers), offsets(config)) == (2, True, before)


@pytest.mark.long
def test_workers_write_nothing_and_end_with_a_parent_that_has_no_main_guard(config, tmp_path):
    work(config, "one")
    before = offsets(config)
    (tmp_path / "program.py").write_text(UNGUARDED)
    command = [sys.executable, tmp_path / "program.py", config.bootstrap_servers, config.prefix]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        try:
            assert parent.stdout.readline() == "deriving\n"
            workers = workers_of(parent.pid)
            workers[0].suspend()  # it cannot notice the end of its parent
        finally:
            parent.kill()
    eventually(lambda: have_ended(workers), 60, "the workers end")
    assert len(workers) == 2
    # The parent has checked its clock by a record in heartbeats.
    assert offsets(config) | {"heartbeats": before["heartbeats"]} == before


@pytest.mark.long
def test_a_dead_worker_ends_the_rebuild(config):
    def kill_the_workers(text):
        for worker in workers_of(os.getpid()):
            worker.send_signal(signal.SIGKILL)

    work(config, "one")
    before = offsets(config)
    with pytest.raises(Unavailable, match="--workers 1"):
        rebuild(config, workers=2, advance=kill_the_workers)
    assert offsets(config) == before


@pytest.mark.long
def test_unusable_arguments_are_refused(config):
    work(config, "one")
    with pytest.raises(ConfigError, match="at least 1"):
        rebuild(config, workers=0)
    with pytest.raises(ConfigError, match="pass workers=1"):
        rebuild(config.with_(kafka={"stats_cb": lambda _: None}), workers=2)
