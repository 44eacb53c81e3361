"""Writes a `Function` as Python, before its deploy or after it. `shop` is a `Shop`."""

from dataclasses import dataclass, field, replace
from itertools import count

from tests.programs.language import (
    CHECKED,
    IDEMPOTENT,
    QUERY,
    TIMER,
    UNCHECKED,
    VARYING,
    Await,
    Belated,
    Call,
    Fail,
    Function,
    Gather,
    Look,
    Notice,
    Parallel,
    Reordered,
    Saga,
    Try,
    Work,
    parts_of,
)

PLAIN_FORMS = {
    "async ": "",
    "await ": "",
    "asynccontextmanager": "contextmanager",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
}


def suite(head, lines):
    return [head, *(f"    {each}" for each in lines or ["pass"])]


@dataclass(frozen=True)
class Invocation:
    """The operands of a call of the bank or the model, or of a refund's `saga.undo`."""

    name: str
    how: str
    arguments: str
    """Those after the name."""
    is_async: bool
    change: str | None = None
    """What the deploy has done to a call. None for a refund."""

    @property
    def api(self):
        change = "" if self.change is None else f", {self.change!r}"
        return f"shop.api({self.name!r}{change})"

    def function_name(self, usual):
        """The operator finds an unchecked call by its function's name."""
        name = f"{self.name}_unchecked" if self.how == UNCHECKED else usual
        return f"{name}2" if self.change == "rename" else name


