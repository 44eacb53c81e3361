"""A record that has gone to the wrong call pauses the agent."""

import uuid

import pytest
from pydantic_ai.messages import ModelRequest

from tests.unit.functions.books import Bank, deploy, running


class Account:
    def __init__(self, name):
        self.iban = name

    def debit(self):
        return self.iban


class SlottedAccount:
    __slots__ = ("iban", "number")

    def __init__(self, name):
        self.iban, self.number = [name], uuid.uuid5(uuid.NAMESPACE_OID, name)

    def debit(self):
        return self.iban[0]


def last_of(messages):
    return messages[-1]["content"]


def text_of(messages):
    return messages[0].parts[0].content


def by_lambda(ctx, name, **options):
    call = (lambda: "ab"[len("a") - 1]) if name == "a" else (lambda: "ab"[len("a") - 0])
    return ctx.run(call, **options)


def by_closure(ctx, name, **options):
    def debit():
        return account.debit()

    account = Account(name)
    return ctx.run(debit, **options)


CALLS = {
    "method": lambda ctx, name, **more: ctx.run(Account(name).debit, **more),
    "slots": lambda ctx, name, **more: ctx.run(SlottedAccount(name).debit, **more),
    "argument": lambda ctx, name, **more: ctx.read(Account.debit, Account(name), **more),
    "lambda": by_lambda,
    "closure": by_closure,
    "prompt": lambda ctx, name, **more: ctx.model(str, name, **more),
    "conversation": lambda ctx, name, **more: ctx.model(
        last_of, [{"content": "be brief"}, {"content": "hello"}, {"content": name}], **more
    ),
    "pydantic-ai": lambda ctx, name, **more: ctx.model(
        text_of, [ModelRequest.user_text_prompt(name)], **more
    ),
}


def release(call, order, *, has_keys=False):
    async def work(ctx):
        results = {}
        for name in order(ctx) if callable(order) else order:
            results[name] = await call(ctx, name, key=name if has_keys else None)
        await ctx.sleep("1h")
        return results

    return work


@pytest.mark.parametrize("advice", ["key", "since"])
@pytest.mark.parametrize("spelling", CALLS)
def test_swapped_calls_pause_and_the_advice_gives_each_its_record(spelling, advice):
    call, bank = CALLS[spelling], Bank()
    with running(release(call, "ab")) as h:
        assert deploy(h, release(call, "ba"), bank) == "paused"
        assert "Give both calls a key=" in h.hw.locate("o").reason
        mended = {
            "key": release(call, "ba", has_keys=True),
            "since": release(call, lambda ctx: "ba" if ctx.since("order") else "ab"),
        }
        assert (deploy(h, mended[advice], bank), h.result("o")) == ("done", {"a": "a", "b": "b"})


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("spelling", ["method", "prompt"])
def test_a_call_whose_record_an_inserted_one_has_taken_is_not_made_again(spelling, has_keys):
    async def inserted(ctx):
        await call(ctx, "b", key="b" if has_keys else None)
        await ctx.sleep("1h")
        await ctx.run(bank.mail)
        await ctx.sleep("1m")
        await call(ctx, "a", key="a" if has_keys else None)

    call, bank = CALLS[spelling], Bank()
    with running(release(call, "a")) as h:
        assert deploy(h, inserted, bank) == "paused"
        assert "fits the record" in h.hw.locate("o").reason


@pytest.mark.parametrize("spelling", ["method", "prompt"])
def test_a_changed_fingerprint_alone_is_harmless(spelling):
    with running(release(call := CALLS[spelling], "ab")) as h:
        assert deploy(h, release(call, "cd"), Bank()) == "done"
        assert h.result("o") == {"c": "a", "d": "b"}


def test_a_client_may_count_through_the_same_numbers_in_a_new_process(function):
    class Client:
        def __init__(self, requests):
            self.requests = requests

        def poll(self):
            self.requests += 1

    def polling(client):
        async def work(ctx):
            for _ in range(6):
                await ctx.run(client.poll)
                await ctx.sleep("10m")

        return work

    with running(polling(Client(3)), function) as h:
        assert deploy(h, polling(Client(1)), Bank(), function) == "done"
