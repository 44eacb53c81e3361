"""A step's refusals and payments outlast its repetitions, and users' tests can show it."""

from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest

from headwater import ConfigError, Done, EffectUnknown, HostedAgent, PointNotFound, TooLarge, Wait
from headwater.testing import Harness, crash_at_every_point
from tests.support.effect_model import EffectModel
from tests.unit.producer.effects.test_effect_promises import make

pytestmark = pytest.mark.slow

WAYS = {
    "keyed": lambda name: {"name": name, "key": name},
    "keyless": lambda name: {"name": name},
    "idempotent": lambda name: {"name": name, "key": name, "idempotent": True},
    "generated": lambda name: {"name": name, "key": name, "generated": True},
}


class SoldOut(Exception):
    pass


class Bank:
    """Refuses each of `refused` once."""

    def __init__(self, *refused, outages=0):
        self.refused, self.made, self.outages = set(refused), {}, outages

    def fail(self):
        if self.outages:
            self.outages -= 1
            raise OSError("it is down")

    def post(self, name):
        if name in self.refused:
            self.refused.remove(name)
            raise SoldOut(name)
        self.made[name] = self.made.get(name, 0) + 1

    def decide(self, agent, effects):
        for each in effects:
            (agent.effect.confirm if each.name in self.made else agent.effect.withdraw)(each.key)


def hosted(step, bank=None, **members):
    def decide_effects(self, agent, effects):
        bank.decide(agent, effects)

    own = {"step": lambda _, agent: step(agent), "decide_effects": decide_effects}
    return type("Trip", (HostedAgent,), own | members)


@pytest.mark.parametrize("refund", WAYS)
@pytest.mark.parametrize("booking", WAYS)
@pytest.mark.parametrize("withdraws", [True, False])
@pytest.mark.parametrize("fault", ["the refund raises", "the step raises"])
def test_a_refusal_is_replayed_however_often_the_step_fails(booking, refund, withdraws, fault):
    bank = Bank("car", outages=3)

    def pay_back():
        bank.made["refund"] = 1
        if fault == "the refund raises":
            bank.fail()

    def step(agent):
        try:
            make(agent, bank.post, "car", **WAYS[booking]("car"))
        except SoldOut:
            if withdraws and booking != "idempotent":
                agent.effect.withdraw("car@0" if booking == "keyless" else "car")
            make(agent, pay_back, **WAYS[refund]("refund"))
            bank.fail()
            return Done("sold out")
        return Done("booked")

    with Harness(kind := hosted(step, bank), retry=True) as harness:
        harness.start("trip", kind=kind)
        harness.advance("1m")
        assert (harness.result("trip"), list(bank.made)) == ("sold out", ["refund"])


@pytest.mark.parametrize(("count", "padding"), [(150, 0), (3, 800_000)])
def test_refusals_are_replayed_if_they_are_many_or_the_state_is_nearly_full(count, padding):
    bank = Bank(*(f"car {n}" for n in range(count)), outages=2)

    def step(agent):
        for number in range(count):
            try:
                make(agent, bank.post, f"car {number}", key=f"car {number}")
            except SoldOut:
                agent.effect.withdraw(f"car {number}")
                make(agent, bank.post, f"refund {number}", key=f"refund {number}")
        bank.fail()
        return Done()

    with Harness(kind := hosted(step), retry=True, max_state_bytes=1 << 20) as harness:
        harness.start("trip", kind=kind, task="x" * padding)
        harness.advance("1m")
        assert harness.status("trip") == "done"
    assert bank.made == {f"refund {number}": 1 for number in range(count)}


def test_a_refusal_precedes_the_result_of_its_key_if_another_call_lay_between():
    bank = Bank("charge", outages=1)

    def step(agent):
        path = []
        for name in ("charge", "top up", "charge"):
            try:
                make(agent, bank.post, name, key=name)
                path.append(name)
            except SoldOut:
                agent.effect.withdraw(name)
        bank.fail()
        return Done(path)

    with Harness(kind := hosted(step), retry=True) as harness:
        harness.start("trip", kind=kind)
        harness.advance("1m")
        assert harness.result("trip") == ["top up", "charge"]


