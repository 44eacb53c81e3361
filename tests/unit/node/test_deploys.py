"""Migrations, renamed kinds, wakes and redeliveries, on the harness."""

from datetime import timedelta

import pytest

from headwater import (
    AgentExists,
    AgentFailed,
    AgentNotFound,
    AgentState,
    ConfigError,
    Done,
    HostedAgent,
    Migrations,
    StateTooNew,
    UpgradeFailed,
    Wait,
)
from headwater.state.migration_version import STATE_VERSION
from headwater.testing import Harness, crash_at_every_point
from tests.support.releases import (
    AsyncRefund,
    Mistyped,
    Refund,
    Repayment,
    RolledBack,
    Ticket,
    approve,
)


@pytest.mark.slow
def test_old_states_are_upgraded_once_and_new_ones_never():
    def scenario(harness):
        harness.start("waiting", kind=Repayment, task=49)
        harness.start("pending", kind=Repayment, task=49, run=False)
        harness.deploy(Refund, AsyncRefund, Ticket)
        assert not harness.start("waiting", kind=Refund)
        harness.start("new", kind=Refund, task=4900)
        harness.start("ticket", kind=Ticket)
        for name in ("waiting", "pending", "new"):
            approve(harness, name)
            assert list(harness.result(name)) == [4900, True]
            assert harness.state(name).metadata[STATE_VERSION] == 2
        assert harness.result("ticket") == [4900, 4900]

    assert crash_at_every_point(scenario, Repayment) > 20


def test_a_start_by_name_has_the_version_of_its_first_step_as_on_kafka():
    with Harness(Repayment) as harness:
        harness.start("stepped", kind="Repayment", task=49)
        harness.start("pending", kind="Repayment", task=49, run=False)
        harness.deploy(Refund)
        for name, amount in (("stepped", 4900), ("pending", 49)):
            approve(harness, name)
            assert list(harness.result(name)) == [amount, True]


def test_only_the_class_knows_that_a_finished_agent_is_of_a_former_kind():
    with Harness(Repayment) as harness:
        harness.start("a", kind=Repayment, task=49)
        approve(harness, "a")
        harness.deploy(Refund)
        assert not harness.start("a", kind=Refund)
        with pytest.raises(AgentExists, match="of kind 'Repayment'"):
            harness.start("a", kind="Refund")


def test_an_upgrade_that_returns_another_agents_state_is_told_what_to_do():
    migrations = Migrations()
    migrations.upgrade(from_version=1)(lambda state: AgentState(agent_id="b"))
    with pytest.raises(UpgradeFailed, match="has the agent_id 'b', not 'a'; change the state"):
        migrations.apply(AgentState(agent_id="a"), 1)


def test_a_kind_without_migrations_runs_a_state_whose_version_a_program_set():
    def program(agent):
        with agent.change() as state:
            state.metadata[STATE_VERSION] = 7

    with Harness(RolledBack) as harness:
        harness.call("a", program)
        harness.start("a", kind=RolledBack, task=49)
        approve(harness, "a")
        assert list(harness.result("a")) == [49, True]


@pytest.mark.parametrize("first", [Repayment, Refund])
def test_a_state_that_is_too_new_is_not_run(first):
    with Harness(first) as harness:
        harness.start("a", kind=first, task=4900)
        harness.deploy(Refund)
        harness.wake("a")
        harness.deploy(RolledBack)
        with pytest.raises(StateTooNew):
            approve(harness, "a")
        assert len(harness.inbox("a")) == 1


def test_a_faulty_upgrade_pauses_a_child_and_does_not_end_it():
    class Parent(HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                state.spawn("child", kind=Repayment, task=49)
            return Wait()

    class Faulty(Refund):
        kind, migrations = "Repayment", Migrations()
        migrations.upgrade(from_version=1)(lambda state: 1 / 0)

    with Harness(Parent, Repayment, retry=True) as harness:
        harness.start("parent", kind=Parent)
        harness.deploy(Parent, Faulty)
        approve(harness, "child")
        harness.advance("1m")
        with pytest.raises(AgentFailed, match="paused"):
            harness.result("child")
        harness.deploy(Parent, Refund)
        harness.advance(0)
        assert list(harness.result("child")) == [4900, True]


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"former_kinds": "Old"}, "list of names"),
        ({"former_kinds": ["Repayment"]}, "belongs to both"),
        ({"migrations": {}}, "must be Migrations"),
    ],
)
def test_bad_settings_of_a_kind_are_refused(settings, error):
    with pytest.raises(ConfigError, match=error):
        Harness(Repayment, type("Bad", (Repayment,), settings))


