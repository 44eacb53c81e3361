"""Retention's cache against a broker, and the expiry of agents outside of nodes."""

import secrets
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta

import pytest

import headwater
from consumers.retention import Retention, agent_expiry, app, job
from consumers.retention.expiry_share import ExpiryShare
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import CallBatcher
from headwater.errors import Unprovable
from headwater.ext.langgraph import HeadwaterSaver
from headwater.fleet.records import ProcessRole
from headwater.process.endpoint import Monitor
from headwater.process.program import heartbeats_of
from headwater.state.runtime.entries import RUNTIME
from streams.snapshots.store import take_over_and_write
from tests.integration.ext.test_belongings import add_page, host
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.graphs import on, put
from tests.support.processes import eventually
from tests.support.pruned import live
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka

HOUR_MS = 3_600_000


@pytest.fixture
def config(headwater_kafka):
    settings = {"lease": "30s", "max_state_bytes": 128 << 10, "idle_keep": "1h"}
    return fresh_config(headwater_kafka, profile="default", partitions=1, **settings)


@pytest.fixture
def hw(config):
    with headwater.connect(config) as hw:
        yield hw


def attach(hw, owner, name):
    with hw.agent(owner) as agent, agent.change() as state:
        state.attach(name)


def test_idle_agents_expire_unless_they_are_in_use_or_attached(hw, config):
    saver = HeadwaterSaver(hw)
    write(hw, "idle", "changed", "messaged", "labelled", "attached", "detached", "busy-part")
    hw.set_labels("idle", {"user": "u"})
    add_page(hw, "old")
    kept_page = add_page(hw, "new")
    hw.shared("settings").write(model="m")
    hw.start("waiting", kind="Any")
    attach(hw, "whole", "busy-part")
    host(hw, "graph")
    for name in ("attached", "detached"):
        attach(hw, "owner", name)
    idle_since_ms = wall_ms()
    write(hw, "owner", "graph", "busy-part")
    put(saver, saver.get_tuple(on("new")).config, value="more")
    hw.set_labels("labelled", {"user": "v"})
    compact(config)
    write(hw, "changed")
    hw.send("messaged", "text")
    stay = {"changed", "messaged", "labelled", "attached", "owner", "settings", "waiting", "whole"}
    stay |= {"busy-part", "graph", "langgraph/graph", "langgraph/new", kept_page}
    with closing(Retention(config, 1)) as retention:
        assert retention.expire(idle_since_ms + HOUR_MS) == 2
        assert set(hw.agents()) == {*stay, "detached"}
        assert hw.labels("idle") == {}
        with hw.agent("owner") as agent, agent.change() as state:
            state.detach("detached")
        compact(config)
        assert sum(retention.expire(idle_since_ms + HOUR_MS) for _ in range(2)) == 1
    assert set(hw.agents()) == stay


@pytest.mark.long
def test_an_agent_that_is_owned_or_changes_at_that_moment_stays(hw, config, monkeypatch):
    write(hw, "racing")
    erase = agent_expiry.Expirer._erasing

    def after_a_change(self, life, family, keep):
        if family[0].found.agent_id == "racing":
            write(hw, "racing")
        return erase(self, life, family, keep)

    monkeypatch.setattr(agent_expiry.Expirer, "_erasing", after_a_change)
    monkeypatch.setattr(agent_expiry, "_CLAIM_TIMEOUT", timedelta(0))
    with headwater.connect(config.with_(lease="3s")) as other, other.agent("owned") as agent:
        compact(config)
        with closing(Retention(config, 1)) as retention:
            assert retention.expire(wall_ms() + 2 * HOUR_MS) == 0
        with agent.change() as state:
            state.status = "still mine"
    assert hw.recover("racing").state.messages == ["paid", "paid"]


