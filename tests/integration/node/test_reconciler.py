"""An act whose caller dies or stalls is completed once, and for the life that it was about."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial

import pytest

import headwater
from headwater import AgentNotFound, Done
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics import crash_points
from headwater.fleet.clients import FleetProducer
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import (
    FAILED_REASON,
    RecordedRoutes,
    labels_record,
    route_without_node,
)
from headwater.fleet.routes.directory import RecentRoute
from headwater.fleet.routes.table import LABELS
from headwater.kafka import clients
from headwater.lifecycle import delete
from headwater.lifecycle.reconcile import settle_life
from headwater.log.lifecycle.entry import DeletionNote
from headwater.log.messages.inboxes import inbox_id
from headwater.producer.sessions.session import Session
from headwater.recovery.bulk import read_life
from headwater.state.runtime.lifecycle import wait_of
from headwater.state.runtime.spawns import spawns_of
from tests.support.clusters import fresh_config
from tests.support.living import Echo, Search, node_in_process, steps
from tests.support.processes import eventually
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE = 60


class Died(BaseException):
    pass


def new_config(kafka):
    return fresh_config(kafka, profile="default", partitions=2, lease=timedelta(seconds=30))


@contextmanager
def installation(config):
    with node_in_process(config, "n1") as node, compacting(config), headwater.connect(config) as hw:
        yield hw, node


@pytest.fixture(scope="module")
def running(headwater_kafka):
    with installation(new_config(headwater_kafka)) as parts:
        yield parts


@pytest.fixture
def hw(running):
    return running[0]


@contextmanager
def at(point, then):
    """Call ``then`` the first time that this thread reaches a point."""
    thread, before, left = threading.current_thread(), crash_points.hook, [then]

    def hook(name):
        if name == point and threading.current_thread() is thread and left:
            left.pop()()

    crash_points.hook = hook
    try:
        yield
    finally:
        crash_points.hook = before
    assert not left, f"{point} was not reached"


@contextmanager
def dying_at(point):
    def die():
        raise Died

    with at(point, die), pytest.raises(Died):
        yield


def soon(condition, what):
    def holds():
        try:
            return condition()
        except AgentNotFound:
            return False

    eventually(holds, PATIENCE, what, step_s=0.1)


def waits(hw, name):
    soon(lambda: wait_of(hw.recover(name).agent.document), f"{name} waits")


def reports(hw, name):
    return [(m.payload["agent_id"], m.payload["value"]) for m in hw.inbox(name)]


def as_format_3(hw, key, record):
    sender = FleetProducer(hw.config)
    sender.warm("routes")
    sender.put("routes", key, record)
    sender.disconnect()


def test_acts_are_completed_without_their_callers(hw, running):
    for name in ("stopped", "family", "erased"):
        hw.start(name, kind=Echo, labels={"user": name})
        waits(hw, name)
    hw.stop("family")
    hw.stop("erased")
    hw.send("erased", "private")
    with hw.agent("family") as agent, agent.change() as state:
        state.spawn("family/1", kind=Echo)

    with dying_at("start.after_create"):
        hw.start("started", kind=Search, task="tea", labels={"user": "started"})
    with dying_at("life.after_note"):
        hw.set_labels("unwritten", {"user": "unwritten"})
    with dying_at("life.after_note"):
        hw.stop("stopped")
    with dying_at("life.after_note"):
        hw.delete("family")
    with dying_at("session.before_inbox_deleted"):
        hw.delete("erased", erase=True)
    with dying_at("spawn.before_start"), hw.transaction() as tx:
        tx.change("order").status = "paid"
        tx.change("order").spawn("order/1", kind=Search, task="rice")
    with dying_at("spawn.before_start"), hw.transaction() as tx:
        tx.change("program").status = "paid"
        tx.change("program").spawn("program/1", kind="Nobody")
    soon(lambda: hw.locate("program/1"), "the child is started")
    with hw.agent("program/1") as agent, agent.change() as state:
        state.then(Done("by a program"))

    assert hw.result("started", timeout=PATIENCE) == {"found": "tea"}
    soon(lambda: reports(hw, "order") == [("order/1", {"found": "rice"})], "its child reports")
    soon(lambda: reports(hw, "program") == [("program/1", "by a program")], "so does this one")
    soon(lambda: not spawns_of(hw.recover("order").agent.document), "the spawn is crossed off")
    labelled = ["started", "stopped", "unwritten"]
    soon(lambda: list(hw.agents(labels={"user": ...})) == labelled, "labels are as noted")
    soon(lambda: hw.locate("stopped").status == "STOPPED", "it is stopped")
    soon(lambda: not {"stopped", "family/1"} & running[1].host.slots.keys(), "the node follows")
    soon(
        lambda: not hw._recovery.recover_or_empty(inbox_id("erased", 2)).head.exists,
        "the inbox is gone",
    )
    soon(lambda: not {"family", "erased"} & {route.agent_id for route in hw.routes()}, "no routes")
    assert not {"family", "family/1", "erased"} & set(hw.agents())


def test_a_stalled_start_does_not_repeat_a_child_that_has_come_and_gone(hw):
    def meanwhile():
        with ThreadPoolExecutor(1) as other:
            other.submit(hw._life.lives.children.complete, hw.recover("once")).result()
        assert hw.result("once/1", timeout=PATIENCE) == {"found": "tea"}
        hw.delete("once/1")

    with hw.agent("once") as agent, at("spawn.before_start", meanwhile), agent.change() as state:
        state.status = "open"
        state.spawn("once/1", kind=Search, task="tea")
    assert "once/1" not in set(hw.agents())
    assert (steps["once/1"], reports(hw, "once")) == (1, [("once/1", {"found": "tea"})])


@pytest.mark.long
def test_nothing_stalled_reaches_the_successor_of_a_parent(hw):
    with dying_at("spawn.before_start"), hw.transaction() as tx:
        tx.change("twice").status = "open"
        tx.change("twice").spawn("twice/late", kind="Nobody", task="private")
    parent = hw.recover("twice")
    with hw.agent("twice") as agent, agent.change() as state:
        state.spawn("twice/1", kind="Nobody")
    child = hw.recover("twice/1")
    hw.delete("twice", erase=True)
    with hw.agent("twice") as agent, agent.change() as state:
        state.status = "new"
    hw.send("twice", "hello")

    hw._life.lives.children.complete(parent)
    hw._life.lives.report("twice/1", child.agent.document, "late")
    assert [each for each in hw.agents() if each.startswith("twice")] == ["twice"]
    assert [each.payload for each in hw.inbox("twice")] == ["hello"]


def test_a_start_does_not_take_its_kind_from_the_late_route_of_an_ids_first_life(hw, monkeypatch):
    hw.start("rekinded", kind="Former")
    hw.delete("rekinded")
    hw.start("rekinded", kind="Unhosted")
    hw.stop("rekinded")
    late = route_without_node("rekinded", "Former", RouteStatus.RUNNING, 0, "")
    monkeypatch.setattr(hw._directory, "recent_route", lambda *_: RecentRoute(late))
    assert not hw.start("rekinded", kind="Unhosted")
    life = read_life(hw._recovery, "rekinded")
    assert (life.kind, life.status) == ("Unhosted", "RUNNING")


def test_a_late_route_does_not_run_a_successor(hw):
    hw.start("reused", kind=Echo)
    waits(hw, "reused")
    hw.delete("reused", erase=True)
    with hw.agent("reused") as agent, agent.change() as state:
        state.status = "plain"
    version = hw.get("reused").version
    late = route_without_node("reused", "Echo", RouteStatus.RUNNING, 0, "")
    hw._directory.write("reused", {"reused": late})
    soon(lambda: "reused" not in {route.agent_id for route in hw.routes()}, "it is removed")
    assert hw.get("reused").version == version


@pytest.mark.parametrize("how", ["restored", "started and stopped", "started"])
@pytest.mark.long
def test_a_late_clean_up_keeps_the_status_of_a_successor(hw, how, monkeypatch):
    name, directory = f"cleaned-{how.replace(' ', '-')}", hw._directory
    hw.start(name, kind="Unhosted")
    version = hw.get(name).version
    hw.delete(name)
    forget, write, written = directory.forget, directory.write, []

    def note(agent_id, records, *notes):
        written.append(records[name] and records[name].status)
        write(agent_id, records, *notes)

    def overtaken(agent_id):
        monkeypatch.undo()
        if how == "restored":
            with hw.agent(name) as agent:
                agent.restore(version)
        else:
            hw.start(name, kind="Unhosted")
        if how == "started and stopped":
            hw.stop(name)
        monkeypatch.setattr(directory, "write", note)
        forget(agent_id)

    monkeypatch.setattr(directory, "forget", overtaken)
    monkeypatch.setattr(directory, "records_of", lambda _: [(None, True, False)])
    hw._life.lives.forget(name)
    assert written[-1] is (RouteStatus.RUNNING if how == "started" else RouteStatus.STOPPED)


def test_a_late_route_does_not_resume_a_stopped_agent(hw):
    hw.start("halted", kind=Echo)
    waits(hw, "halted")
    hw.stop("halted")
    hw.send("halted", "bye")
    stopped = hw.recover("halted")
    late = route_without_node("halted", "Echo", RouteStatus.RUNNING, stopped.head.epoch, "")
    hw._directory.write("halted", {"halted": late})
    soon(lambda: hw.locate("halted").status is not RouteStatus.RUNNING, "it is corrected")
    assert hw.get("halted").version == stopped.version


def test_no_route_is_derived_from_an_entry_that_lacks_a_stop(headwater_kafka):
    with headwater.connect(new_config(headwater_kafka)) as hw:
        hw.start("halted", kind=Echo)
        behind = read_life(hw._recovery, "halted")
        hw.stop("halted")
        hw._own("halted", None, timedelta(seconds=PATIENCE)).release()
        settle_life(hw._life, "halted", behind, RecordedRoutes(), lambda *_: None)
        assert hw._directory.route("halted").status is RouteStatus.STOPPED


@pytest.mark.parametrize("is_claimed", [False, True])
def test_no_route_is_derived_from_an_entry_that_lacks_a_start(headwater_kafka, is_claimed):
    with headwater.connect(new_config(headwater_kafka)) as hw:
        hw.start("resumed", kind=Echo)
        hw.stop("resumed")
        behind = read_life(hw._recovery, "resumed")
        soon(lambda: wall_ms() > behind.status_at, "the clock advances")
        hw.start("resumed", kind=Echo)
        if is_claimed:
            hw.open("resumed").release()
        settle_life(hw._life, "resumed", behind, RecordedRoutes(), lambda *_: None)
        assert hw._directory.route("resumed").status is RouteStatus.RUNNING


def delete_and_restore(hw, name):
    version = hw.get(name).version
    hw.stop(name)
    hw.delete(name)
    with hw.agent(name) as agent:
        agent.restore(version)


@pytest.mark.long
def test_no_route_is_derived_from_an_entry_that_lacks_an_undone_deletion(headwater_kafka):
    with headwater.connect(new_config(headwater_kafka)) as hw:
        hw.start("back", kind=Echo)
        behind = read_life(hw._recovery, "back")
        delete_and_restore(hw, "back")
        settle_life(hw._life, "back", behind, RecordedRoutes(), lambda *_: None)
        assert hw._directory.route("back").status is RouteStatus.STOPPED


@pytest.mark.long
def test_a_node_refuses_a_route_from_before_an_undone_deletion(running):
    hw, node = running
    hw.start("returned", kind=Echo)
    waits(hw, "returned")
    late = hw._directory.route("returned")
    delete_and_restore(hw, "returned")
    found = hw.recover("returned")
    assert node.host.routes._was_stopped(late, found, found.head)


@pytest.mark.long
def test_removed_labels_do_not_remove_those_of_a_later_start(headwater_kafka, monkeypatch):
    config = new_config(headwater_kafka)
    with headwater.connect(config) as hw:
        hw.set_labels("named", {"of": "nobody"})
        with monkeypatch.context() as patched:  # the note takes a second
            patched.setattr("headwater.fleet.routes.directory.wall_ms", lambda: wall_ms() - 1000)
            hw.set_labels("named", {})
        hw.start("named", kind=Echo, labels={"of": "start"})
        as_format_3(hw, LABELS + "witness", labels_record("witness", {"of": "witness"}))
        with compacting(config):
            soon(lambda: read_life(hw._recovery, "witness").labels, "routes are compared")
        assert read_life(hw._recovery, "named").labels == {"of": "start"}


@pytest.mark.long
def test_an_id_that_a_claim_has_revived_starts_empty(headwater_kafka):
    with headwater.connect(new_config(headwater_kafka)) as hw:
        for name in ("root", "paid", "root/1"):
            with hw.agent(name) as agent, agent.change() as state:
                state.status = "old"
            hw.send(name, "for the old one")
            with dying_at("session.before_inbox_deleted"):
                hw.delete(name)
            hw._own(name, None, timedelta(seconds=PATIENCE)).release()
        hw.start("root", kind="Nobody")
        with hw.transaction() as tx:
            tx.change("paid").spawn("root/1", kind="Nobody", task="new")
        assert hw.get("root/1").state.task == "new"
        assert [hw.inbox(name) for name in ("root", "paid", "root/1")] == [[]] * 3


@pytest.mark.parametrize("how", ["opened after", "opened before", "transaction"])
@pytest.mark.long
def test_a_successor_without_a_claim_takes_no_earlier_message(headwater_kafka, how):
    with headwater.connect(new_config(headwater_kafka)) as hw, ExitStack() as stack:
        with hw.agent("root") as agent, agent.change() as state:
            state.status = "old"
        hw.send("root", "for the old one")
        if how == "opened before":
            agent = stack.enter_context(hw.agent("root", claim=None))
            assert agent.wait_for_message(timeout=PATIENCE)
        with dying_at("session.before_inbox_deleted"):
            hw.delete("root")
        if how == "transaction":
            with hw.transaction() as tx:
                state = tx.change("root")
                state.data["taken"] = [each.payload for each in state.inbox.take()]
        else:
            if how == "opened after":
                agent = stack.enter_context(hw.agent("root", claim=None))
            agent.refresh()
            with agent.change() as state:
                state.data["taken"] = [each.payload for each in state.inbox.take()]
            hw.send("root", "for the new one")
            with agent.change() as state:
                assert [each.payload for each in state.inbox.take()] == ["for the new one"]
        assert hw.get("root").state.data["taken"] == []


@pytest.mark.long
def test_a_start_resumes_an_agent_whose_route_has_overtaken_its_stop(headwater_kafka):
    with headwater.connect(new_config(headwater_kafka)) as hw:
        hw.start("halted", kind=Echo)
        hw.stop("halted")
        epoch = hw.recover("halted").head.epoch
        late = route_without_node("halted", "Echo", RouteStatus.RUNNING, epoch, "")
        hw._directory.write("halted", {"halted": late})
        hw.start("halted", kind=Echo)
        assert read_life(hw._recovery, "halted").status == "RUNNING"


@pytest.mark.long
def test_an_erasure_does_not_trust_a_stale_broker(headwater_kafka, monkeypatch):
    with headwater.connect(new_config(headwater_kafka)) as hw:
        absent, look = hw._recovery.recover_or_empty("root"), hw._recovery.recover_or_empty
        hw.start("root", kind=Echo)
        stale = [absent]
        monkeypatch.setattr(
            hw._recovery,
            "recover_or_empty",
            lambda *args, **how: stale.pop() if stale else look(*args, **how),
        )
        hw.delete("root", erase=True)
        assert look("root").head.deleted


def test_a_fork_does_not_trust_a_stale_broker(hw, monkeypatch):
    with hw.agent("original") as agent, agent.change() as state:
        state.status = "forked"
    look, stale = hw._recovery.recover_or_empty, hw._recovery.recover_or_empty("copy")
    put = Session._put

    def put_and_isolate(session, document, **options):
        put(session, document, **options)
        monkeypatch.setattr(
            hw._recovery,
            "recover_or_empty",
            lambda name, **more: look(name, **more) if more.get("until") else stale,
        )

    monkeypatch.setattr(Session, "_put", put_and_isolate)
    assert hw.fork("original", 1, "copy").state.status == "forked"


def test_a_session_that_is_fenced_before_its_note_deletes_no_child(hw, monkeypatch):
    with hw.agent("fenced") as agent:
        with agent.change() as state:
            state.spawn("fenced/1", kind=Echo)
        waits(hw, "fenced/1")
        fence = partial(agent._invalidate, headwater.SessionClosed("its lease has expired"))
        monkeypatch.setattr(delete, "DeletionNote", lambda **f: DeletionNote(**f | {"epoch": 0}))
        with at("life.after_note", fence), pytest.raises(headwater.SessionClosed):
            agent.delete()
    assert hw.recover("fenced/1").head.exists


@pytest.mark.long
def test_the_undoing_of_a_deletion_is_completed_without_its_caller(hw):
    with hw.agent("undone") as agent, agent.change() as state:
        state.status = "open"
        state.spawn("undone/1", kind=Echo)
    version = hw.get("undone").version
    hw.delete("undone")
    with dying_at("life.after_note"):
        hw.restore("undone", version)
    soon(lambda: hw.get("undone").state.status == "open", "it is back")
    hw.send("undone/1", "bye")
    soon(lambda: reports(hw, "undone") == [("undone/1", ["bye"])], "so is its child")


@pytest.mark.long
def test_an_earlier_life_is_not_mixed_with_a_later_one(hw):
    def live(task):
        hw.start("mixed", kind="Nobody", task=task)
        with hw.agent("mixed") as agent, agent.change() as state:
            state.spawn("mixed/1", kind="Nobody", task=task)
        return hw.get("mixed").version, hw.get("mixed/1").version

    parent, child = live("alice")
    hw.delete("mixed")
    live("bob")
    for _ in ("beside its successor", "after that was deleted, too"):
        with pytest.raises(headwater.PointNotFound, match="an earlier agent with this id"):
            hw.restore("mixed", parent)
        with suppress(AgentNotFound):
            hw.delete("mixed")
    assert not {"mixed", "mixed/1"} & set(hw.agents())
    hw.restore("mixed/1", child)
    live("carol")
    assert ["exists already" in each.payload["error"] for each in hw.inbox("mixed")] == [True]


@pytest.mark.long
def test_routes_are_derived_again_with_the_acts_of_format_3(headwater_kafka):
    with installation(config := new_config(headwater_kafka)) as (hw, node):
        names = ["running", "stopped", "paused", "old"]
        for name in names:
            hw.start(name, kind=Echo, labels={"name": name})
            waits(hw, name)
        hw.start("failed", kind=Search, task="fail")
        hw.stop("stopped", reason="for a while")
        hw.set_labels("running", {"name": "renamed"})
        slot = node.host.slots["paused"]
        slot.set_mode(paused=True, reason="by a person")
        node.outbox.route(slot, RouteStatus.PAUSED, "by a person")
        epoch = hw.locate("old").epoch
        as_format_3(hw, "old", route_without_node("old", "Echo", RouteStatus.STOPPED, epoch, "3"))
        as_format_3(hw, LABELS + "old", labels_record("old", {"name": "older"}))
        as_format_3(hw, LABELS + "stopped", None)

        def seen():
            found = {r.agent_id: (r.status, r.reason) for r in hw.routes()}
            return found, {name: hw.labels(name).get("name") for name in names}

        expected = (
            {
                "running": ("RUNNING", ""),
                "stopped": ("STOPPED", "for a while"),
                "paused": ("PAUSED", "by a person"),
                "old": ("STOPPED", "3"),
                "failed": ("DONE", FAILED_REASON),
            },
            {"running": "renamed", "stopped": None, "paused": "paused", "old": "older"},
        )
        threading.Event().wait(8)  # for the reconciler's next reading of routes
        admin = clients.admin(config)
        admin.delete_topics([config.topic("routes")])[config.topic("routes")].result()
        soon(lambda: hw._directory._topic.doubt() or hw._directory._has_topic(), "it is made again")
        soon(lambda: seen() == expected, "all is derived again")
        hw.send("running", "bye")
        hw.start("stopped", kind=Echo)
        hw.send("stopped", "bye")
        assert [hw.result(name, timeout=PATIENCE) for name in names[:2]] == [["bye"]] * 2