@pytest.mark.parametrize("by_then", [False, True])
def test_a_refusal_that_the_state_holds_is_not_replayed_after_the_wait(by_then):
    def step(agent):
        if "retry at" not in agent.state.data:
            with suppress(ValueError):
                make(agent, int, "declined", name="charge", key="charge")
            agent.effect.withdraw("charge")
            make(agent, bank.post, "notice", name="notice", key="notice")
            with agent.change() as state:
                state.data["retry at"] = until = agent.now() + timedelta(hours=1)
                if by_then:
                    state.then(Wait(until=until))
        if agent.now() < (until := agent.state.data["retry at"]):
            return None if by_then else Wait(until=until)
        return Done(make(agent, bank.post, "charge", name="charge", key="charge"))

    def scenario(harness):
        bank.made.clear()
        harness.start("trip", kind=kind)
        harness.advance("1h")
        assert (harness.status("trip"), bank.made) == ("done", {"notice": 1, "charge": 1})

    kind = hosted(step, bank := Bank())
    crash_at_every_point(scenario, kind)


def test_a_refusal_is_replayed_if_the_change_that_would_end_its_step_is_taken_back():
    def step(agent):
        try:
            make(agent, bank.post, "car", key="car")
        except SoldOut:
            agent.effect.withdraw("car")
            make(agent, bank.post, "refund", key="refund")
        try:
            with agent.change() as state:
                state.data["text"] = state.data["copy"] = "x" * next(sizes)
                state.then(Done(list(bank.made)))
        except TooLarge:
            make(agent, str, key="complaint")
            raise

    bank, sizes = Bank("car"), iter([600_000, 1])
    with Harness(kind := hosted(step), retry=True, max_state_bytes=1 << 20) as harness:
        harness.start("trip", kind=kind)
        harness.advance("1m")
        assert (harness.result("trip"), type(harness.errors[0])) == (["refund"], TooLarge)


def charging(bank):
    """Charges, tops up after a refusal, and charges again."""

    def step(agent):
        path = []
        for name in ("charge", "top up", "charge")[2 * ("paid" in agent.state.data) :]:
            try:
                make(agent, bank.post, name, key=name)
                path.append(name)
            except SoldOut:
                agent.effect.withdraw(name)
        bank.version = getattr(bank, "version", agent.version)
        with agent.change() as state:
            state.data.setdefault("paid", path)
        bank.fail()
        return Done(path) if agent.state.data.get("is asked") else Wait()

    return hosted(step, max_attempts=1)


def test_undoing_a_restore_forgets_the_refusal_that_the_restore_has_brought_back():
    with Harness(kind := charging(bank := Bank("charge"))) as harness:
        harness.start("trip", kind=kind)
        harness.hw.stop("trip")
        harness.hw.restore("trip", bank.version)
        harness.hw.undo_restore("trip")
        harness.call("trip", ask)
        harness.start("trip", kind=kind)
        harness.send("trip", None)
        assert harness.result("trip") == ["charge"]


def test_a_fork_with_later_effects_replays_the_refusals_of_its_version():
    with Harness(kind := charging(bank := Bank("charge"))) as harness:
        harness.start("trip", kind=kind)
        harness.hw.fork("trip", bank.version, "copy", later_effects=True)
        harness.start("copy", kind=kind)
        assert harness.hw.get("copy").state.data["paid"] == ["top up", "charge"]


def ask(agent):
    with agent.change() as state:
        state.data["is asked"] = True


def test_a_restore_to_before_a_change_replays_the_refusal_that_the_change_had_passed():
    with Harness(kind := charging(bank := Bank("charge", outages=1)), retry=True) as harness:
        harness.start("trip", kind=kind)
        harness.hw.stop("trip")
        harness.hw.restore("trip", bank.version)
        harness.start("trip", kind=kind)
        harness.resume("trip")
        assert harness.hw.get("trip").state.data["paid"] == ["top up", "charge"]


