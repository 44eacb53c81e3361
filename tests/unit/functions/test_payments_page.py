"""The rules of docs/effects.md, tried on that page's own program."""

import re
import sys
from textwrap import indent
from types import ModuleType

import pytest

import headwater
from headwater.testing import Harness
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/effects.md").read_text(encoding="utf-8")
PROGRAM, SHIPPING, GATHERING, TEST = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)
UNDO = "saga.undo(refund, receipt, check=find_refund)"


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
    bank = load('    return "sold"', last, more="def ship():\n    return 'shipped'\n")
    lose_first_reply(bank, "ship")
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.send("p", True, topic="approval")
        harness.cancel("p")
        assert (harness.status("p"), bank.balance()) == ("cancelled", 0)


@pytest.mark.parametrize(("shipment", "balance"), [("shipped", 30), (None, 0)])
def test_a_shipment_after_the_saga_is_refunded_only_if_it_was_not_made(load, shipment, balance):
    bank = load('    return "sold"', indent(SHIPPING, "    "))
    bank.ship = bank.find_shipment = lambda _: shipment
    bank.SoldOut = LookupError
    lose_first_reply(bank, "ship")
    with Harness(bank.purchase, retry=True) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.send("p", True, topic="approval")
        harness.cancel("p")
        assert (harness.status("p"), bank.balance()) == ("cancelled", balance)


def test_a_cancelled_parent_refunds_its_finished_children(load):
    parent = "@headwater.function\nasync def parent(ctx):\n"
    spawns = "children = [await ctx.spawn(purchase, each) for each in (10, 20, 500)]\n"
    bank = load('return "sold"', "return receipt", parent + indent(spawns + GATHERING, "    "))
    with Harness(bank.parent, bank.purchase) as harness:
        harness.start("p", kind=bank.parent)
        harness.send(harness.agents(waiting_for="approval")[0], True, topic="approval")
        harness.cancel("p")
        assert (harness.status("p"), len(bank.refunds), bank.balance()) == ("cancelled", 2, 0)


@pytest.mark.parametrize(("later_effects", "balance"), [(False, 60), (True, 30)])
def test_a_fork_from_before_the_charge(load, later_effects, balance):
    bank = load()
    with Harness(bank.purchase) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.hw.fork("p", 1, "fork", later_effects=later_effects)
        harness.start("fork", kind=bank.purchase)
        assert bank.balance() == balance


def test_a_fork_inside_the_saga_refunds_the_same_charge(load):
    bank = load()
    with Harness(bank.purchase) as harness:
        harness.start("p", kind=bank.purchase, task=30)
        harness.hw.fork("p", harness.hw.get("p").version, "fork")
        harness.start("fork", kind=bank.purchase)
        harness.advance("2d")
        assert bank.balance() == -30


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
        harness.send("p", True, topic="approval")
        harness.advance("1m")
        assert (harness.status("p"), bank.balance()) == expected
