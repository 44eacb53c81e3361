"""A supplier for tests of functions, and a way to run one body as both forms."""

import functools

import headwater
from headwater.functions.replay import at_once

_AWAITED = "run", "read", "model", "produce", "sleep", "receive", "ask", "spawn", "gather", "stream"


class SoldOut(Exception):
    pass


class Supplier:
    """`log` has each booking and refund that took effect."""

    def __init__(self):
        self.log, self.is_down = [], set()

    def book(self, item):
        if item == "sold out":
            raise SoldOut(item)
        return self._make("book", item)

    def refund(self, item):
        return self._make("refund", item)

    def find_booking(self, item):
        return f"book {item}" if f"book {item}" in self.log else None

    def find_refund(self, item):
        return f"refund {item}" if f"refund {item}" in self.log else None

    def _make(self, verb, item):
        if (text := f"{verb} {item}") in self.is_down:
            raise ConnectionError("the supplier is down")
        self.log.append(text)
        return text

    async def reserve(self, ctx, saga, item):
        """Book an item, and register its refund."""
        await ctx.run(self.book, item, raises=SoldOut, check=self.find_booking)
        saga.undo(self.refund, item, check=self.find_refund)


class _Awaitable:
    def __init__(self, ctx):
        self._ctx = ctx

    def __getattr__(self, name):
        found = getattr(self._ctx, name)
        if name not in _AWAITED:
            return found

        async def call(*args, **options):
            return found(*args, **options)

        return call


def as_plain(body=None, /, **options):
    """`headwater.function` that hosts an async body as a plain function."""
    if body is None:
        return functools.partial(as_plain, **options)

    def plain(ctx, task):
        return at_once(body(_Awaitable(ctx), task))

    plain.__name__ = body.__name__
    return headwater.function(plain, **options)