@pytest.mark.parametrize("first", [[], ["idempotent balance"], ["keyless fee"]])
@pytest.mark.parametrize("version", [1, 2])
def test_a_restored_agent_finds_its_payments_after_it_has_lowered_its_step(first, version):
    def program(agent):
        for number, action in enumerate(actions):
            if number < agent.state.data.get("done", 0):
                continue
            if isinstance(action, str):
                how, name = action.split()
                with suppress(EffectUnknown):  # it has expired with its step
                    make(agent, bank.post, name, **WAYS[how](name))
                for each in agent.effect.pending():
                    agent.effect.confirm(each.key)
            with agent.change() as state:
                state.data["done"] = number + 1
                state.step = action if isinstance(action, int) else state.step

    bank, actions = Bank(), [1, *first, 0, "keyless rent", 1, 0, "keyless tip"]
    with Harness() as harness:
        harness.call("trip", ask)
        harness.call("trip", program)
        harness.hw.restore("trip", version)
        harness.call("trip", program)
    assert (bank.made["rent"], bank.made["tip"], bank.made.get("fee", 1)) == (1, 1, 1)


@pytest.mark.parametrize(
    ("acts", "new_calls"),
    [
        pytest.param("up pay up pay restore pay reset up up pay", 1, id="its result has expired"),
        pytest.param("up pay up restore pay reopen reset up pay", 1, id="in an earlier session"),
        pytest.param("up search pay restore charge reset up pay", 1, id="it is refused"),
        pytest.param("up pay restore reset up pay", 0, id="not yet"),
        pytest.param("up pay restore pay restore reset up pay", 0, id="restored again"),
    ],
)
def test_a_lowered_step_makes_new_calls_once_a_restored_agent_has_come_to_an_effect(
    acts, new_calls
):
    with Harness() as harness:
        model = EffectModel(harness.hw, "trip")
        ways = {
            "up": partial(model.step, reset=False),
            "reset": partial(model.step, reset=True),
            "pay": partial(model.keyless, 1),
            "restore": model.restore,
            "reopen": partial(model.reopen, harness.hw),
            **{name: partial(model.keyed, name, "one key") for name in ("search", "charge")},
        }
        for act in acts.split():
            calls = model._calls
            ways[act]()
        assert model._calls == calls + new_calls


def test_withdrawing_an_effect_that_was_made_names_the_remedy():
    def program(agent):
        make(agent, str, key="hotel")
        agent.effect.withdraw("hotel")

    with Harness() as harness, pytest.raises(PointNotFound, match="repeat it with a new key"):
        harness.call("trip", program)


def paying(bank, **members):
    """Each message names what a step does, in order: a payment, or a new value of `state.step`."""

    def step(agent):
        with agent.change() as state:
            actions = [each for message in state.inbox.take() for each in message.payload]
        for action in actions:
            if isinstance(action, int):
                with agent.change() as state:
                    state.step = action
            else:
                how, _, name = action.rpartition(" ")
                make(agent, bank.post, name, **WAYS[how or "keyed"](name))
        return Wait()

    return hosted(step, **members)


@pytest.mark.parametrize(
    ("before", "again", "members", "times"),
    [
        (["deposit"], "deposit", {}, 1),
        (["deposit", 1, "deposit"], "deposit", {}, 1),
        (["deposit", 1], "deposit", {}, 2),
        (["deposit", 1, 0], "deposit", {}, 2),
        (["deposit"], "deposit", {"keeps_effects": False}, 2),
        (["idempotent deposit"], "idempotent deposit", {}, 2),
        (["generated deposit"], "generated deposit", {}, 2),
    ],
)
def test_a_step_keeps_the_payments_that_it_has_made_or_reused(before, again, members, times):
    with Harness(kind := paying(bank := Bank(), **members)) as harness:
        harness.send("trip", before, start=kind)
        harness.advance("30d")
        harness.send("trip", ["balance", again])
    assert bank.made["deposit"] == times


