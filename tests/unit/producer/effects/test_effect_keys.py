"""An effect's key never takes other arguments, and no class ends with an undecided effect."""

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point


def payer(paid, call, *, key=lambda _: "pay", idempotent=False):
    def pay(cents, *_):
        paid.append(cents)
        return cents

    class Payer(headwater.HostedAgent):
        def step(self, agent):
            step, amounts = agent.state.step, agent.state.task
            if step == len(amounts):
                return headwater.Done(headwater.plain(agent.state.messages))
            with agent.effect("pay", key=key(step), idempotent=idempotent) as effect:
                receipt = call(effect, pay, amounts[step], agent)
            with agent.change() as state:
                state.messages.append(receipt)
                state.step += 1
            return None

    return Payer


CALLS = {
    "argument": lambda effect, pay, cents, _: effect.run(pay, cents),
    "keyword": lambda effect, pay, cents, _: effect.run(pay, cents=cents),
    "lambda": lambda effect, pay, cents, _: effect.run(lambda: pay(cents)),
    "with the agent": lambda effect, pay, cents, agent: effect.run(pay, cents, agent),
    "with a client": lambda effect, pay, cents, _: effect.run(pay, cents, object()),
    "with its token": lambda effect, pay, cents, _: effect.run(pay, cents, effect.token),
}


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("spelling", CALLS)
def test_a_key_with_other_arguments_pauses_until_each_call_has_its_own(spelling, idempotent):
    paid, call = [], CALLS[spelling]
    with Harness(payer(paid, call, idempotent=idempotent), retry=True) as h:
        h.start("p", kind="Payer", task=[100, 900])
        h.advance("1m")
        assert (h.status("p"), paid) == ("paused", [100])
        assert "test_effect_keys.py:" in h.hw.locate("p").reason
        assert "Give each call its own key" in h.hw.locate("p").reason
        h.deploy(payer(paid, call, key=lambda step: f"pay-{step}", idempotent=idempotent))
        h.advance("1m")
        assert (h.result("p"), paid) == ([100, 900], [100, 900])


@pytest.mark.parametrize("spelling", CALLS)
def test_a_later_step_gets_the_result_of_the_same_call(spelling):
    with Harness(payer(paid := [], CALLS[spelling])) as h:
        h.start("p", kind="Payer", task=[100, 100])
        assert (h.result("p"), paid) == ([100, 100], [100])


def test_a_crash_does_not_change_the_arguments():
    def scenario(h):
        h.start("p", kind="Payer", task=[100, 900])
        assert h.result("p") == [100, 900]

    kind = payer([], CALLS["with the agent"], key=lambda step: f"pay-{step}", idempotent=True)
    assert crash_at_every_point(scenario, kind) > 5


def test_an_effect_with_an_unknown_outcome_never_expires():
    def pay(key, call):
        def program(agent):
            with agent.effect("pay", key=key) as effect:
                return effect.run(call)

        return h.call("loop", program)

    def interrupted():
        raise KeyboardInterrupt

    with Harness() as h:
        pay("finished", str)
        with pytest.raises(KeyboardInterrupt):
            pay("unknown", interrupted)
        h.advance("8d")
        pay("new", str)
        assert not h.call("loop", lambda agent: agent.effect.find("finished"))
        with pytest.raises(headwater.EffectUnknown):
            pay("unknown", str)


def test_an_own_loop_gets_the_error_and_the_note_expires_with_its_effect():
    def pay(cents, key="pay"):
        def program(agent):
            with agent.effect("pay", key=key) as effect:
                return effect.run(str, cents)

        return h.call("loop", program)

    with Harness() as h:
        assert pay(100) == pay(100) == "100"
        with pytest.raises(headwater.CodeMismatch, match="other arguments"):
            pay(900)
        h.advance("8d")
        pay(1, "other")
        assert not any("pay" in key for key in h.state("loop").tool_contexts["headwater.effects"])


def losing_a_reply(books, end, **members):
    def charge():
        books.append("charge")
        raise TimeoutError

    def step(self, agent):
        try:
            with agent.effect("charge", key="charge") as effect:
                effect.run(charge)
        except TimeoutError:
            pass
        return end

    def refund(self, agent):
        if agent.effect.find("charge"):
            with agent.effect("refund", key="refund") as effect:
                effect.run(books.append, "refund")

    members = {name: refund if each is True else each for name, each in members.items()}
    return type("Order", (headwater.HostedAgent,), {"step": step, **members})


@pytest.mark.parametrize("was_made", [False, True])
@pytest.mark.parametrize(
    ("end", "clean_up", "status"),
    [
        (headwater.Done(7), None, "done"),
        (headwater.Failed("no"), None, "failed"),
        (headwater.Failed("no"), "on_failure", "failed"),
        (headwater.Wait(), None, "cancelled"),
        (headwater.Wait(), "on_cancel", "cancelled"),
    ],
)
def test_a_class_ends_only_once_its_effects_are_decided(end, clean_up, status, was_made):
    kind = losing_a_reply(books := [], end, **({clean_up: True} if clean_up else {}))
    with Harness(kind, retry=True) as h:
        h.start("o", kind=kind)
        if status == "cancelled":
            h.cancel("o")
        h.advance("5m")
        assert (h.status("o"), books) == ("stopped", ["charge"])
        h.call("o", lambda a: (a.effect.confirm if was_made else a.effect.withdraw)("charge"))
        h.start("o", kind=kind)
        h.advance("5m")
        assert h.status("o") == status
    assert books == ["charge", *["refund"] * bool(clean_up and was_made)]


def test_decide_effects_lets_a_class_end():
    def decide(self, agent, effects):
        for each in effects:
            agent.effect.confirm(each.key)

    with Harness(kind := losing_a_reply([], headwater.Done(7), decide_effects=decide)) as h:
        h.start("o", kind=kind)
        assert h.result("o") == 7


@pytest.mark.parametrize("spelling", CALLS)
@pytest.mark.parametrize(("second", "status"), [(100, "done"), (900, "paused")])
def test_a_confirmed_key_takes_no_other_arguments_either(spelling, second, status):
    class LosingBank(list):
        def append(self, cents):
            super().append(cents)
            raise TimeoutError

    kind = payer(paid := LosingBank(), CALLS[spelling])
    kind.decide_effects = lambda _, agent, __: agent.effect.confirm("pay", 100)
    with Harness(kind, retry=True) as h:
        h.start("p", kind=kind, task=[100, second])
        h.advance("1m")
        assert (h.status("p"), paid) == (status, [100])


@pytest.mark.parametrize("is_async", [False, True])
def test_a_confirmed_key_ignores_what_its_call_may_have_changed(is_async):
    def pay(cents, books):
        books.append(cents)
        raise TimeoutError

    def ask(cents, books):
        def program(agent):
            with agent.effect("pay", key="pay") as effect:
                return effect.run(pay, cents, books)

        async def async_program(agent):
            async with agent.effect("pay", key="pay") as effect:
                return await effect.run(pay, cents, books)

        return h.call("loop", async_program if is_async else program)

    with Harness() as h:
        with pytest.raises(TimeoutError):
            ask(100, [])
        h.call("loop", lambda agent: agent.effect.confirm("pay", "receipt"))
        assert ask(100, [100]) == ask(100, [100, 5]) == "receipt"
        with pytest.raises(headwater.CodeMismatch, match="other arguments"):
            ask(900, [])
