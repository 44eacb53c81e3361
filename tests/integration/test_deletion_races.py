"""A claim revives a deleted agent, but calls that lose a race with a deletion must not."""

import asyncio

import pytest

import headwater
from headwater import AgentNotFound, PointNotFound, Unavailable
from headwater.concurrency.staged import alone
from headwater.diagnostics import crash_points
from headwater.lifecycle import delete
from headwater.producer.ownership.claim import Takeover, same_session
from headwater.producer.ownership.lease import Lease
from headwater.producer.publish import in_doubt
from headwater.producer.publish.pending import InFlightRecords
from headwater.producer.sessions import lifetime
from headwater.producer.sessions.lifetime import own
from tests.support.clusters import fresh_config

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def hw(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", partitions=1)
    with headwater.connect(config, lease="30s") as client:
        yield client


def before_the_next_claim(monkeypatch, rival):
    def own_later(*arguments, **options):
        monkeypatch.undo()
        rival()
        return own(*arguments, **options)

    for module in ("lifecycle.delete", "lifecycle.start_stop", "client.sync"):
        monkeypatch.setattr(f"headwater.{module}.own", own_later)


def test_rival_erasures_of_a_deleted_family_leave_no_agent(hw, monkeypatch):
    with hw.agent("parent") as agent, agent.change() as state:
        state.spawn("child", kind="Any")
    hw.delete("parent")
    before_the_next_claim(monkeypatch, lambda: hw.delete("parent", erase=True))
    hw.delete("parent", erase=True)
    assert {"parent", "child"}.isdisjoint(hw.agents())


def test_an_erasure_that_loses_to_a_deletion_erases_the_children_too(hw, monkeypatch):
    with hw.agent("user") as agent, agent.change() as state:
        state.spawn("note", kind="Any", task="secret")
    before_the_next_claim(monkeypatch, lambda: hw.delete("user"))
    hw.delete("user", erase=True)
    for name in ("user", "note"):
        with pytest.raises(AgentNotFound, match="erased"):
            hw.at(name, 1)


def test_a_deletion_continues_although_the_lease_lapses_during_each_claim(hw, monkeypatch):
    with hw.agent("starved") as agent, agent.change() as state:
        state.spawn("its-child", kind="Any")
    start, lapses = Lease.start, [1] * 8
    monkeypatch.setattr(
        Lease, "start", lambda lease: start(lease) - (lapses.pop() if lapses else 0)
    )
    hw.delete("starved", erase=True)
    assert not lapses
    assert {"starved", "its-child"}.isdisjoint(hw.agents())


@pytest.mark.parametrize("what", ["the note of its deletion", "its DELETE"])
def test_a_deletion_gives_up_if_the_lease_never_holds(hw, monkeypatch, what):
    name = what.replace(" ", "-")
    with hw.agent(name) as agent, agent.change() as state:
        state.task = "any"
        if "note" in what:
            state.spawn("kept-child", kind="Any")
    start, attempts = Lease.start, in_doubt.attempts_within_lease
    with monkeypatch.context() as patch:
        patch.setattr(Lease, "start", lambda lease: start(lease) - 1)
        for module in (in_doubt, delete):
            patch.setattr(module, "attempts_within_lease", lambda *given: attempts(*given[:2], 0))
        patch.setattr(in_doubt, "has_deleted", lambda *_: False)  # as if each were lost
        with pytest.raises(Unavailable, match=f"each attempt to write {what}"):
            hw.delete(name, erase=True)
    hw.delete(name, erase=True)
    assert {name, "kept-child"}.isdisjoint(hw.agents())


def test_a_release_gives_up_if_the_lease_never_holds(hw, monkeypatch):
    start, attempts = Lease.start, in_doubt.attempts_within_lease
    with hw.agent("unreleased") as agent, agent.change() as state:
        state.task = "kept"
    with monkeypatch.context() as patch:
        patch.setattr(Lease, "start", lambda lease: start(lease) - 1)
        patch.setattr(in_doubt, "attempts_within_lease", lambda *given: attempts(*given[:2], 0))
        with pytest.raises(Unavailable, match="to write its RELEASE"), hw.agent("unreleased"):
            pass
    with hw.agent("unreleased") as agent:
        assert agent.state.task == "kept"


def test_a_stop_that_loses_to_a_deletion_leaves_no_agent(hw, monkeypatch):
    hw.start("stopped", kind="Any")
    before_the_next_claim(monkeypatch, lambda: hw.delete("stopped"))
    with pytest.raises(AgentNotFound):
        hw.stop("stopped")
    assert "stopped" not in hw.agents()


def test_a_restore_that_loses_to_an_erasure_leaves_no_agent(hw, monkeypatch):
    hw.start("restored", kind="Any")
    before_the_next_claim(monkeypatch, lambda: hw.delete("restored", erase=True))
    with pytest.raises(PointNotFound, match="erased"):
        hw.restore("restored", 1)
    assert "restored" not in hw.agents()


@pytest.mark.parametrize("is_undone", [True, False])
def test_a_send_is_refused_if_the_claim_that_revived_its_agent_is_undone(
    hw, monkeypatch, is_undone
):
    name, send, undo = f"revived-{is_undone}", Takeover._send, lifetime.undo_claim
    owner = hw.open(name)
    with owner.change() as state:
        state.task = "any"
    found = hw.recover(name)

    def send_after_deletion(*arguments):
        owner._call_locked(lambda: alone(lifetime.writing_deletion(owner, erase=False)))
        return send(*arguments)

    async def send_in_batch():
        sends = (headwater.AsyncClient(hw).send(name, number) for number in range(8))
        return await asyncio.gather(*sends, return_exceptions=True)

    def undo_after_sends(session):
        assert set(map(type, asyncio.run(send_in_batch()))) == {AgentNotFound}
        undo(session)

    monkeypatch.setattr(hw._context.claimer, "is_owned", lambda _: False)  # as after its lease
    monkeypatch.setattr(Takeover, "_send", send_after_deletion)
    monkeypatch.setattr(lifetime, "undo_claim", undo_after_sends)
    if is_undone:
        with pytest.raises(AgentNotFound):
            own(hw._context, same_session(found), "wait", 30, found.version)
    else:
        with lifetime.releasing(own(hw._context, same_session(found), "wait", 30)):
            hw.send(name, "kept")
        assert [each.payload for each in hw.inbox(name)] == ["kept"]


@pytest.mark.parametrize("deletes", [False, True])
def test_a_release_that_is_acknowledged_late_succeeds_though_another_has_claimed(
    hw, monkeypatch, deletes
):
    name, delivered, claim_again = (
        f"handed-over-{deletes}",
        InFlightRecords.delivered,
        in_doubt.claim_again,
    )

    def after_a_lapse(flight, *report):
        flight._generation -= 1
        delivered(flight, *report)

    def after_a_rival(*arguments):
        monkeypatch.undo()
        with headwater.connect(hw.config, node_id="rival") as rival:
            with rival.agent(name) as agent, agent.change() as state:
                state.task += " second"
            if deletes:
                rival.delete(name)
        return claim_again(*arguments)

    with hw.agent(name) as agent:
        with agent.change() as state:
            state.task = "first"
        monkeypatch.setattr(InFlightRecords, "delivered", after_a_lapse)
        monkeypatch.setattr(in_doubt, "claim_again", after_a_rival)
    if deletes:
        assert name not in hw.agents()
    else:
        with hw.agent(name) as agent:
            assert agent.state.task == "first second"


def test_a_start_that_outlasts_its_agent_does_not_run_the_next_one_of_that_id(hw, monkeypatch):
    def fail_to_spawn(point):
        if point == "spawn.before_start":
            raise Unavailable("no answer")

    def use_the_id_again(point):
        if point == "spawn.after_start":
            monkeypatch.undo()
            rival.delete("reused")
            with rival.agent("reused") as successor, successor.change() as changed:
                changed.step = 7

    monkeypatch.setattr(crash_points, "hook", fail_to_spawn)
    with hw.agent("reused", claim=None) as agent, agent.change() as state:
        state.spawn("owed", kind="Any")
    with headwater.connect(hw.config.with_(node_id="rival")) as rival:
        monkeypatch.setattr(crash_points, "hook", use_the_id_again)
        hw.start("reused", kind="Late")
        assert rival.recover("reused").state.step == 7
        assert "reused" not in list(rival.agents(kind="Late"))