@pytest.mark.long
def test_instances_with_the_same_keep_times_divide_the_partitions(config, monkeypatch):
    def instance(own):
        share = ExpiryShare(own)
        monitor = Monitor(own, ProcessRole.RETENTION, share.headers)
        stack.enter_context(heartbeats_of(own, ProcessRole.RETENTION, monitor))
        eventually(lambda: monitor.reaches_kafka, 30, "its first heartbeat")
        return stack.enter_context(closing(Retention(own, 2, share=share)))

    config = config.with_(partitions=2)
    with headwater.connect(config) as hw, ExitStack() as stack:
        write(hw, *"abcdefgh")
        with compacting(config):
            await_compacted(config, 2)
        keeps = "1h", "1h", "2h", None
        first, second, *_ = (instance(config.with_(idle_keep=keep)) for keep in keeps)
        first.expire(wall_ms() + HOUR_MS)
        assert len(set(map(hw._recovery.partition_of, hw.agents()))) == 1
        second.expire(wall_ms() + HOUR_MS)
        assert not list(hw.agents())
    monkeypatch.setattr("consumers.retention.expiry_share._STUCK_S", 0)
    assert not ExpiryShare(config).headers()


@pytest.mark.long
def test_a_damaged_agent_holds_up_no_other_and_stays_overdue(hw, config, monkeypatch):
    def damaged(context, root, *arguments, check=agent_expiry.expired_family, **options):
        if root.agent_id == "damaged":
            raise Unprovable("its inbox is damaged")
        return check(context, root, *arguments, **options)

    write(hw, "a", "damaged", "z")
    compact(config)
    share, due_at = ExpiryShare(config), hw.recover("damaged").head.updated_at + HOUR_MS
    monkeypatch.setattr("consumers.retention.expiry_share.wall_ms", lambda: due_at + 1)
    with closing(Retention(config, 1, share=share)) as retention:
        with monkeypatch.context() as patch:
            patch.setattr(agent_expiry, "expired_family", damaged)
            assert (retention.expire(due_at + HOUR_MS), share.overdue_s()) == (2, 0.001)
        assert (retention.expire(due_at + HOUR_MS), share.overdue_s()) == (0, 0.001)
        assert (retention.expire(due_at + 2 * HOUR_MS), share.overdue_s()) == (1, 0)


@pytest.mark.long
def test_a_malformed_state_holds_up_no_other(hw, config, caplog):
    write(hw, "a", "z")
    attach(hw, "malformed", "part")
    with hw.agent("malformed") as agent, agent.change() as state:
        state.tool_contexts[RUNTIME]["children"] = 1
    compact(config)
    with closing(Retention(config, 1)) as retention:
        assert retention.expire(wall_ms() + HOUR_MS) == 2
    assert "'malformed' has expired, and is not erased yet" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("damaged", ["index", "state"])
def test_unknown_attachments_hold_up_only_idle_agents(hw, config, damaged):
    write(hw, "part")
    attach(hw, "owner", "part")
    hw.start("finished", kind="Any")
    hw.cancel("finished")
    if damaged == "state":
        with hw.agent("owner") as agent, agent.change() as state:
            state.tool_contexts[RUNTIME]["attached"] = ["part"]
    compact(config)
    if damaged == "index":
        take_over_and_write(config, 0, lambda store, *_: store.put_index(b"owner", b"damaged"))
    with closing(Retention(config.with_(finished_keep="1h"), 1)) as retention:
        assert retention.expire(wall_ms() + HOUR_MS) == 1
    assert set(hw.agents()) - {"owner"} == {"part"}


@pytest.mark.long
def test_an_agent_is_not_overdue_before_a_round_could_check_it(config, monkeypatch):
    """Shared states never expire, which the cache does not know."""

    def checked(found, check=agent_expiry.is_shared):
        overdue.append(share.overdue_s())
        return check(found)

    config, overdue = config.with_(partitions=2), []
    with headwater.connect(config) as hw, compacting(config):
        for name in sorted("abcdefgh", key=hw._recovery.partition_of, reverse=True):
            hw.shared(name).write(model="m")
        await_compacted(config, 2)
    now_ms = wall_ms() + HOUR_MS
    monkeypatch.setattr("consumers.retention.expiry_share.wall_ms", lambda: now_ms)
    monkeypatch.setattr(agent_expiry, "is_shared", checked)
    monkeypatch.setattr(agent_expiry, "CALLS_PER_BATCH", 1)
    share, shares = ExpiryShare(config), iter([range(1)])
    share.partitions = lambda *_: next(shares, range(2))  # another instance stops
    with closing(Retention(config, 2, share=share)) as retention:
        for _ in range(2):
            assert (retention.expire(now_ms), share.overdue_s()) == (0, 0)
    assert overdue == [0] * 8


