"""Rule 3: a call takes the oldest unused record of its function with its key or its arguments."""

import asyncio
import sys
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from functools import partial
from types import ModuleType

import pydantic
import pytest

import headwater
from headwater.testing import Harness
from tests.support.delays import held_up
from tests.support.suppliers import SoldOut
from tests.unit.functions.books import Bank, deploy, running


def waiting_after(pay):
    async def work(ctx):
        receipt = await pay(ctx)
        await ctx.sleep("1h")
        return receipt

    return work


def redeployed(old, new, bank):
    """The status after a deploy from one payment to another, which must not be made."""
    with running(waiting_after(old)) as h:
        status = deploy(h, waiting_after(new), bank)
    assert len(bank.requests) == 1
    return status


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"key": "k"}, {"key": "k", "idempotent": True}),
        ({"key": "k", "idempotent": True}, {"key": "k"}),
        ({}, {"idempotent": True, "raises": SoldOut}),
        ({"idempotent": True}, {"check": lambda: None}),
        ({}, {"key": "k"}),
        ({"idempotent": True}, {"key": "k"}),
    ],
)
def test_a_call_whose_options_change_keeps_its_record(before, after, waits):
    def release(options):
        async def work(ctx):
            await ctx.run(bank.charge, **options)
            if waits:
                await ctx.sleep("1h")
            await ctx.run(bank.mail, idempotent=True)

        return work

    bank = Bank(down=["mail"])
    with running(release(before)) as h:
        assert (deploy(h, release(after), bank), bank.requests.count("charge")) == ("done", 1)


@pytest.mark.parametrize("keys", [[None] * 3, "abc", [None, "b", None]])
def test_equal_calls_take_their_records_oldest_first(function, keys):
    def release(keys):
        async def pay(ctx):
            return [await ctx.run(bank.quote, "tea", key=each) for each in keys]

        return waiting_after(pay)

    bank = Bank()
    with running(release([None] * 3), function) as h:
        deploy(h, release(keys), bank, function)
        assert h.result("o") == ["tea 1", "tea 2", "tea 3"]


def test_a_key_belongs_to_its_function_and_one_set_of_arguments(function):
    async def work(ctx):
        for call, amount in (bank.charge, 1), (bank.ship, 1), (bank.charge, 1), (bank.charge, 2):
            await ctx.run(call, amount, key="order-1")

    bank = Bank()
    with running(work, function) as h:
        assert (bank.requests, h.status("o") != "done") == (["charge", "ship"], True)
        assert "key" in str(h.errors[-1])


@dataclass
class DataclassClient:
    url: str


class ModelClient(pydantic.BaseModel):
    url: str
    _token: str = ""


@pytest.mark.parametrize("kind", [DataclassClient, ModelClient])
@pytest.mark.parametrize("wrap", [lambda c: c, lambda c: {"clients": [c]}], ids=["bare", "nested"])
def test_a_private_attribute_of_an_argument_does_not_count(kind, wrap):
    def look_up(_):
        client._token = "from the login"
        return bank.charge()

    def pay(ctx):
        return ctx.run(look_up, wrap(client))

    bank, client = Bank(), kind(url="shop")
    assert redeployed(pay, pay, bank) == "done"


def as_dataclass(module, **defaults):
    added = [(name, object, field(default=value)) for name, value in defaults.items()]
    cls = make_dataclass("Item", [("name", str), *added])
    cls.__module__ = module
    return cls


def as_model(module, **defaults):
    added = {name: (int | None, value) for name, value in defaults.items()}
    return pydantic.create_model("Item", __module__=module, name=(str, ...), **added)


@pytest.mark.parametrize("define", [as_dataclass, as_model])
@pytest.mark.parametrize(
    ("module", "defaults", "given", "status"),
    [
        ("shop.moved", {}, {}, "done"),
        ("shop", {"tax": None}, {}, "done"),
        ("shop.moved", {"tax": 7}, {"tax": 7}, "done"),
        ("shop", {"tax": 7}, {"tax": 19}, "paused"),
        ("shop", {}, {"name": "rice"}, "paused"),
    ],
)
def test_a_classes_module_and_default_fields_do_not_count(define, module, defaults, given, status):
    def paying(item):
        return lambda ctx: ctx.run(bank.charge, [item])

    bank, old = Bank(), define("shop")(name="tea")
    new = define(module, **defaults)(**{"name": "tea"} | given)
    assert redeployed(paying(old), paying(new), bank) == status


def test_a_reply_that_gains_an_optional_field_can_be_passed_on():
    def release(reply_class):
        def complete(conversation) -> reply_class:
            return reply_class(name=bank.quote())

        async def talk(ctx):
            conversation = ["plan my week"]
            for _ in range(2):
                conversation.append(await ctx.run(complete, conversation, idempotent=True))

        return waiting_after(talk)

    bank = Bank()
    with running(release(as_model("sdk"))) as h:
        assert deploy(h, release(as_model("sdk", citations=None)), bank) == "done"
    assert len(bank.requests) == 2


