"""Deletion, erasure and restores reach a graph's thread and a thread's pages."""

import uuid
from contextlib import closing
from datetime import timedelta

import pytest

import headwater
from consumers.retention import Retention
from consumers.retention.kafka import RetentionClient
from headwater import AgentNotFound, HeadwaterError, PointNotFound
from headwater.concurrency.clock import wall_ms
from headwater.ext.graph_threads.store import StoredThread
from headwater.ext.langgraph import HeadwaterSaver
from headwater.fleet.clients import partitions_of
from headwater.state.drafts.draft import StateView
from tests.integration.test_erasure import report_failure
from tests.support.clusters import fresh_config
from tests.support.graphs import on, put, text
from tests.support.processes import eventually
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    """Threads fill a page within a few checkpoints."""
    settings = {"lease": "30s", "partitions": 1, "max_state_bytes": 128 << 10}
    return fresh_config(headwater_kafka, profile="default", **settings)


@pytest.fixture
def name(hw):
    before = set(hw.agents())
    yield uuid.uuid4().hex
    assert set(hw.agents()) == before


@pytest.fixture(params=["format 4", "format 3"])
def any_format(request, monkeypatch):
    if request.param == "format 3":
        monkeypatch.setattr(StateView, "attach", lambda *_, **__: None)


def pages(hw):
    return {each for each in hw.agents() if each.startswith("langgraph-page/")}


def add_page(hw, name):
    """Write to a thread until it has one more page, and return that."""
    saver, before = HeadwaterSaver(hw), pages(hw)
    at = last.config if (last := saver.get_tuple(on(name))) else on(name)
    while not (added := pages(hw) - before):
        at = put(saver, at, value=text(uuid.uuid4().int, 10_000))
    return added.pop()


def host(hw, name):
    """What the first step of a hosted graph does."""
    saver = HeadwaterSaver(hw)
    with hw.agent(name) as agent:
        with agent.change() as state:
            state.status = "running"
            state.attach(saver.agent_id(name), keep=True)
        saver._store.thread(name).fence(agent)


def assert_erased(hw, *names):
    for each in names:
        with pytest.raises((AgentNotFound, PointNotFound), match="erased"):
            hw.at(each, 1)


def test_only_an_erasure_reaches_a_graphs_thread_and_pages(hw, name, any_format):
    host(hw, name)
    page = add_page(hw, name)
    hw.delete(name)
    assert page in pages(hw)
    hw.delete(name, erase=True)
    assert_erased(hw, name, f"langgraph/{name}", page)


@pytest.mark.long
def test_a_thread_that_only_has_the_agents_name_stays(hw, name):
    saver = HeadwaterSaver(hw)
    put(saver, on(name), value="another's")
    hw.start(name, kind="Any")
    hw.delete(name, erase=True)
    assert saver.get_tuple(on(name))
    saver.delete_thread(name)


@pytest.mark.long
def test_pages_follow_their_thread_through_restores_and_deletions(hw, name, any_format):
    first, thread = add_page(hw, name), f"langgraph/{name}"
    version, count = hw.recover(thread).version, len(list(HeadwaterSaver(hw).list(on(name))))
    second = add_page(hw, name)
    hw.restore(thread, version)
    hw.delete(thread)
    assert not pages(hw)
    hw.restore(thread, version)
    assert len(list(HeadwaterSaver(hw).list(on(name)))) == count
    hw.delete(thread, erase=True)
    assert_erased(hw, first, second)


def test_a_thread_is_found_by_its_labels_after_an_undone_deletion(hw, name):
    saver = HeadwaterSaver(hw, labels=["user"])
    put(saver, on(name, user=name), value="private")
    version = hw.recover(thread := saver.agent_id(name)).version
    hw.delete(thread)
    hw.restore(thread, version)
    assert saver.threads({"user": name}) == [name]
    saver.delete_thread(name)


@pytest.mark.long
def test_erasing_a_successor_erases_the_pages_of_the_deleted_thread(hw, name):
    page, saver = add_page(hw, name), HeadwaterSaver(hw)
    hw.delete(saver.agent_id(name))
    put(saver, on(name), value="new")
    assert len(list(saver.list(on(name)))) == 1
    saver.delete_thread(name)
    assert_erased(hw, page)