@pytest.mark.long
def test_long_passes_of_two_instances_complete(hw, config, monkeypatch):
    def slow(self, *arguments, write=Retention._write):
        time.sleep(4)
        writer = arguments[3]
        with writer.transaction():
            writer.put(config.topic("checkpoints"), 0, job.MARKER_KEY, None)
        write(self, *arguments)

    stop, completed = threading.Event(), set()
    monkeypatch.setattr(Retention, "_write", slow)
    monkeypatch.setattr(app, "cache_path", lambda _: None)
    monkeypatch.setattr(app, "record_pass", lambda own, *_: completed.add(own.node_id))
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(stop.set)
        for name in "ab":
            own = config.with_(node_id=name, lease="3s", metrics_listen="off")
            pool.submit(app.run, own, interval=timedelta(seconds=2), stop=stop)
            time.sleep(3)
        eventually(lambda: len(completed) == 2, 40, "a complete pass of each instance")


@pytest.mark.long
def test_large_states_make_smaller_batches(hw, config, monkeypatch):
    sizes, submit = [], CallBatcher.submit_all
    monkeypatch.setattr(agent_expiry, "CALLS_PER_BATCH", 6)
    monkeypatch.setattr(
        CallBatcher, "submit_all", lambda w, c: sizes.append(len(c)) or submit(w, c)
    )
    config = config.with_(max_state_bytes=4 << 20)
    with headwater.connect(config) as large:
        write(large, "a", text=secrets.token_bytes(2 << 20))  # its snapshot has chunks
    write(hw, "b", text=secrets.token_bytes(100_000))
    write(hw, "c", "d", "e")
    compact(config)
    with closing(Retention(config, 1)) as retention:
        assert (retention.expire(wall_ms() + HOUR_MS), sizes) == (5, [1, 1, 3])


@pytest.mark.long
def test_no_idle_agent_expires_while_the_compactor_may_hide_an_attachment(hw, config):
    write(hw, "part")
    compact(config)
    attach(hw, "owner", "part")
    with closing(Retention(config.with_(max_compactor_lag="1ms"), 1)) as retention:
        assert retention.expire(wall_ms() + 2 * HOUR_MS) == 0


@pytest.mark.long
def test_a_backlog_is_deleted_in_rounds_and_the_erased_leave_the_cache(
    hw, config, tmp_path, monkeypatch
):
    monkeypatch.setattr(job, "_ROUND", 1)
    monkeypatch.setattr("consumers.retention.cache._BATCH", 1)
    write(hw, "stays", "erased-1", "erased-2", text="a secret")
    compact(config)
    for name in ("erased-1", "erased-2"):
        hw.delete(name, erase=True)
    compact(config)
    path, later_ms = tmp_path / "cache", wall_ms() + 30 * 24 * HOUR_MS
    with closing(Retention(config, 1, cache=path)) as retention, closing(Stage(config)) as stage:
        planned = retention.plan(later_ms, measure=False)
        assert (b"erased-1" in path.read_bytes(), b"secret" in path.read_bytes()) == (True, False)
        done = retention.run(later_ms).plan
        assert (done.total, done.reasons) == (planned.total, {"current": 1})
        assert list(live(stage, "snapshots")) == [b"stays\x001-1"]
        retention.run(later_ms)
    assert not any(b"erased-" in each.read_bytes() for each in tmp_path.iterdir())

    def snapshots_read():
        read = []
        with monkeypatch.context() as patch, closing(Retention(config, 1, cache=path)) as again:
            update = job._UPDATES["snapshots"]
            patch.setitem(job._UPDATES, "snapshots", lambda m: read.append(m) or update(m))
            assert again.plan(later_ms).reasons == {"current": 1}
        return len(read)

    assert snapshots_read() == 0
    monkeypatch.setattr("consumers.retention.kafka.topic_id", lambda *_: "created again")
    assert snapshots_read() >= 5
