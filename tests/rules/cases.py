"""The manual's cases that are no cells of the table: steps, children, cancellation, messages."""

from contextlib import nullcontext
from datetime import timedelta
from itertools import count
from unittest.mock import patch

from headwater import DONE, Done, Failed, HostedAgent, Wait, errors
from headwater.node.outbox import Outbox
from tests.rules.stages import Script, attempt

CASES = {}
RECEIPTS = count()


def case(run):
    CASES[run.__name__] = run
    return run


class Worker(HostedAgent):
    """Ends as its last message of the topic "do", or else its task, says."""

    max_attempts = 2

    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take("do"))
            state.step += 1
        how = agent.state.messages[-1] if agent.state.messages else agent.state.task
        if how == "doubt":
            with agent.effect("pay", key="pay") as effect:
                return Done(effect.run(lose_answer))
        ends = {
            "done": Done(agent.state.step),
            "bare": DONE,
            "fail": Failed("no"),
            None: Wait("do"),
        }
        return (ends | {"pause": timedelta(seconds=4), "until": Wait(until=4)})[how]


def lose_answer():
    raise TimeoutError


class Persistent(Worker):
    max_attempts = 100


class Payer(HostedAgent):
    def step(self, agent):
        with agent.effect("pay") as effect:
            return Done(effect.run(next, RECEIPTS))


class Cleaner(Worker):
    def on_cancel(self, agent):
        with agent.change() as state:
            state.data["unknown"] = [each.key for each in agent.effect.pending()]
        return {"raise": {}, "until": {0: Wait()}}.get(agent.state.task, {0: None})[0]


class Parent(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take("children"))
            retries = [each.payload for each in state.inbox.take("retry")]
            for name, task in (retries[0] if retries else state.task).items():
                state.spawn(name, kind=Worker, task=task, retry=bool(retries))
            state.then(Done() if state.inbox.take("end") else Wait())


def script(name):
    return Script(CASES[name], (Worker, Persistent, Payer, Cleaner, Parent))


def started(stage, kind, **tasks):
    for name, task in tasks.items():
        stage.hw.start(name, kind=kind, task=task)
    stage.advance(3)
    return stage.hw


def equal(found, wanted):
    assert found == wanted, f"{found!r} is not {wanted!r}"


def raises(error, call, *args, **options):
    equal(type(found := attempt(call, *args, **options)), error)
    return found


def unread(hw, name):
    return [each.payload for each in hw.inbox(name)]


def reports(hw):
    return [(e["agent_id"], e["error"] or e["value"]) for e in hw.get("parent").state.messages]


@case
def what_a_step_returns(stage):
    hw = started(stage, Worker, a="done", b="bare", c="fail", d="pause", e="until")
    equal((hw.result("a"), hw.result("b")), (1, None))
    equal(raises(errors.AgentFailed, hw.result, "c").reason, "no")
    hw.send("e", "until", topic="do")  # no message ends this wait
    equal([hw.get(name).state.step for name in "de"], [1, 1])
    stage.advance(3)
    equal([hw.get(name).state.step for name in "de"], [2, 2])


@case
def a_start_keeps_the_first_kind_task_and_labels(stage):
    hw = stage.hw
    assert hw.start("a", kind=Worker, labels={"user": 1})
    assert not hw.start("a", kind=Worker, labels={"user": 1})
    raises(errors.AgentExists, hw.start, "a", kind=Worker, task="done")
    raises(errors.AgentExists, hw.start, "a", kind=Worker, labels={"user": 2})
    raises(errors.AgentExists, hw.start, "a", kind=Parent)
    raises(errors.AgentExists, hw.send, "a", 1, start=Parent)
    equal((hw.get("a").state.task, hw.labels("a"), hw.inbox("a")), (None, {"user": "1"}, []))
    hw.delete("a", erase=True)
    assert hw.start("a", kind=Parent, task={})
    equal(hw.labels("a"), {})


@case
def a_decided_effect_needs_a_start(stage):
    hw = started(stage, Worker, a="doubt")
    with hw.agent("a") as agent:
        agent.effect.confirm("pay", "receipt")
    stage.advance(3)
    equal(hw.status("a"), "stopped")
    hw.start("a", kind=Worker)
    equal(hw.result("a", timeout=5), "receipt")


@case
def each_end_of_a_child_is_reported_once(stage):
    started(stage, Worker, g=None)
    tasks = {"a": "done", "b": "fail", "c": "raise", **dict.fromkeys("defg")}
    hw = started(stage, Parent, parent=tasks)
    hw.cancel("d", reason="late")
    stage.quarantine("e")
    hw.delete("f", erase=True)
    hw.send("a", "done", topic="do", start=Worker)
    stage.advance(10)
    wanted = [
        ("a", 1),
        ("b", "no"),
        ("c", "2 steps in a row failed: KeyError: 'raise'"),
        ("d", "it was cancelled: late"),
        ("e", "it is quarantined: why"),
        ("f", "it was deleted"),
        ("g", "agent 'g' exists already; give the child another id"),
    ]
    equal((sorted(reports(hw)), hw.result("a")), (wanted, 2))


