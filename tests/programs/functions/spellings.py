"""The ways to write one `Function`. They make the same calls, and must leave the same books."""

import re
from dataclasses import fields, replace

from tests.programs.functions.source import InlineWriter, suite
from tests.programs.language import UNCHECKED, Call, Function, Part, parts_of


class _SplittingWriter(InlineWriter):
    """Each saga, call and `undo` line has its own function. Its callers pass on a `Failed`."""

    def run(self, name, lines, expression):
        lines, call = self.define(f"make_{name}", [*lines, f"return await {expression}"], [name])
        return super().run(name, lines, call)

    def undo(self, name, lines, saga):
        lines, call = self.define(f"owe_{name}", lines, [f"saga{saga}", "got"], is_async=False)
        return [*lines, call]

    def saga(self, body, saga):
        block = super().saga(body, saga)
        lines, call = self.define(f"purchase{next(self.numbers)}", block, [])
        if not any(each.strip().startswith(("return Failed", "return failure")) for each in block):
            return [*lines, f"await {call}"]
        check = suite("if failure is not None:", ["return failure"])
        return [*lines, f"failure = await {call}", *check]


class HelperWriter(_SplittingWriter):
    """The functions are at the top of the module, and take the context."""

    plan, plan_of_task = "memo.plan", "memo=copy(memo)"
    parameters = ("ctx", "shop", "memo")

    def module(self, body):
        return super().module(["memo = SimpleNamespace()", *body])

    def define(self, name, lines, variables, *, is_async=True):
        call = f"{name}({', '.join([*self.parameters, *variables])})"
        self.definitions.append(suite(f"{'async ' if is_async else ''}def {call}:", lines))
        return [], call


class RenamingWriter(HelperWriter):
    """Helpers again, since the context's name could only matter where it is passed on."""

    def module(self, body):
        names = {"ctx": "flow", "shop": "store", "got": "reply", r"saga(?=\d)": "deal"}
        return _renamed(super().module(body), names | {"memo": "saga", "failure": "outcome"})


class MethodWriter(HelperWriter):
    """An object holds the context. Each call is a method of a supplier, whose name differs."""

    parameters = ("self", "shop", "memo")

    def module(self, body):
        run = suite("async def run(self, shop):", ["memo = SimpleNamespace()", *body])
        methods = [line for each in [*self.definitions, run] for line in each]
        members = suite("def __init__(self, ctx):", ["self.ctx = ctx"])
        members += _renamed(methods, {"ctx": "self.ctx"})
        main = suite("async def body(ctx, shop):", ["return await Order(ctx).run(shop)"])
        return [*suite("class Order:", members), *main]

    def define(self, name, lines, variables, *, is_async=True):
        lines, call = super().define(name, lines, variables, is_async=is_async)
        return lines, "self." + call.replace("self, ", "")

    def operands(self, invocation):
        name = invocation.function_name("post")
        method = _forwarding(invocation, f"{name}(self, *given)", "self.name, *given")
        supplier = suite("class Supplier:", [f"name = {invocation.name!r}", *method])
        return supplier, f"Supplier().{name}, {invocation.arguments}", _bound_check(invocation)


class ClosureWriter(_SplittingWriter):
    """Local functions capture the context. Each call is one too, and captures its UUID."""

    def operands(self, invocation):
        """Only arguments identify it, so the values that a deploy changes are passed."""
        name = invocation.function_name(f"post_{invocation.name}")
        first, *captured = invocation.arguments.split(", ")
        passed = ", ".join([repr(invocation.name), "first", *captured[:1]])
        closure = _forwarding(invocation, f"{name}(first, *rest)", passed)
        return closure, ", ".join([name, first, *captured[1:]]), _bound_check(invocation)


class LambdaWriter(InlineWriter):
    """Each call is a lambda that captures its arguments, unless its function's name matters."""

    def operands(self, invocation):
        if invocation.how == UNCHECKED or invocation.name in self.renamed_calls:
            return super().operands(invocation)
        name = invocation.name
        # A lambda reads its variables late, so each has its own.
        lines = [f"for_{name} = [{name!r}, {invocation.arguments}]"]
        return lines, f"lambda: shop.api({name!r})(*for_{name})", _bound_check(invocation)

    @property
    def renamed_calls(self):
        return {each.name for each in parts_of(self.function, Call) if each.change == "rename"}


class TaskWriter(InlineWriter):
    """Each call of an async function runs in its own task, which is awaited at once."""

    def run(self, name, lines, expression):
        if not self.function.is_async:
            return super().run(name, lines, expression)
        lines, call = self.define(f"make_{name}", [*lines, f"return await {expression}"], [name])
        return super().run(name, lines, f"create_task({call})")


class ContextManagerWriter(InlineWriter):
    """A generator opens each saga, and a `finally` clause is the exit of a class."""

    def module(self, body):
        block = suite("async with ctx.saga() as saga:", ["yield saga"])
        manager = ["@asynccontextmanager", *suite("async def transaction(ctx):", block)]
        return [*manager, *super().module(body)]

    def saga(self, body, saga):
        return super().saga(body, saga, "transaction(ctx)")

    def try_finally(self, body, clean_up):
        methods = suite("async def __aenter__(self):", [])
        methods += suite("async def __aexit__(self, *raised):", ["nonlocal plan", *clean_up])
        return [*suite("class CleanUp:", methods), *suite("async with CleanUp():", body)]


SPELLINGS = {
    "inline": InlineWriter,
    "helper": HelperWriter,
    "task": TaskWriter,
    "context-manager": ContextManagerWriter,
    "lambdas": LambdaWriter,
    "closures": ClosureWriter,
    "methods": MethodWriter,
    "other-names": RenamingWriter,
}


def source_of(function, *, is_new):
    return SPELLINGS[function.spelling](function, is_new, function.permits).source()


def spelled(value, spelling):
    """A case or a part of one, with all its functions in this spelling."""
    if isinstance(value, tuple):
        return tuple(spelled(each, spelling) for each in value)
    if not isinstance(value, Part):
        return value
    parts = {each.name: spelled(getattr(value, each.name), spelling) for each in fields(value)}
    if isinstance(value, Function):
        parts["spelling"] = spelling
    return replace(value, **parts)


def _forwarding(invocation, signature, arguments):
    """A function that calls the bank, and is async if the bank's is."""
    call = f"{invocation.api}({arguments})"
    if invocation.is_async:
        return suite(f"async def {signature}:", [f"return await {call}"])
    return suite(f"def {signature}:", [f"return {call}"])


def _bound_check(invocation):
    """A check gets the arguments of its call, and these lack the name."""
    return f"partial(shop.check, {invocation.name!r})"


def _renamed(lines, names):
    """Replaces variables, but no attributes or texts. Each key of `names` is a pattern."""
    for old, new in names.items():
        lines = [re.sub(rf"(?<![\w.']){old}(?![a-z_])", new, each) for each in lines]
    return lines
