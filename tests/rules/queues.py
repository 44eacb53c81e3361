"""Backlogs of limited kinds, on nodes with few places and on a Harness."""

import threading
import time
from collections import Counter
from datetime import timedelta

import headwater
from consumers.strategies.app import built_in
from consumers.strategies.service import RecoveryService
from headwater import Done, HostedAgent, Source, Wait
from tests.rules.cells import abandon
from tests.rules.stages import Script

CASES, NEED_NODES = {}, set()
began, running, peaks = [], Counter(), Counter()


class Job(HostedAgent):
    """Runs for so many half seconds as its task says, or until a message arrives."""

    max_running = 1

    def step(self, agent):
        task, keys = agent.state.task, ["all", *self.hw.labels(agent.agent_id).values()]
        if task == "wait" and not agent.state.inbox.peek():
            return Wait()
        if not agent.state.step:
            began.append(agent.agent_id)
            running.update(keys)
            peaks.update(running - peaks)
        with agent.change() as state:
            state.step += 1
        if agent.state.inbox.peek() or agent.state.step > (task or 0):
            running.subtract(keys)
            return Done()
        return timedelta(seconds=0.5)

    def on_cancel(self, agent):
        began.append(f"clean {agent.agent_id}")


class Ticket(Job):
    max_running, max_running_per_label = 3, {"customer": 1, "region": 2}


class Order(Job):
    max_running, max_running_per_label = None, {"customer": 1}


class Fed(Order):
    sources = (Source("orders", labels=lambda record: {"customer": record.value}),)


class Chat(Job):
    max_running = None


class Flaky(Job):
    max_attempts = 2

    def step(self, agent):
        if agent.agent_id == "flaky":
            began.append("flaky")
            raise ConnectionError
        return super().step(agent)


class Caller(HostedAgent):
    async def step(self, agent):
        async with headwater.Limit("model", concurrency=1):
            if agent.state.task == "crash":
                self.die()
        return Done()


class Slow(HostedAgent):
    def step(self, agent):
        time.sleep(50)


class SlowBatch(Slow):
    max_running = 100


class Import(HostedAgent):
    def step(self, agent):
        time.sleep(4)
        return Done()


def case(*kinds, needs_nodes=False, nodes=None, sleep_after_s=None, **settings):
    def register(run):
        own = {name: (each, None) for name, each in (nodes or {}).items()}
        few = {"max_agents": 4} | settings
        CASES[run.__name__] = Script(run, kinds, sleep_after_s, own, settings=few)
        NEED_NODES.update([run.__name__] * bool(needs_nodes or nodes))

    return register


def script(name):
    for each in (began, running, peaks):
        each.clear()
    return CASES[name]


def start(stage, kind, names, task=None, **labels):
    for name in names:
        stage.hw.start(name, kind=kind, task=task, labels=labels)
        stage.advance(0.02)
    return list(names)


def finish(stage, names, seconds=10):
    for name in names:
        stage.hw.result(name, timeout=seconds)


def assert_queued(stage, names):
    assert sorted(stage.hw.agents(status="waiting")) == sorted(names)
    assert not [name for name in names if stage.life.recovery.recover_or_empty(name).head.owned]


@case(Job, Chat)
def a_backlog_takes_no_places_and_keeps_its_order_over_a_crash(stage):
    start(stage, Job, ["first"], 1000)
    names = start(stage, Job, "qwertyuiopas")
    finish(stage, start(stage, Chat, ["chat"]), 1)
    stage.advance(2)
    assert_queued(stage, names)
    stage.crash()
    stage.advance(8)
    stage.hw.send("first", "end")
    finish(stage, ["first", *names])
    assert began == ["first", "chat", *names], began


def woken_agents_take_their_turns(stage):
    start(stage, Job, "abc", "wait")
    stage.advance(4)
    start(stage, Job, ["first"], 1000)
    for name in "cxayb":
        stage.hw.send(name, "go") if name in "abc" else start(stage, Job, name)
        stage.advance(0.6)
    stage.advance(2)
    assert_queued(stage, "abcxy")
    stage.hw.send("first", "end")
    finish(stage, "abcxy")
    assert began == ["first", *"cxayb"], began


@case(Job, max_agents=10)
def woken_agents_leave_their_nodes(stage):
    woken_agents_take_their_turns(stage)


@case(Job, sleep_after_s=1, max_agents=10)
def woken_sleepers_get_no_node(stage):
    woken_agents_take_their_turns(stage)


@case(Ticket)
def a_ticket_that_waits_for_one_label_holds_no_other_place(stage):
    start(stage, Ticket, ["first"], 1000, customer="big", region="eu")
    names = start(stage, Ticket, "abcdefghijklmn", customer="big", region="eu")
    finish(stage, start(stage, Ticket, ["small"], customer="small", region="eu"), 1)
    for name in "xyz":
        names += start(stage, Ticket, name, 2, customer=name, region="eu")
    names += start(stage, Ticket, "123", 2)
    stage.hw.send("first", "end")
    finish(stage, names)
    assert [peaks[key] for key in ("all", "eu", "big")] == [3, 2, 1], peaks
    assert [name for name in began if name in names[:14]] == names[:14], began


@case(Order)
def a_label_limits_only_the_agents_that_have_it_now(stage):
    start(stage, Order, "abc", 1000, customer="big")
    start(stage, Order, "xy", 1000)
    stage.hw.set_labels("c", {"customer": "small"})
    stage.advance(3)
    assert sorted(began) == [*"acxy"], began