@pytest.mark.long
def test_a_fork_does_not_take_the_originals_pages_or_host_along(hw, name):
    host(hw, name)
    page, saver = add_page(hw, name), HeadwaterSaver(hw)
    hw.fork(thread := saver.agent_id(name), hw.recover(thread).version, saver.agent_id("fork"))
    saver.prune(["fork"])
    saver.delete_thread("fork")
    assert {page, name} <= set(hw.agents())
    saver.delete_thread(name)


@pytest.mark.long
def test_a_stalled_writer_leaves_no_page_after_an_erasure(hw, other, name, monkeypatch):
    write_page = StoredThread._write_page

    def stalled(thread, page_id, blocks):
        other.delete(f"langgraph/{name}", erase=True)
        write_page(thread, page_id, blocks)
        raise KeyboardInterrupt  # before it can clean up

    monkeypatch.setattr(StoredThread, "_write_page", stalled)
    with pytest.raises(KeyboardInterrupt):
        add_page(hw, name)
    assert not pages(hw)


def test_a_stalled_graph_creates_no_thread_after_its_erasure(hw, name):
    saver = HeadwaterSaver(hw)
    with hw.agent(name) as agent:
        with agent.change() as state:
            state.attach(saver.agent_id(name), keep=True)

        class Stalled:
            agent_id = name

            def ensure_ownership(self):
                agent.ensure_ownership()
                agent.delete(erase=True)

        with pytest.raises(HeadwaterError):
            saver._store.thread(name).fence(Stalled())
    assert saver.agent_id(name) not in hw.agents()


def test_expiry_leaves_the_thread_to_a_later_erasure(hw, name):
    host(hw, name)
    hw._life.deleter.delete(name, True, timedelta(seconds=10), hw.recover(name).version)
    assert hw.recover(f"langgraph/{name}")
    hw.delete(name, erase=True)
    assert_erased(hw, f"langgraph/{name}")


@pytest.mark.long
def test_a_stalled_erasure_leaves_the_thread_of_a_successor(hw, other, name, monkeypatch):
    def stalled(deletion, *arguments):
        monkeypatch.undo()
        other.delete(name, erase=True)
        host(other, name)
        return ()

    host(hw, name)
    hw.delete(name)
    monkeypatch.setattr("headwater.lifecycle.delete._FamilyDeletion._prevent_creation", stalled)
    with pytest.raises(headwater.Conflict):
        hw.delete(name, erase=True)
    assert hw.recover(f"langgraph/{name}").state.data["host"] == name
    hw.delete(name, erase=True)


@pytest.mark.long
def test_an_interrupted_erasure_is_completed_with_the_failures(headwater_kafka, monkeypatch):
    def die(place):
        if place == "delete.before_record":
            raise KeyboardInterrupt

    config = fresh_config(headwater_kafka, partitions=1, lease="30s", max_state_bytes=128 << 10)
    with headwater.connect(config) as hw, closing(Stage(config)) as stage:
        hw.start("graph", kind="Any")
        host(hw, "graph")
        with hw.agent("graph") as agent, agent.change() as state:
            state.spawn("child", kind="Any")
        names = "graph", "child", "langgraph/graph", add_page(hw, "graph")
        for each in names:
            report_failure(config, each)
        with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
            patched.setattr("headwater.diagnostics.crash_points.hook", die)
            hw.delete("graph", erase=True)
        with compacting(config):
            eventually(lambda: not list(hw.agents()), 60, "the erasure is completed", 0.2)
            stage.await_end()
        assert_erased(hw, *names)
        with closing(Retention(config, 1)) as job:
            job.run(wall_ms())
        for topic in ("recovery", "outcomes", "escalations"):
            with closing(RetentionClient(config)) as broker:
                ends = broker.offsets.upper_ends(topic, range(partitions_of(topic))).items()
                read = (m for p, end in ends for m in broker.read(topic, p, None, end))
                assert set({m.key(): m.value() for m in read}.values()) == {None}


def test_attached_agents_may_form_a_cycle(hw, name):
    for owner, attached in ((name, f"{name}2"), (f"{name}2", name)):
        with hw.agent(owner) as agent, agent.change() as state:
            state.attach(attached)
    hw.delete(name)
    with pytest.raises(headwater.AgentNotFound):
        hw.recover(f"{name}2")