def test_a_payment_that_is_reused_after_its_time_outlasts_the_next_effect():
    with Harness(kind := paying(bank := Bank())) as harness:
        harness.send("trip", ["deposit", 1], start=kind)
        harness.advance("30d")
        harness.send("trip", ["deposit", "balance"])
        harness.send("trip", ["tip", "deposit"])
    assert bank.made["deposit"] == 1


def test_a_payment_that_was_kept_expires_once_the_step_has_moved_on():
    with Harness(kind := paying(bank := Bank()), sleep_after=None) as harness:
        harness.send("trip", ["deposit"], start=kind)
        harness.advance("30d")
        harness.send("trip", ["balance", "deposit", 1, "tip", "deposit"])
    assert bank.made["deposit"] == 2


def test_an_operators_session_and_a_clean_up_leave_a_step_its_payments():
    def on_cancel(self, agent):
        make(agent, str, key="notice")
        found.append(agent.effect.find("deposit"))

    found = []
    with Harness(kind := paying(Bank(), on_cancel=on_cancel)) as harness:
        harness.send("trip", ["deposit"], start=kind)
        harness.advance("30d")
        harness.call("trip", lambda agent: make(agent, str, key="own"))
        harness.cancel("trip")
        assert found[0].finished
        harness.call("trip", lambda agent: make(agent, str, key="later"))
        assert harness.call("trip", lambda agent: agent.effect.find("deposit")) is None


def test_the_effects_of_other_sessions_expire_by_the_clock_of_a_harness():
    bank = Bank()
    with Harness() as harness:
        for wait, name in (("0s", "a"), ("6d", "b"), ("0s", "a"), ("2d", "c"), ("0s", "a")):
            harness.advance(wait)
            harness.call("trip", lambda agent, name=name: make(agent, bank.post, name, key=name))
    assert bank.made == {"a": 2, "b": 1, "c": 1}


def test_kept_payments_make_room_from_the_oldest_on(caplog):
    def step(agent):
        day = (agent.now() - began).days
        make(agent, str, "x" * 20_000, key=f"day {day}")
        return Wait(until="1d")

    with Harness(kind := hosted(step), max_state_bytes=1 << 20) as harness:
        began = harness.now()
        harness.start("trip", kind=kind)
        harness.advance("100d")
        kept = harness.call("trip", lambda a: [n for n in range(101) if a.effect.find(f"day {n}")])
    assert kept == list(range(kept[0], 101)) and 30 < len(kept) < 45
    assert "older than effects_keep have expired, beginning with 'day 0'" in caplog.text


def test_a_sequence_of_faults_finds_what_no_single_crash_does_and_names_itself():
    def step(agent):
        for number in range(2):
            with suppress(ConnectionError):
                make(agent, bank.post, "fee", key=f"fee {number}", idempotent=True)
                return Done("paid")
        return Done("forgotten")

    def scenario(harness):
        harness.start("trip", kind=kind)
        assert harness.result("trip") == "paid"

    bank, kind = Bank(), hosted(step)
    points = crash_at_every_point(scenario, kind)
    assert crash_at_every_point(scenario, kind, max_faults=1) == points
    with pytest.raises(AssertionError, match="forgotten") as found:
        crash_at_every_point(scenario, kind, max_faults=2)
    heading, *places = found.value.__notes__[0].splitlines()
    assert [each.partition(": ")[2] for each in places] == [
        f"effect 'fee {number}' of 'trip'" for number in range(2)
    ]
    faults = [each.partition(":")[0].strip() for each in places]
    assert heading == f"with Harness(..., faults={faults})"
    with Harness(kind, faults=faults) as harness, pytest.raises(AssertionError, match="forgotten"):
        scenario(harness)


@pytest.mark.parametrize("faults", [["crash 3"], [3], "error"])
def test_an_unknown_fault_is_refused(faults):
    with pytest.raises(ConfigError, match="a fault must be like"):
        Harness(faults=faults)