@case(Job)
def a_clean_up_needs_no_place(stage):
    start(stage, Job, "a", "wait")
    stage.advance(1)
    start(stage, Job, ["first"], 1000)
    stage.hw.send("a", "go")
    stage.advance(3)
    assert_queued(stage, "a")
    stage.hw.cancel("a")
    stage.advance(2)
    assert (began, stage.status("a")) == (["first", "clean a"], "cancelled"), began


@case(Flaky)
def failed_attempts_count_across_the_queue(stage):
    start(stage, Flaky, ["flaky", "a"], 8)
    stage.advance(3)
    assert_queued(stage, ["flaky"])
    stage.advance(5)
    assert (began, stage.status("flaky")) == (["flaky", "a", "flaky"], "paused"), began


@case(Job, needs_nodes=True)
def a_borrowed_agent_does_not_hold_up_the_queue(stage):
    start(stage, Job, ["first"], 1000)
    start(stage, Job, "abc")
    with stage.hw.agent("a"):
        stage.hw.send("first", "end")
        finish(stage, "bc", 3)
    finish(stage, "a", 15)


@case(Job, needs_nodes=True)
def a_queued_agent_with_a_dead_owner_is_not_down(stage):
    start(stage, Job, ["first"], 1000)
    start(stage, Job, "a")
    stage.sim.process("program", lambda: abandon(stage, ["a"]))
    stage.advance(6)
    assert stage.status("a") == "waiting"
    stage.hw.send("first", "end")
    finish(stage, "a")


@case(Job, Chat, nodes={"node-a": (Job, Chat), "node-b": (Job,)}, max_agents=1)
def a_full_node_does_not_hold_up_the_queue(stage):
    start(stage, Chat, ["chat"], 1000)
    finish(stage, start(stage, Job, "abcdefghij"), 4)


@case(Job, Chat, nodes={"node-a": (Job, Chat)}, max_agents=1)
def a_limited_kind_gets_its_turn_on_a_full_node(stage):
    start(stage, Chat, "abcdefghij", 1)
    finish(stage, start(stage, Job, ["job"]), 2.5)


@case(Caller, Chat, needs_nodes=True)
def steps_that_wait_for_permits_leave_room_for_another_kind(stage):
    with headwater.Limit("model", concurrency=1).using(stage.hw):
        names = start(stage, Caller, "abcdefghijkl")
        stage.advance(3)
        finish(stage, start(stage, Chat, ["chat"]), 1)
    finish(stage, names)


@case(Slow, Caller, nodes={"node-a": (Slow, Caller)}, threads=1, max_agents=10)
def a_schedule_needs_no_thread_of_users(stage):
    start(stage, Slow, "ab")
    stage.hw.schedule("tick", kind=Caller, cron="*/2 * * * * *")
    stage.advance(7)
    assert len(list(stage.hw.agents(kind=Caller, status="done"))) >= 3


@case(SlowBatch, Chat, nodes={"node-a": (SlowBatch, Chat)}, threads=3, max_agents=10)
def a_queue_leaves_a_thread_and_a_place_to_another_kind(stage):
    start(stage, SlowBatch, "abcdefghijkl")
    stage.advance(2)
    finish(stage, start(stage, Chat, "xyz"), 2)


@case(Import, Chat, nodes={"node-a": (Import, Chat)}, threads=2, max_agents=20)
def a_free_thread_goes_to_the_kind_with_the_fewest(stage):
    names = start(stage, Import, "abcdefgh")
    start(stage, Chat, "vwxyz")
    finish(stage, "z", 5)
    finish(stage, names)


@case(Job, Order, needs_nodes=True)
def a_new_agent_is_waiting_before_a_heartbeat_says_so(stage):
    for kind, (first, second) in ((Job, "ab"), (Order, "xy")):
        start(stage, kind, first, 1000, customer="big")
        stage.advance(3)
        start(stage, kind, second, customer="big")
        stage.advance(0.05)
        assert stage.status(second) == "waiting"
    assert_queued(stage, "by")


@case(Fed, needs_nodes=True)
def a_source_reaches_the_next_customer(stage):
    headwater.node.sources.intake.MOST_PENDING = headwater.node.sources.intake.MOST_QUEUED = 2
    start(stage, Fed, ["first", *"abc"], 1000, customer="big")
    for name in "defghi":
        stage.feed("orders", "big", key=name)
    stage.feed("orders", "small", key="small")
    stage.advance(5)
    assert began == ["first", "small"], began


def heal(stage):
    from tests.simulation.fleet import run_detector

    def run_strategies(world, name):
        RecoveryService(world.config(name), built_in()).run(threading.Event())

    stage.start("detector", run_detector)
    stage.start("strategies", run_strategies)


@case(Caller, nodes={"node-a": (Caller,)})
def a_wait_for_a_permit_earns_no_strikes(stage):
    heal(stage)
    with headwater.Limit("model", concurrency=1).using(stage.hw):
        start(stage, Caller, "a")
        for _ in range(5):
            stage.advance(12)
            assert stage.status("a") == "waiting"
            stage.crash()


@case(Caller, nodes={f"node-{name}": (Caller,) for name in "abcdef"})
def an_agent_that_crashes_nodes_after_its_wait_is_quarantined(stage):
    heal(stage)
    Caller.die = staticmethod(stage.sim.die)
    for _ in range(6):
        with headwater.Limit("model", concurrency=1).using(stage.hw):
            start(stage, Caller, "a", "crash")
            stage.advance(8)
    assert stage.status("a") == "quarantined"