def test_a_lambda_below_a_wait_does_not_change_the_one_above():
    async def pay(ctx, order):
        await ctx.run(lambda: bank.charge(order))

    @headwater.function(kind="order")
    async def old(ctx, order):
        await pay(ctx, order)
        await ctx.sleep("1h")

    @headwater.function(kind="order")
    async def new(ctx, order):
        await pay(ctx, order)
        await ctx.sleep("1h")
        await ctx.run(lambda: bank.mail(order))

    bank = Bank()
    with Harness(old, retry=True) as h:
        h.start("o", kind=old, task="order-1")
        h.deploy(new)
        h.advance("2h")
        assert (h.status("o"), bank.requests) == ("done", ["charge", "mail"])


@pytest.mark.parametrize(
    ("change", "status"),
    [("layout", "done"), ("name", "paused"), ("text", "paused"), ("nested text", "paused")],
)
def test_a_lambda_is_the_set_of_its_names_and_texts(change, status):
    def paying(call):
        return lambda ctx: ctx.run(call)

    bank = Bank()
    calls = {
        "old": lambda: bank.charge({"to": "mill", "for": (lambda: "tea")()}),
        "layout": lambda: bank.charge({"for": (lambda: "tea")(), "to": (lambda: "mill")()}),
        "name": lambda: bank.refund({"to": "mill", "for": (lambda: "tea")()}),
        "text": lambda: bank.charge({"to": "dairy", "for": (lambda: "tea")()}),
        "nested text": lambda: bank.charge({"to": "mill", "for": (lambda: "rice")()}),
    }
    assert redeployed(paying(calls["old"]), paying(calls[change]), bank) == status


@pytest.mark.parametrize(
    ("captor", "status"), [("lambda", "paused"), ("outer lambda", "done"), ("def", "done")]
)
def test_only_a_lambdas_variables_of_the_calling_function_count(captor, status):
    def release(setting):
        async def pay(ctx):
            amount = setting

            def charge():
                return bank.charge(amount)

            if captor == "lambda":
                return await ctx.run(lambda: bank.charge(amount))
            return await ctx.run(charge if captor == "def" else lambda: bank.charge(setting))

        return pay

    bank = Bank()
    assert redeployed(release(30), release(40), bank) == status


class Payee:
    def __init__(self, name, bank):
        self.name, self.bank = name, bank

    def pay(self):
        return self.bank.charge(self.name)


async def by_lambda(ctx, bank, name):
    return await ctx.run(lambda: bank.charge(name), idempotent=True)


async def by_local_function(ctx, bank, name):
    def pay():
        return bank.charge(name)

    return await ctx.run(pay, idempotent=True)


async def by_method(ctx, bank, name):
    return await ctx.run(Payee(name, bank).pay, idempotent=True)


async def by_partial(ctx, bank, name):
    return await ctx.run(partial(bank.charge, name), idempotent=True)


async def by_default(ctx, bank, name):
    return await ctx.run(lambda to=name: bank.charge(to), idempotent=True)


@pytest.mark.parametrize("pay", [by_lambda, by_local_function, by_method, by_partial, by_default])
@pytest.mark.parametrize("varies", ["arrival", "creation"])
def test_parallel_tasks_in_another_order_keep_their_receipts(pay, varies):
    names = ["bakery", "dairy", "mill"]

    async def settle(ctx, name):
        await held_up(0.005 * names.index(name))
        return name, await pay(ctx, bank, name)

    async def pay_all(ctx):
        order = sorted(names) if varies == "arrival" else names
        return dict(await asyncio.gather(*(settle(ctx, each) for each in order)))

    bank = Bank()
    with running(waiting_after(pay_all)) as h:
        names.reverse()
        h.advance("2h")
        assert h.result("o") == {each: f"charge {each}" for each in names}
    assert len(bank.requests) == 3


def test_as_completed_gives_no_supplier_the_result_of_another():
    async def quote(ctx, name):
        return name, await by_lambda(ctx, bank, name)

    async def tender(ctx):
        arriving = asyncio.as_completed([quote(ctx, each) for each in "abcdefgh"])
        return dict([await each for each in arriving])

    bank = Bank()
    with running(waiting_after(tender), effects_wait="50ms") as h:
        h.advance("2h")
        assert h.status("o") == "paused" or h.result("o") == {e: f"charge {e}" for e in "abcdefgh"}


class Hotel(Payee):
    def pay(self):
        return self.bank.charge("room")


@pytest.mark.parametrize(("kind", "name"), [(Payee, "hotel"), (Hotel, "flight")])
def test_a_key_does_not_skip_the_method_of_another_object(kind, name):
    async def work(ctx):
        for each in Payee("flight", bank), kind(name, bank):
            await ctx.run(each.pay, key="trip-1")

    bank = Bank()
    with running(work) as h:
        assert (h.status("o") == "done") == (len(bank.entries) == 2)


