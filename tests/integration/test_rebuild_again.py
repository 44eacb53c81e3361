"""After a rebuild: the former backup, and another rebuild once a loss was accepted."""

import asyncio
import shutil

import pytest

import headwater
from streams.rebuild import job, rebuild
from tests.support.clusters import fresh_config
from tests.support.rebuilding import (
    back_up,
    compact,
    events_of_a_chat,
    lose,
    produce,
    prune,
    say,
    states,
)
from tests.support.relay import Relay
from tests.support.stored import command

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    return fresh_config(headwater_kafka, partitions=1, profile="default", lease="30s")


def rebuilt(config, backup=None, **options):
    lose(config)
    return rebuild(config.with_(backup=backup and str(backup)), **options)


def repair(config, name):
    """Returns the version after a further change."""
    with headwater.connect(config) as hw:
        assert hw.repair(name).broken
        say(hw, name, "repaired")
        return hw.recover(name).version


def count(hw, *names):
    with hw.transaction() as tx:
        for name in names:
            tx.change(name).step += 1


@pytest.fixture
def accepted(config, tmp_path):
    """Work has continued from the backup `old`, although `mislaid` had the missing events."""
    with headwater.connect(config) as hw:
        for name in ("blocked", "uncertain", "intact", "idle"):
            say(hw, name, "one")
        count(hw, "unclaimed", "intact-unclaimed")
        compact(config)
        back_up(config, tmp_path / "old")
        for name in ("blocked", "uncertain", "missing", "idle"):
            say(hw, name, *["lost"] * 9)
        count(hw, "unclaimed")
        hw.checkpoint("blocked")
        compact(config)
        back_up(config, tmp_path / "mislaid")
    prune(config)
    assert list(rebuilt(config, tmp_path / "old", partial=True).unprovable) == ["blocked"]
    back_up(config, tmp_path / "new")
    version = repair(config, "blocked")
    with headwater.connect(config) as hw:
        for name in ("uncertain", "missing", "intact", "young"):
            say(hw, name, "two")
        count(hw, "unclaimed", "intact-unclaimed")
    return version


def test_events_that_turn_up_do_not_silently_undo_later_changes(config, accepted, tmp_path):
    before = states(config)
    assert rebuilt(config, tmp_path / "new").is_whole
    assert states(config) == before

    done = rebuilt(config, tmp_path / "mislaid")

    assert sorted(done.unprovable) == ["missing", "uncertain", "unclaimed"]
    assert (done.replaced, done.gaps) == (False, [])


@pytest.mark.long
@pytest.mark.parametrize("backup", ["old", "mislaid"])
def test_a_second_partial_rebuild_keeps_a_repair(config, accepted, tmp_path, backup):
    assert "blocked" not in rebuilt(config, tmp_path / backup, partial=True).unprovable
    with headwater.connect(config) as hw:
        found = hw.get("blocked")
        assert (found.version, found.state.messages) == (accepted, ["one", "repaired"])
        assert hw.get("intact").state.messages == ["one", "two"]
    assert "blocked" not in rebuilt(config, tmp_path / "new").unprovable


@pytest.mark.long
def test_an_agent_that_was_repaired_after_a_damaged_event_is_whole(config):
    for number, value in enumerate(events_of_a_chat(config, 3)):
        produce(config, "events", b"chat", b"damaged" if number == 2 else value)
    assert rebuilt(config, partial=True).replaced
    repair(config, "chat")
    before = states(config)
    assert (rebuilt(config).is_whole, states(config)) == (True, before)
    with headwater.connect(config) as hw:
        hw.delete("chat", erase=True)
    compact(config)
    assert rebuilt(config).is_whole
    assert states(config) == {}


class LateRelay(Relay):
    """Answers nothing in the four seconds after its first request."""

    opening = None

    async def answer(self, request, exchange):
        self.opening = self.opening or asyncio.create_task(asyncio.sleep(4))
        await asyncio.shield(self.opening)
        return await exchange(request)


@pytest.mark.long
def test_verify_waits_for_a_slow_cluster_and_can_require_it(config, tmp_path, monkeypatch):
    def verified(address, place, *options):
        there = config.with_(bootstrap_servers=address)
        return command(there, "backup", "verify", "--to", str(tmp_path / place), *options)

    with headwater.connect(config) as hw:
        say(hw, "chat", "one")
    back_up(config, tmp_path / "old")
    shutil.copytree(tmp_path / "old", tmp_path / "copy")  # which the rebuild does not mark
    assert rebuilt(config).replaced
    back_up(config, tmp_path / "new")
    direct = config.bootstrap_servers
    with LateRelay(int(direct.rpartition(":")[2])) as relay:
        former = verified(relay.address, "copy")
    assert (former.returncode, "Keep it until" in former.stderr) == (1, True)
    assert [verified(direct, each, "--compare").returncode for each in ("old", "new")] == [1, 0]

    monkeypatch.setenv("HEADWATER_READ_TIMEOUT", "1h")  # an absent cluster is not waited for
    marked, unmarked = (verified(relay.address, each) for each in ("old", "copy"))
    assert (marked.returncode, unmarked.returncode) == (1, 0)
    assert "--compare" in marked.stderr and "--compare" in unmarked.stderr
    monkeypatch.setenv("HEADWATER_READ_TIMEOUT", "1s")
    assert verified(relay.address, "new", "--compare").returncode == 5

    monkeypatch.delenv("HEADWATER_READ_TIMEOUT")
    shutil.rmtree(tmp_path / "new/backup/moment")  # as during its first pass
    assert [verified(direct, "new", *each).returncode for each in ([], ["--compare"])] == [0, 1]


@pytest.mark.long
def test_a_fork_names_no_agent_whose_head_is_the_same(config):
    def write():
        with headwater.connect(config) as hw:
            say(hw, "owned", "text")
            hw.send("owned", "message")
            count(hw, "unclaimed")
            say(hw, "reborn", "text")
            hw.delete("reborn")

    for number, value in enumerate(events_of_a_chat(config, 3)):
        produce(config, "events", b"chat", b"damaged" if number == 2 else value)
    write()
    assert rebuilt(config, partial=True).replaced
    write()
    assert list(rebuilt(config).unprovable) == ["chat"]
