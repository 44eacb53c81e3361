"""Writes a `Function` as Python, before its deploy or after it. `shop` is a `Shop`."""

from tests.programs.language import (
    CHECKED,
    IDEMPOTENT,
    QUERY,
    Await,
    Call,
    Fail,
    Gather,
    Parallel,
    Reordered,
    Saga,
    Try,
    Work,
    parts_of,
)


def source_of(function, *, is_new):
    writer = _Writer(is_new, function.limits_sagas, function.permits, function.limits)
    lines = [
        "plan = None",
        "ctx.messages.append(shop.turn)",
        "ctx.data['turn'] = shop.turn + 1",
        *writer.block(function.body, 0),
        f"return AGAIN if shop.turn < {function.turns - 1} else [shop.name, ctx.messages]",
    ]
    text = "\n".join(_suite("async def body(ctx, shop):", lines)) + "\n"
    return text if function.is_async else text.replace("async ", "").replace("await ", "")


def _suite(head, lines):
    return [head, *(f"    {each}" for each in lines or ["pass"])]


class _Writer:
    """`saga` is the number of sagas around a statement."""

    def __init__(self, is_new, limits_sagas, permits=0, limits="calls"):
        self.is_new, self.permits, self.limits = is_new, permits, limits
        self.limits_sagas = limits_sagas

    def unlimited(self):
        return _Writer(self.is_new, self.limits_sagas)

    def limited(self, lines):
        limit = f"async with Limit(shop.name, concurrency={self.permits}):"
        return _suite(limit, lines) if self.permits else lines

    def task(self, statements, saga):
        if self.limits != "tasks":
            return self.block(statements, saga)
        return self.limited(self.unlimited().block(statements, saga))

    def block(self, statements, saga):
        return [line for each in statements for line in self.statement(each, saga)]

    def statement(self, statement, saga):
        match statement:
            case Call() | Reordered():
                yield from self.calls(list(parts_of(statement, Call)), saga)
            case Saga(body):
                limit = f"Limit(shop.name + '{saga}', concurrency=99), " * self.limits_sagas
                head = f"async with {limit}ctx.saga() as saga{saga + 1}:"
                yield from _suite(head, self.block(body, saga + 1))
            case Try(body, handler, catches, reraises):
                star = "*" * any(each.by == "group" for each in parts_of(body, Parallel))
                yield from _suite("try:", self.block(body, saga))
                writer = self if self.limits == "all calls" else self.unlimited()
                if catches == "finally":  # the same calls on each way that leads there
                    yield from _suite("finally:", ["plan = None", *writer.block(handler, 0)])
                else:
                    yield from _suite(
                        f"except{star} {catches}:",
                        writer.block(handler, saga) + ["raise"] * reraises,
                    )
            case Parallel(branches, by):
                # A task may outlive the statement, so it binds its variables now.
                given = "plan=plan" + f", saga{saga}=saga{saga}" * bool(saga)
                for n, each in enumerate(branches):
                    yield from _suite(f"async def branch{n}({given}):", self.task(each, saga))
                yield f"await {by}({', '.join(f'branch{n}()' for n in range(len(branches)))})"
            case Await() | Gather():
                yield from self.wait(statement)
            case Work(name):
                yield f"shop.work({name!r})"
            case Fail(how):
                yield {
                    "returns": "return Failed('no')",
                    "rejects": "raise Rejected",
                    "raises": "raise OSError('a bug')",
                }[how]

    def wait(self, wait):
        """The comment tells the judge where an agent waits."""
        name, timeout = wait.name, f"{wait.days} * DAY" if wait.days else None
        if isinstance(wait, Gather):
            yield f"ids = [await ctx.spawn(kind) for kind in shop.kinds({name!r})]"
            yield f"shop.spawned({name!r}, ids)"
            options = f"timeout={timeout}, cancel_rest={wait.cancel_rest}"
            yield f"got = await ctx.gather(ids, {options})  # {name}"
            yield f"shop.gathered({name!r}, ids, got)"
            return
        given = timeout if wait.how == "sleep" else f"shop.site({name!r}), timeout={timeout}"
        yield "began = ctx.now()"
        yield f"got = await ctx.{wait.how}({given})  # {name}"
        yield f"shop.waited({name!r}, getattr(got, 'payload', got), (ctx.now() - began) / DAY)"

    def calls(self, calls, saga):
        """Recorded values are identified by their order, so the deploy leaves them in place."""
        for each in calls:
            yield f"{each.name} = {'ctx.uuid()' if each.how == IDEMPOTENT else None}"
        if len(calls) > 1 or calls[0].change:
            yield "ctx.random()"  # raises in a `finally` through which a wait unwinds
            yield "shop.comes_to_change()"
        for each in reversed(calls) if self.is_new else calls:
            if each.change == "since" and self.is_new:
                yield from _suite("if ctx.since('deploy'):", list(self.call(each, saga)))
            elif each.exists(is_new=self.is_new):
                yield from self.call(each, saga)

    def call(self, call, saga):
        name, change = call.name, call.change * self.is_new
        given = f"{name!r}, plan, {name}" + ", 'more'" * (change == "arguments")
        key = f", key={name!r}" * call.has_key
        options = f"raises=Refused{_options(call.how)}{key}"
        run = [f"got = await ctx.run(shop.api({name!r}, {change!r}), {given}, {options})"]
        yield from self.limited(run)
        yield "plan = " * call.feeds + f"shop.got({name!r}, got)"
        if saga and call.how != QUERY:
            refund = repr(f"refund_{name}")
            yield f"saga{saga}.undo(shop.api({refund}), {refund}, got{_options(call.undo)}{key})"


def _options(how):
    return ", idempotent=True" * (how in (IDEMPOTENT, QUERY)) + ", check=shop.check" * (
        how == CHECKED
    )