@dataclass
class InlineWriter:
    """Writes one function with all its statements. `saga` is the number of sagas around one."""

    function: Function
    is_new: bool
    permits: int
    definitions: list = field(default_factory=list)
    """What precedes the function in its module, as one list of lines for each definition."""
    numbers: count = field(default_factory=count)
    """For the names of the functions around sagas, which no deploy changes."""
    late_undos: list | None = None
    """Collects the `undo` lines within a `Belated`."""

    plan = "plan"
    """The variable with the model's last answer."""
    plan_of_task = "plan=plan"
    """The parameter by which a parallel task gets its own copy of it."""

    def source(self):
        lines = [
            f"{self.plan} = None",
            "ctx.messages.append(shop.turn)",
            "ctx.data['turn'] = shop.turn + 1",
            *self.block(self.function.body, 0),
            f"return AGAIN if shop.turn < {self.function.turns - 1} else [shop.name, ctx.messages]",
        ]
        text = "\n".join(self.module(lines)) + "\n"
        if not self.function.is_async:
            for awaited, plain in PLAIN_FORMS.items():
                text = text.replace(awaited, plain)
        return text

    # What the other spellings override.

    def module(self, body):
        definitions = [line for each in self.definitions for line in each]
        return [*definitions, *suite("async def body(ctx, shop):", body)]

    def define(self, name, lines, variables, *, is_async=True):
        """Moves lines into a function. Returns what must precede its call, and that call."""
        head = f"{'async ' if is_async else ''}def {name}():"
        return suite(head, ["nonlocal plan", *lines]), f"{name}()"

    def operands(self, invocation):
        """Returns what must precede a call, its function and arguments, and its check."""
        given = f"{invocation.api}, {invocation.name!r}, {invocation.arguments}"
        return [], given, "shop.check"

    def run(self, name, lines, expression):
        return [*lines, f"got = await {expression}"]

    def undo(self, name, lines, saga):
        return lines

    def saga(self, body, saga, opening="ctx.saga()"):
        limit = f"Limit(shop.name + '{saga}', concurrency=99), " * self.function.limits_sagas
        return suite(f"async with {limit}{opening} as saga{saga + 1}:", self.block(body, saga + 1))

    def try_finally(self, body, clean_up):
        return [*suite("try:", body), *suite("finally:", clean_up)]

    # Statements.

    def unlimited(self):
        return replace(self, permits=0)

    def limited(self, lines):
        limit = f"async with Limit(shop.name, concurrency={self.permits}):"
        return suite(limit, lines) if self.permits else lines

    def task(self, statements, saga):
        if self.function.limits != "tasks":
            return self.block(statements, saga)
        return self.limited(self.unlimited().block(statements, saga))

    def block(self, statements, saga):
        return [line for each in statements for line in self.statement(each, saga)]

    def statement(self, statement, saga):
        match statement:
            case Call() | Reordered():
                yield from self.calls(list(parts_of(statement, Call)), saga)
            case Saga(body):
                yield from self.saga(body, saga)
            case Belated(body):
                writer = replace(self, late_undos=[])
                yield from ["receipts = {}", *writer.block(body, saga), *writer.late_undos]
            case Look():
                yield from self.look(statement)
            case Try():
                yield from self.attempt(statement, saga)
            case Notice():
                yield from self.notice(statement, saga)
            case Parallel(branches, by):
                # A task may outlive the statement, so it binds its variables now.
                given = self.plan_of_task + f", saga{saga}=saga{saga}" * bool(saga)
                for n, each in enumerate(branches):
                    yield from suite(f"async def branch{n}({given}):", self.task(each, saga))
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

    def attempt(self, attempt, saga):
        body = self.block(attempt.body, saga)
        writer = self if self.function.limits == "all calls" else self.unlimited()
        if attempt.catches == "finally":  # the same calls on each way that leads there
            clean_up = [f"{self.plan} = None", *writer.block(attempt.handler, 0)]
            return self.try_finally(body, clean_up)
        star = "*" * any(each.by == "group" for each in parts_of(attempt.body, Parallel))
        handler = writer.block(attempt.handler, saga) + ["raise"] * attempt.reraises
        return [*suite("try:", body), *suite(f"except{star} {attempt.catches}:", handler)]

    def notice(self, notice, saga):
        name, variables = notice.call.name, [f"saga{saga}"] if saga else []
        lines, call = self.define(f"before_{name}", self.block(notice.body, saga), variables)
        yield from lines
        yield f"failure = await {call}"
        yield from self.calls([notice.call], saga)
        yield from suite("if failure is not None:", ["return failure"])

    def look(self, look):
        yield "shop.errs()"
        if look.source == TIMER:
            yield "quote = create_task(ctx.read(shop.slow_quote))"
            yield f"shop.saw({look.name!r}, len((await asyncio.wait([quote], timeout=0.001))[0]))"
            yield "await quote"
        elif look.publishes:
            yield f"ctx.publish(**{{shop.site({look.name!r}): (seen := {VARYING[look.source]})}})"
            yield f"shop.published({look.name!r}, seen)"
        else:
            yield f"shop.saw_clock({look.name!r}, {VARYING[look.source]})"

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
        topic = repr(wait.topic) if wait.topic else f"shop.site({name!r})"
        given = timeout if wait.how == "sleep" else f"{topic}, timeout={timeout}"
        if wait.question:
            given = f"{name!r}, {wait.question!r}, timeout={timeout or repr('300d')}"
        yield "began = ctx.now()"
        yield f"got = await ctx.{wait.how}({given})  # {name}"
        yield f"shop.waited({name!r}, getattr(got, 'payload', got), (ctx.now() - began) / DAY)"

    def calls(self, calls, saga):
        """Recorded values are identified by their order, so the deploy leaves them in place."""
        for each in calls:
            key = VARYING.get(each.varies, "ctx.uuid()" if each.how == IDEMPOTENT else None)
            yield from ["shop.errs()"] * bool(each.varies)
            yield f"{each.name} = [{key}]" if each.alters else f"{each.name} = {key}"
        if len(calls) > 1 or calls[0].change:
            yield "ctx.random()"  # raises in a `finally` through which a wait unwinds
            yield "shop.comes_to_change()"
        for each in reversed(calls) if self.is_new else calls:
            if each.change == "since" and self.is_new:
                yield from suite("if ctx.since('deploy'):", list(self.call(each, saga)))
            elif each.exists(is_new=self.is_new):
                yield from self.call(each, saga)

    def call(self, call, saga):
        name, change = call.name, call.change * self.is_new
        is_async = self.function.is_async and call.ticks > 0
        arguments = f"{self.plan}, {name}" + ", 'more'" * (change == "arguments")
        arguments += f", {name}" * bool(call.varies or call.alters)  # a closure captures the first
        lines, given, check = self.operands(Invocation(name, call.how, arguments, is_async, change))
        how = IDEMPOTENT if change == "idempotent" else call.how
        options = _options(how, check, name if call.has_key or change == "key" else None)
        expression = f"ctx.{self.function.method_for(call)}({given}, raises=Refused{options})"
        yield from self.limited(self.run(name, lines, expression))
        yield f"{self.plan} = " * call.feeds + f"shop.got({name!r}, got)"
        if call.alters:
            yield f"shop.saw({name!r}, shop.alterations({name!r}, {name}))"
        if saga and call.how != QUERY:
            refund = Invocation(f"refund_{name}", call.undo, "got", is_async)
            lines, given, check = self.operands(refund)
            options = _options(call.undo, check, name if call.has_key else None)
            lines = self.undo(name, [*lines, f"saga{saga}.undo({given}{options})"], saga)
            if self.late_undos is None:
                yield from lines
            else:
                yield f"receipts[{name!r}] = got"
                self.late_undos.extend([f"got = receipts[{name!r}]", *lines])


def _options(how, check, key):
    option = {CHECKED: f", check={check}", IDEMPOTENT: ", idempotent=True"}.get(how, "")
    return f"{option}, key={key!r}" if key else option
