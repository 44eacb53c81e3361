"""The rules of docs/effects.md, tried on that page's own program."""

import re
import sys
from textwrap import indent
from types import ModuleType

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/effects.md").read_text(encoding="utf-8")
PROGRAM, SHIPPING, GATHERING, _, TEST = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)
UNDO = "saga.undo(refund, receipt, check=find_refund)"
END = "    return receipt\n\n\nif __name__"


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Imports the program with one replacement. A clean-up reads its source file."""

    def edited(old="", new="", more=""):
        assert old in PROGRAM
        (path := tmp_path / "paying.py").write_text(code := PROGRAM.replace(old, new) + more)
        monkeypatch.setitem(sys.modules, "paying", module := ModuleType("paying"))
        exec(compile(code, path, "exec"), vars(module))
        return module

    return edited


def lose_first_reply(bank, name):
    real, calls = getattr(bank, name), []

    def call(*args):
        calls.append(result := real(*args))
        if len(calls) == 1:
            raise TimeoutError
        return result

    setattr(bank, name, call)


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("setdefault(reference,", "setdefault(len(charges),"),
        (", check=find_refund", ""),
        ("check=find_refund", "idempotent=True"),
        (UNDO, "pass"),
        ('headwater.Failed("not approved")', '"rejected"'),
    ],
)
def test_the_pages_test_finds_a_broken_program(load, old, new):
    bank = load(old, new, more=TEST)
    with pytest.raises((AssertionError, headwater.EffectUnknown)):
        bank.test_the_bank_keeps_only_approved_payments()


def test_a_cancellation_refunds_a_charge_whose_reply_was_lost(load):
    lose_first_reply(bank := load(), "charge")
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        assert (harness.status("p"), bank.balance()) == ("failing", 30)
        harness.cancel("p")
        assert (harness.status("p"), bank.balance()) == ("cancelled", 0)


def test_a_clean_up_stops_for_an_unknown_refund_until_it_is_decided(load):
    lose_first_reply(bank := load(", check=find_refund", ""), "refund")
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.cancel("p")
        harness.advance("1h")
        assert harness.status("p") == "stopped"
        harness.call("p", lambda agent: agent.effect.confirm(agent.effect.pending()[0].key))
        harness.start("p", kind=bank.purchase)
        assert (harness.status("p"), bank.balance()) == ("cancelled", 0)


def test_a_cancellation_during_the_last_call_refunds_the_charge(load):
    last = '        await ctx.run(ship, check=lambda: "shipped")\n'
    bank = load(END, last + "if __name__", more="def ship():\n    return 'shipped'\n")
    lose_first_reply(bank, "ship")
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.send("p", True, topic="approval")
        harness.cancel("p")
        assert (harness.status("p"), bank.balance()) == ("cancelled", 0)


@pytest.mark.parametrize(("shipment", "balance"), [("shipped", 30), (None, 0)])
def test_a_shipment_after_the_saga_is_refunded_only_if_it_was_not_made(load, shipment, balance):
    bank = load(END, indent(SHIPPING, "    ") + "if __name__")
    bank.ship = bank.find_shipment = lambda _: shipment
    bank.SoldOut = LookupError
    lose_first_reply(bank, "ship")
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.send("p", True, topic="approval")
        harness.cancel("p")
        assert (harness.status("p"), bank.balance()) == ("cancelled", balance)


@pytest.mark.parametrize("has_faults", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("act", "expected"),
    [
        (lambda h, child: h.send(child, True, topic="approval"), ("done", 30)),
        (lambda h, child: h.send(child, False, topic="approval"), ("failed", 0)),
        (lambda h, _: h.advance("1h"), ("failed", 0)),
        (lambda h, _: h.cancel("p"), ("cancelled", 0)),
    ],
)
def test_a_parent_keeps_the_payments_of_all_its_children_or_none(load, act, expected, has_faults):
    parent = "@headwater.function\nasync def parent(ctx, amounts):\n"
    bank = load(more=parent + indent(GATHERING, "    "))

    def scenario(harness):
        bank.charges.clear()
        bank.refunds.clear()
        harness.start("p", kind=bank.parent, task=[10, 20])
        first, second = harness.agents(waiting_for="approval")
        harness.send(first, True, topic="approval")
        act(harness, second)
        assert (harness.status("p"), bank.balance()) == expected

    if has_faults:
        crash_at_every_point(scenario, bank.parent, bank.purchase, max_faults=3, samples=30)
    with Harness(bank.parent, bank.purchase) as harness:
        scenario(harness)


@pytest.mark.long
def test_a_cancellation_from_inside_the_charge_is_refunded_under_faults(load):
    real = (bank := load()).charge

    def scenario(harness):
        def charge(*args):
            receipt = real(*args)
            harness.hw.cancel("p")
            return receipt

        bank.charge, bank.charges, bank.refunds = charge, {}, []
        harness.start("p", kind=bank.purchase, task=30)
        harness.advance("1m")
        assert (harness.status("p"), len(bank.charges), bank.balance()) == ("cancelled", 1, 0)

    crash_at_every_point(scenario, bank.purchase, max_faults=3, samples=30)


@pytest.mark.parametrize(("later_effects", "balance"), [(False, 60), (True, 30)])
def test_a_fork_from_before_the_charge(load, later_effects, balance):
    bank = load()
    with Harness(bank.purchase) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.hw.fork("p", 1, "fork", later_effects=later_effects)
        harness.start("fork", kind=bank.purchase)
        assert bank.balance() == balance


@pytest.mark.parametrize(("answer", "expected"), [(True, ("stopped", 30)), (False, ("failed", 0))])
def test_a_fork_inside_the_saga_does_not_refund_the_originals_charge(load, answer, expected):
    bank = load()
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.hw.fork("p", harness.hw.get("p").version, "fork")
        harness.start("fork", kind=bank.purchase)
        harness.send("p", answer, topic="approval")
        harness.advance("2d")
        assert (harness.status("fork"), bank.balance()) == expected


def test_a_fork_from_before_the_saga_does_not_refund_with_an_idempotency_key(load):
    bank = load(UNDO, "saga.undo(refund, receipt, ctx.uuid(), idempotent=True)")
    refunds = {}
    bank.refund = lambda receipt, key: refunds.setdefault(key, receipt)
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.send("p", True, topic="approval")
        harness.hw.fork("p", 1, "fork")
        harness.start("fork", kind=bank.purchase)
        harness.advance("2d")
        assert (harness.status("p"), harness.status("fork"), refunds) == ("done", "stopped", {})


def test_a_fork_after_a_clean_up_charges_again_once_that_is_withdrawn(load):
    bank = load()
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.cancel("p")
        harness.hw.fork("p", harness.hw.get("p").version, "fork")
        harness.start("fork", kind=bank.purchase)
        assert harness.status("fork") == "stopped"
        harness.call("fork", lambda agent: agent.effect.withdraw("headwater.clean-up"))
        harness.start("fork", kind=bank.purchase)
        assert (harness.status("fork"), bank.balance()) == ("waiting", 30)


@pytest.mark.parametrize(("answer", "expected"), [(True, ("done", 30)), (False, ("paused", 0))])
def test_a_restore_of_a_finished_purchase_does_not_charge_again(load, answer, expected):
    bank = load()
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.send("p", answer, topic="approval")
        harness.hw.restore("p", 1)
        harness.start("p", kind=bank.purchase)
        [question] = harness.state("p").data["interrupts"]
        harness.send("p", True, topic=question["id"])
        harness.advance("1m")
        assert (harness.status("p"), bank.balance()) == expected