@case
def only_a_failed_child_runs_again(stage):
    hw = started(stage, Parent, parent={"a": "done", "b": "fail", "c": None})
    hw.cancel("c")
    hw.send("parent", dict.fromkeys("abc", "done"), topic="retry")
    stage.advance(3)
    equal(sorted(reports(hw)[3:]), [("b", 2), ("c", "it was cancelled")])


@case
def a_cancellation_reaches_the_children_of_a_finished_agent(stage):
    hw = started(stage, Parent, parent={"a": None})
    hw.send("parent", None, topic="end")
    equal((hw.result("parent", timeout=5), hw.status("a")), (None, "waiting"))
    raises(errors.AgentNotFound, hw.cancel, "unknown", "parent")
    equal((hw.status("parent"), hw.status("a")), ("done", "cancelled"))


@case
def when_a_clean_up_runs(stage):
    hw = started(stage, Cleaner, a=None, b=None, c=None, d="doubt", e="raise", f="until")
    hw.stop("a")
    stage.pause("b")
    stage.quarantine("c")
    equal(hw.cancel(*"abcdef"), list("abcdef"))
    stage.advance(4)
    wanted = ["cancelled", "cancelled", "quarantined", "stopped", "paused", "cancelling"]
    equal([hw.status(name) for name in "abcdef"], wanted)
    equal([hw.get(name).state.data.get("unknown") for name in "abcd"], [[], [], None, None])
    raises(errors.AgentCancelled, hw.result, "e")
    hw.cancel(*"cdef", clean_up=False)
    equal(sorted(hw.agents(status="cancelled")), list("abcdef"))


@case
def a_cancellation_of_an_open_agent_is_completed_later(stage):
    hw = started(stage, Worker, a=None)
    with hw.agent("a", claim="steal"):
        raises(errors.AgentOwned, hw.cancel, "a", timeout=0.5)
        stage.advance(1)
    raises(errors.AgentCancelled, hw.result, "a", timeout=20)


@case
def a_refused_send_stores_nothing(stage):
    hw = started(stage, Worker, a=None)
    raises(errors.TooLarge, hw.send, "a", "x" * (hw.config.max_message_bytes + 1))
    raises(errors.UnsupportedValue, hw.send, "a", object())
    equal(hw.send("a", 1, key="k"), hw.send("a", 1, key="k"))
    raises(errors.KeyReused, hw.send, "a", 2, key="k")
    for number in range(2, hw.config.max_inbox_messages + 1):
        hw.send("a", number)
    raises(errors.InboxFull, hw.send, "a", 0)
    equal(unread(hw, "a"), list(range(1, hw.config.max_inbox_messages + 1)))


@case
def each_message_reopens_its_agent_once(stage):
    hw = started(stage, Worker, a="done")
    for _ in range(2):
        hw.send("a", "left unread", start=Worker, key="k")
        equal(hw.result("a", timeout=5), 2)
    hw.delete("a")
    hw.send("a", "done", topic="do", start=Worker, key="k")  # keys end with their agent
    equal((hw.result("a", timeout=5), hw.inbox("a")), (1, []))


@case
def what_happens_to_unread_messages(stage):
    hw = started(stage, Worker, a=None)
    hw.send("a", "unread")
    hw.send("a", "done", topic="do")
    hw.result("a", timeout=5)
    version = hw.restore("a", 1).version
    hw.fork("a", version, "fork")
    equal((unread(hw, "a"), unread(hw, "fork"), hw.status("a")), (["unread"], [], "stopped"))
    hw.delete("a")
    hw.restore("a", version)
    equal((unread(hw, "a"), hw.status("a")), (["unread"], "stopped"))


@case
def a_pause_outlasts_a_program_and_a_resume_renews_the_attempts(stage):
    hw = started(stage, Worker, a="raise")
    with hw.agent("a", claim="steal") as agent, agent.change() as state:
        state.task = "done"
    stage.advance(3)
    equal(hw.status("a"), "paused")
    stage.resume("a")
    equal(hw.result("a", timeout=5), 3)


@case
def a_start_after_a_restore_overtakes_the_finished_route(stage):
    hw = started(stage, Worker, a=None)
    version = hw.get("a").version
    held, ending = [], Outbox.ending
    late = patch.object(Outbox, "ending", lambda *given: held.append(ending(*given)))
    with late if stage.has_nodes else nullcontext():
        hw.send("a", "done", topic="do")
        equal(hw.result("a"), 2)
    hw.restore("a", version)
    hw.start("a", kind=Worker)
    for publish in held:
        publish()
    hw.send("a", "done", topic="do")
    equal(hw.result("a", timeout=3), 2)


@case
def a_wait_for_a_result_names_the_error_of_a_step(stage):
    with patch("headwater.lifecycle.queries.results.log") as log:
        hw = started(stage, Persistent, a="price")
        assert "KeyError: 'price'" in str(raises(errors.ResultTimeout, hw.result, "a", timeout=20))
    if stage.has_nodes:
        (warning,) = log.warning.call_args_list
        assert "KeyError: 'price'" in str(warning.args[-1])


@case
def a_restored_step_gets_its_recorded_result(stage):
    hw = started(stage, Payer, a=None)
    receipt = hw.result("a")
    hw.restore("a", 1)
    hw.start("a", kind=Payer)
    equal(hw.result("a", timeout=5), receipt)