class Reminder(HostedAgent):
    """Notes the hour of each step, and sleeps for a day."""

    async def step(self, agent):
        async with agent.change() as state:
            state.data[str((agent.now() - state.task) // timedelta(hours=1))] = True
            state.messages.extend(each.payload for each in state.inbox.take())
        return timedelta(days=1)


def test_a_wake_calls_the_step_and_keeps_its_timer():
    def scenario(harness):
        harness.start("a", kind=Reminder, task=harness.now())
        for _ in range(2):
            harness.advance("5h")
            assert harness.wake("a") == ["a"]
        harness.advance("40h")
        assert list(harness.state("a").data) == ["0", "5", "10", "24", "48"]
        assert harness.state("a").messages == harness.inbox("a") == []

    assert crash_at_every_point(scenario, Reminder) > 10


def test_wakes_before_a_step_are_one_and_finished_agents_get_none():
    with Harness(Repayment, Ticket, AsyncRefund) as harness:
        for name in "ab":
            harness.start(name, kind=Repayment)
        harness.start("other", kind=Ticket)
        approve(harness, "b")
        harness.wake("a", run=False)
        assert harness.wake(kind=Repayment) == ["a"]
        assert harness.state("a").step == 2
        with pytest.raises(AgentNotFound):
            harness.wake("missing")
        with pytest.raises(ConfigError):
            harness.wake("a", kind=Repayment)


def test_a_wake_during_a_step_is_followed_by_another_step():
    calls = []

    class Racing(HostedAgent):
        def step(self, agent):
            calls.append(agent.version)
            if len(calls) < 3:
                self.hw.wake(agent.agent_id)
            return Wait()

    with Harness(Racing) as harness:
        harness.start("a", kind=Racing)
    assert len(calls) == 3


def test_a_wake_that_a_busy_agent_has_outrun_ends_no_later_wait():
    class Busy(HostedAgent):
        def step(self, agent):
            if agent.state.step == 0:
                self.hw.wake(agent.agent_id)
            with agent.change() as state:
                state.step += 1
            return [None, timedelta(days=1), Done()][agent.state.step - 1]

    with Harness(Busy) as harness:
        harness.start("a", kind=Busy)
        assert harness.state("a").step == 2


def test_a_message_is_delivered_again_once_for_each_time_that_it_was_set_aside():
    def scenario(harness):
        harness.start("a", kind=Mistyped, task=49)
        sent = approve(harness, "a")
        harness.advance("1m")
        assert harness.redeliver("a", sent + 1) == []
        assert harness.redeliver("a") == [sent]
        harness.advance("1m")
        assert [(each.attempts, each.set_aside) for each in harness.inbox("a")] == [(4, True)]
        harness.deploy(Repayment)
        assert harness.redeliver("a", run=False) == [sent]
        assert harness.redeliver("a") == []
        assert (list(harness.result("a")), harness.inbox("a")) == ([49, True], [])

    crash_at_every_point(scenario, Mistyped, retry=True)


def test_an_upgrade_between_two_attempts_at_a_step_repeats_no_effect():
    paid = []

    class Paying(HostedAgent):
        def step(self, agent):
            with agent.effect("pay") as effect:
                effect.run(paid.append, "once")
            return Done(agent.state.task // (agent.state.task >= 100))

    with Harness(Paying) as harness:
        with pytest.raises(ZeroDivisionError):
            harness.start("a", kind=Paying, task=49)
        harness.deploy(type("Paying", (Paying,), {"migrations": Refund.migrations}))
        harness.advance(0)
        assert (harness.result("a"), paid) == (4900, ["once"])