@pytest.mark.parametrize(
    ("kind", "names", "status"),
    [
        (Payee, "aa", "done"),
        (Payee, (1, 2), "done"),
        (Payee, "ab", "paused"),
        (Hotel, "aa", "paused"),
    ],
)
def test_a_methods_object_counts_by_its_class_and_a_textual_name(kind, names, status):
    old, new = Payee(names[0], bank := Bank()), kind(names[1], bank)
    new.timeout = 30
    assert redeployed(lambda ctx: ctx.run(old.pay), lambda ctx: ctx.run(new.pay), bank) == status


def module_of(name, call, monkeypatch):
    module = ModuleType(name)
    module.call = call
    exec("def create(order):\n    return call(order)", vars(module))
    monkeypatch.setitem(sys.modules, name, module)
    return module


@pytest.mark.parametrize("former", ["deleted", "empty", "imports it"])
def test_a_function_that_moves_to_another_module_keeps_its_record(monkeypatch, former):
    bank = Bank()
    old, new = (module_of(name, bank.charge, monkeypatch) for name in ("billing", "payments"))
    with running(waiting_after(lambda ctx: ctx.run(old.create, 1))) as h:
        if former == "deleted":
            monkeypatch.delitem(sys.modules, "billing")
        elif former == "empty":
            del old.create
        else:
            old.create = new.create
        status = deploy(h, waiting_after(lambda ctx: ctx.run(new.create, 1)), bank)
        assert (status, bank.requests) == ("done", ["charge"])


@pytest.mark.parametrize("options", [{}, {"idempotent": True}, {"key": "order-1"}])
def test_a_namesake_from_another_module_does_not_take_the_record(monkeypatch, options):
    def release(*modules):
        async def work(ctx):
            for each in modules:
                await ctx.run(each.create, 1, **options)
            await ctx.run(bank.mail, idempotent=True)

        return work

    bank = Bank(down=["mail"])
    billing = module_of("billing", bank.charge, monkeypatch)
    stock = module_of("stock", bank.ship, monkeypatch)
    with running(release(billing)) as h:
        assert deploy(h, release(stock, billing), bank) == "paused"
    assert bank.requests == ["charge", "mail"]


def test_tasks_that_pass_their_lambdas_through_one_wrapper_keep_their_receipts():
    async def step(ctx, call):
        return await ctx.run(call, idempotent=True)

    async def pay(ctx, reference):
        return reference, await step(ctx, lambda: bank.charge(reference))

    def release(*references):
        async def work(ctx):
            receipts = await asyncio.gather(*(pay(ctx, each) for each in references))
            await ctx.sleep("1h")
            return dict(receipts)

        return work

    bank = Bank()
    with running(release("a", "b")) as h:
        deploy(h, release("b", "a"), bank)
        assert h.result("o") == {"a": "charge a", "b": "charge b"}


def test_a_closure_that_is_inserted_with_another_key_does_not_make_the_first_pay_twice():
    def release(*references):
        async def work(ctx):
            for reference in references:

                def pay():
                    return bank.charge(reference)  # noqa: B023 - it is called at once

                await ctx.run(pay, key=reference)
            await ctx.read(bank.quote)

        return work

    bank = Bank(down=["quote"])
    with running(release("a")) as h:
        assert deploy(h, release("new", "a"), bank) == "paused"
    assert bank.requests.count("charge") == 1


def test_an_undo_that_was_never_needed_does_not_take_the_record_of_an_equal_one():
    async def work(ctx):
        for item in ("tea", "sold out"):
            with suppress(SoldOut):
                async with ctx.saga() as saga:
                    saga.undo(bank.refund)
                    await ctx.run(bank.ship, item, raises=SoldOut)
        await ctx.sleep("1h")

    bank = Bank()
    with running(work) as h:
        assert (deploy(h, work, bank), bank.requests.count("refund")) == ("done", 1)


@pytest.mark.parametrize(("second", "status"), [("flight", "done"), ("hotel", "paused")])
def test_one_key_for_the_methods_of_objects_with_other_data_is_an_error(second, status):
    class Line:
        def __init__(self, item):
            self.item = item

        def book(self):
            self._token = "a token from the login"
            return bank.charge(self.item)

    async def work(ctx):
        for item in ("flight", second):
            await ctx.run(Line(item).book, key="call-1")

    bank = Bank()
    with running(work) as h:
        h.advance("1m")
        assert (h.status("o"), bank.requests) == (status, ["charge"])


def test_the_error_says_that_the_arguments_differ_from_those_of_a_call_that_may_be_left_out():
    def release(reference):
        async def work(ctx):
            await ctx.run(bank.charge, reference, idempotent=True)
            await ctx.sleep("1h")

        return work

    bank = Bank()
    with running(release(1)) as h:
        assert deploy(h, release(2), bank) == "paused"
        assert "only the arguments differ" in str(h.errors[-1])
