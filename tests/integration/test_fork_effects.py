"""A fork does not repeat what its origin has done."""

import asyncio
import secrets
from contextlib import nullcontext, suppress

import pytest

import headwater
from headwater import EffectUnknown
from headwater.ext._numbered import make
from headwater.state.runtime.entries import set_runtime
from headwater.state.runtime.ledger import LedgerEntries
from headwater.state.runtime.lifecycle import CLEANS, set_cancelled
from tests.support.clusters import fresh_config

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease="30s", partitions=1)


class Order:
    def __init__(self, hw, calls=None):
        self.hw, self.id, self.calls = hw, secrets.token_hex(4), [] if calls is None else calls

    def attempt(self, *actions):
        """A step that is interrupted after these effects. A number sets the state's step."""
        with suppress(InterruptedError), self.hw.agent(self.id) as agent:
            for each in actions:
                if isinstance(each, int):
                    with agent.change() as state:
                        state.step = each
                else:
                    with agent.effect(each, key=each if each == "keyed" else None) as effect:
                        effect.run(self.call, each)
            raise InterruptedError
        return agent.version

    def call(self, name):
        self.calls.append(name)
        if name == "cut":
            raise InterruptedError

    def cancel(self):
        with self.hw.agent(self.id) as agent, agent.change() as state:
            set_runtime(state._recorder, CLEANS, True)
            set_cancelled(state._recorder, "", cleans_up=True)

    def fork(self, version=None, **options):
        fork = Order(self.hw, self.calls)
        self.hw.fork(self.id, version or self.hw.recover(self.id).version, fork.id, **options)
        return fork

    def imported(self):
        copy, kept = Order(self.hw, self.calls), self.hw.checkpoint(self.id)
        self.hw.import_checkpoint(self.hw.export_checkpoint(self.id, kept.checkpoint_id), copy.id)
        return copy


@pytest.fixture(params=[False, True], ids=["current", "older"])
def is_older(request, monkeypatch):
    if request.param:
        monkeypatch.setattr(LedgerEntries, "cancel", lambda self, *_, **__: self.begin_round())
        monkeypatch.setattr(LedgerEntries, "is_kept_for_forks", lambda *_: False)
    return request.param


@pytest.mark.parametrize(
    "clean_up", [(), ("mail",), ("ship", 4, "log", 5), (0, "log")], ids=lambda each: str(len(each))
)
def test_a_fork_continues_the_step_that_was_cancelled(hw, is_older, clean_up):
    order = Order(hw)
    order.attempt(2, "reserve", 3, "pay", "keyed", "mail")
    order.cancel()
    order.attempt(*clean_up)
    (second := order.fork()).cancel()
    second.attempt(*clean_up)
    for fork in (order.fork(), second.fork()):
        order.calls.clear()
        fork.attempt("pay", "keyed", "mail", "ship")
        assert order.calls == ["ship"]
    order.calls.clear()
    is_in_doubt = "mail" in clean_up or (is_older and bool(clean_up))
    with pytest.raises(EffectUnknown) if is_in_doubt else nullcontext():
        order.imported().attempt("pay", "keyed", "mail", "ship")
    assert order.calls == ([] if is_in_doubt else ["ship"])


def test_the_effects_of_a_clean_up_do_not_stand_for_those_of_the_step(hw, is_older):
    order = Order(hw)
    order.attempt(1)
    order.cancel()
    order.attempt("mail")
    order.fork().attempt("mail")
    assert order.calls == ["mail", "mail"]


def test_unknown_and_unused_effects_stop_a_fork(hw, is_older):
    for made, asked in (("cut", "cut"), ("pay", "pay_otherwise")):
        order = Order(hw)
        order.attempt(made)
        order.cancel()
        order.attempt("mail")
        with pytest.raises(EffectUnknown):
            order.fork().attempt(asked)
        assert order.calls == [made, "mail"]


def test_a_cancelled_origin_may_have_been_restored(hw, is_older):
    order = Order(hw)
    early = order.attempt(1, "reserve", 0)
    order.attempt("pay")
    order.cancel()
    order.attempt("mail")
    hw.restore(order.id, early)
    order.fork().attempt("pay", "ship")
    assert order.calls == ["reserve", "pay", "mail", "ship"]


def test_a_fork_of_an_earlier_version_takes_later_effects_unless_it_opts_out(hw):
    order = Order(hw)
    early = order.attempt(1)
    order.attempt("pay", "keyed")
    order.cancel()
    order.fork(early).attempt("pay", "keyed")
    order.fork(early, later_effects=False).attempt("pay")
    assert order.calls == ["pay", "keyed", "pay"]


def framework_call(agent, calls):
    async def pay():
        calls.append("pay")

    asyncio.run(make(agent, "pay", pay, idempotent=False))


@pytest.mark.parametrize("outcome", [headwater.Done(), headwater.Failed("no")])
def test_a_fork_of_a_finished_agent_gets_the_results_of_its_last_step(hw, outcome):
    order = Order(hw)
    with hw.agent(order.id) as agent:
        framework_call(agent, order.calls)
        agent.effect._end_step(agent.effect._returned_in_step())
        with agent.change() as state:
            state.then(outcome)
    with hw.agent(order.fork().id) as agent:
        framework_call(agent, order.calls)
    assert order.calls == ["pay"]


def test_a_framework_repeats_no_call_after_a_restore_in_its_session(hw):
    order = Order(hw)
    early = order.attempt(1)
    with hw.agent(order.id) as agent:
        framework_call(agent, order.calls)
        with agent.change() as state:
            state.status = "paid"
        agent.restore(early)
        framework_call(agent, order.calls)
    assert order.calls == ["pay"]
