"""When a step is due, and what its return value leaves in the log."""

import math
from datetime import UTC, datetime, timedelta

import pytest

from headwater import DONE, ChangeRejected, ConfigError, Done, Failed, Wait
from headwater.producer.steps.cycle import StepCycle
from headwater.state.runtime.inbox import WakeRequest
from headwater.state.runtime.lifecycle import outcome_of, wait_of
from tests.support.memory_log import AGENT, memory_process
from tests.support.sessions import append
from tests.unit.producer.effects.test_ledger import another_process

DAY_S = 86_400


class Stage:
    """An agent with a manual clock, whose unread messages are a list of topics."""

    def __init__(self, process):
        self.process, self.now_s, self.unread = process, 1, []
        self.restart()

    def restart(self):
        session = self.session = another_process(self.process)
        session._now_ms = lambda: self.now_s * 1000
        session._unread_ids = lambda topics: [
            number for number, topic in enumerate(self.unread) if not topics or topic in topics
        ]
        session._wake_request = WakeRequest
        session._context.inboxes.run_requests = lambda *_: ()
        self.cycle = StepCycle(session, pause_s=60)
        return self.cycle

    def step(self, result=None, then=None):
        assert self.cycle.due_in_s() == 0 and self.cycle.begin()
        if then is not None:
            with self.session.change() as state:
                state.then(then)
            append(self.session, "a later change of the same step")
        return self.cycle.end(result)

    def logged(self):
        return self.process.log.recover_or_empty(AGENT).agent.document


@pytest.fixture
def stage(monkeypatch):
    with memory_process(monkeypatch) as process:
        yield Stage(process)


@pytest.mark.parametrize(
    ("result", "due_in_s"),
    [
        (None, 60),
        (timedelta(days=400), 400 * DAY_S),
        (timedelta.max, 365_000 * DAY_S),
        (Wait(until="1d"), DAY_S),
        (Wait("approval", until=datetime.fromtimestamp(101, UTC)), 100),
        (Wait(["approval"]), math.inf),
    ],
)
def test_a_wait_outlasts_its_process_and_other_messages(stage, result, due_in_s):
    stage.step(result)
    stage.now_s += 10
    stage.unread.append("other")
    assert stage.restart().due_in_s() == due_in_s - 10


@pytest.mark.parametrize("result", [timedelta(seconds=1), DONE])
def test_former_results_that_need_no_change_make_none(stage, result):
    assert (stage.step(result), stage.session.version) == (result, 0)


def test_an_unread_message_ends_a_wait_once(stage):
    stage.unread.append("a")
    for _ in range(2):
        stage.step(Wait("a"))
    assert stage.cycle.due_in_s() == math.inf
    stage.unread.append("a")
    assert stage.cycle.due_in_s() == 0


def test_a_step_that_is_interrupted_after_taking_its_message_is_repeated(stage):
    stage.step(Wait())
    stage.unread.append("a")
    stage.cycle.begin()
    append(stage.session, stage.unread.pop())
    assert stage.restart().due_in_s() == 0


def test_a_wait_in_a_change_stays_although_it_equals_the_one_that_ended(stage):
    for _ in range(3):
        stage.step(then=Wait("a"))
        assert wait_of(stage.logged()) == (("a",), None)
        stage.unread.append("a")


@pytest.mark.parametrize(
    ("end", "outcome"), [(Done([1]), ([1], None)), (Failed(OSError("no")), (None, "OSError: no"))]
)
def test_an_outcome_is_final(stage, end, outcome):
    assert stage.step(Wait(), then=end) is DONE
    assert not stage.restart().begin() and stage.cycle.end(None) is DONE
    with pytest.raises(ChangeRejected, match="has finished"), stage.session.change() as state:
        state.then(Wait())
    assert outcome_of(stage.logged())[:2] == outcome


def test_mistakes_are_named(stage):
    with pytest.raises(TypeError, match="not 5"):
        stage.step(5)
    for wrong, text in [
        ({"topics": []}, "never end"),
        ({"topics": 5}, "topic"),
        ({"until": []}, "until"),
        ({"until": 1_800_000_000.5}, "timestamp"),
    ]:
        with pytest.raises(ConfigError, match=text):
            Wait(**wrong)
    with pytest.raises(ChangeRejected):
        stage.session.state.spawn("child", kind="Search")
