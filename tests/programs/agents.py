"""Hosted agents that run a `Program` as its author would write it from the manual."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import headwater
from headwater import Done, Failed, HostedAgent, Wait
from tests.programs.bank import Account, Refused, Request
from tests.programs.language import (
    IDEMPOTENT,
    KEYED,
    QUERY,
    Child,
    Consult,
    Fail,
    NextStep,
    Pay,
    Refund,
    Serve,
    Sleep,
    Together,
    Work,
)  # fmt: skip

MAX_ATTEMPTS = 4


class Leave(BaseException):
    """Ends the step with a value."""


class GiveUp(BaseException):
    pass


class Agents:
    """The classes of one case. `stage` gives the length of a day, and `consult`."""

    def __init__(self, bank, stage):
        self.bank, self.stage, self.kinds = bank, stage, {}

    def kind(self, program):
        """Also makes those of its children."""
        if program not in self.kinds:
            name = f"Program{len(self.kinds)}"
            self.kinds[program] = type(name, (HostedAgent,), self._members(program))
            for each in _within(program.body, Child):
                self.kind(each.program)
        return self.kinds[program]

    def decide(self, agent, effect, account):
        """Confirm or withdraw an unknown effect, as the bank's books say."""
        if made := account.posting(site_of(effect, agent.state.data.get("run", 0))):
            return agent.effect.confirm(effect.key, made.receipt)
        return agent.effect.withdraw(effect.key)

    def _members(self, program):
        def method(name):
            async def awaited(hosted, agent, *args):
                try:
                    return await getattr(Attempt(self, program, hosted, agent), name)(*args)
                except Leave as leave:
                    return leave.args[0]

            def plain(hosted, agent, *args):
                try:
                    awaited(hosted, agent, *args).send(None)
                except StopIteration as stop:
                    return stop.value

            return awaited if program.is_async else plain

        names = ["step", *["decide_effects"] * program.decides]
        names += ["on_failure"] * bool(program.clean_up)
        return {name: method(name) for name in names} | {
            "max_attempts": MAX_ATTEMPTS,
            "continues_after_clean_up": program.clean_up == "continues",
        }


def _within(statements, kinds):
    for each in statements:
        yield from (
            [each] if isinstance(each, kinds) else _within(getattr(each, "handler", ()), kinds)
        )


def site_of(effect, run):
    """The bank's name for a recorded effect."""
    name = effect.name.removesuffix(" again")
    return name if name.startswith("undo") else f"{run}/{name}"


def reset(state, run):
    """Begin the program again. Its open calls stay open."""
    kept = {name: state.data[name].copy() for name in ("open", "answered") if name in state.data}
    state.data = {**kept, "run": run}
    state.step += 1


class Attempt:
    """One call of a hook. It runs the statements from the last `NextStep` on."""

    def __init__(self, agents, program, hosted, agent):
        self.agents, self.bank, self.program = agents, agents.bank, program
        self.hw, self.agent, self.name = hosted.hw, agent, agent.agent_id
        self.account = self.bank.accounts.setdefault(self.name, Account(program))
        data = agent.state.data.copy()
        self.run, self.bookings = data.get("run", 0), data.get("bookings", {})
        self.known, self.refused = data.get("known", {}), data.get("refused", [])
        self.keys, self.unknown = {}, set()

    # The same code serves both kinds of session.

    @asynccontextmanager
    async def entered(self, block):
        if self.program.is_async:
            async with block as value:
                yield value
        else:
            with block as value:
                yield value

    async def result_of(self, value):
        return await value if self.program.is_async else value

    def change(self):
        return self.entered(self.agent.change())

    # The hooks.

    async def step(self):
        await self.take_messages()
        body, at = self.program.body, self.agent.state.data.get("at", 0)
        if at > len(body):
            return Done({"run": self.run, "bookings": self.bookings})
        end = next((n for n in range(at, len(body)) if isinstance(body[n], NextStep)), len(body))
        try:
            await self.block(body[at:end])
        except GiveUp:
            end = len(body)
        async with self.change() as state:
            state.data.update(at=end + 1, bookings=self.bookings, refused=self.refused, known={})
            lowers = end < len(body) and body[end].lowers and state.step
            state.step = 0 if lowers else state.step + 1
        return None

    async def take_messages(self):
        async with self.change() as state:
            data = state.data
            data.pop("refunds", None)
            for message in state.inbox.take():
                if message.topic == "order":
                    order, is_deferred = message.payload
                    self.account.requests[order].add(message.id)
                    if is_deferred:
                        data.setdefault("open", []).append([order, state.inbox.defer(message)])
                    else:
                        _reply(state, order, message)
                elif message.topic == "approve" and data.get("open"):
                    _reply(state, *data["open"].pop(0))
                elif message.topic == "go":
                    data[f"go {data.get('serves')}"] = True
                elif message.topic == "children":
                    data[message.payload["agent_id"].removeprefix(self.name)] = message.payload

    async def decide_effects(self, effects):
        for effect in effects:
            if not effect.unused:
                await self.result_of(self.agents.decide(self.agent, effect, self.account))

    async def on_failure(self):
        async with self.change() as state:
            sites = list(state.data.setdefault("refunds", sorted(self.account.standing())))
        for site in sites:
            await self.call(
                f"undo {site}", Request(f"undo {site}", self.program.undoes, undoes=site)
            )
        if self.program.clean_up == "continues":
            async with self.change() as state:
                reset(state, self.run + 1)
                state.then(Done())

    # Statements.

    async def block(self, statements):
        for each in statements:
            await {
                Pay: self.pay, Together: self.together, Refund: self.refund, Work: self.work,
                Sleep: self.sleep, Serve: self.serve, Child: self.child, Fail: self.fail,
                Consult: self.consult,
            }[type(each)](each)  # fmt: skip

    def key(self, name, how):
        is_numbered = self.program.clean_up == "continues"
        if how not in (KEYED, IDEMPOTENT):
            return None
        return f"{self.run}/{name}" if is_numbered and not name.startswith("undo") else name

    async def call(self, name, request):
        bank, agent = self.bank, self.agent

        def post(_site):
            return bank.post(agent.agent_id, agent.version, request)

        async def post_async(site):
            await asyncio.sleep(0)
            await self.agents.stage.travel_async()
            return post(site)

        def post_plainly(site):
            self.agents.stage.travel()
            return post(site)

        key, is_idempotent = self.key(name, request.how), request.how in (IDEMPOTENT, QUERY)
        block = agent.effect(name, key=key, idempotent=is_idempotent)
        async with self.entered(block) as effect:
            self.keys[name] = effect.key
            function = _Opaque(post_async if self.program.is_async else post_plainly)
            return await self.result_of(effect.run(function, request.site))

    async def outcome(self, name, request):
        """The receipt, or None for a refusal. `known` has those that a wait would forget."""
        if (label := name + "'" * request.is_retry) in self.known:
            return self.known[label]
        try:
            receipt = await self.call(name, request)
        except Refused:
            receipt = None
            if request.how not in (IDEMPOTENT, QUERY):
                self.unknown.add(name)
        if receipt is None or self.key(name, request.how) is None:
            self.known[label] = receipt
        return receipt

    async def withdraw(self, name):
        if name in self.unknown:
            self.unknown.remove(name)
            await self.result_of(self.agent.effect.withdraw(self.keys[name]))

    async def book(self, pay, *, is_retry=False):
        site = f"{self.run}/{pay.name}"
        request = Request(site, pay.how, pay.refusals, is_retry, because=tuple(self.refused))
        # A repetition may begin at a change between the two tries, and so take one for the other.
        has_change = any(_within(pay.handler, (Sleep, Child)))
        receipt = await self.outcome(pay.name + " again" * (is_retry and has_change), request)
        if receipt and pay.how != QUERY:
            self.bookings[site] = receipt
        if pay.withdraws == "first":
            await self.withdraw(pay.name)
        return [] if receipt else [site]

    async def pay(self, pay):
        if refused := await self.book(pay):
            self.refused += refused
            await self.block(pay.handler)
            if pay.withdraws == "last" or pay.then == "retry":
                await self.withdraw(pay.name)
            if pay.then == "give up":
                raise GiveUp
            if pay.then == "retry":
                await self.book(pay, is_retry=True)

    async def together(self, together):
        if self.program.is_async:
            bookings = map(self.book, together.payments)
            outcomes = await asyncio.gather(*bookings, return_exceptions=True)
        else:
            outcomes = [await self.book(each) for each in together.payments]
        for error in (each for each in outcomes if isinstance(each, BaseException)):
            raise error
        if refused := [site for each in outcomes for site in each]:
            self.refused += refused
            await self.block(together.handler)

    async def refund(self, refund):
        if self.bookings.pop(site := f"{self.run}/{refund.of}", None):
            own, because = f"{self.run}/{refund.name}", tuple(self.refused)
            await self.outcome(refund.name, Request(own, refund.how, undoes=site, because=because))

    async def work(self, work):
        self.bank.may_fail(work.name, is_after=False)

    async def leave(self, following, *, by_then=False, **data):
        """A step that returns forgets its refusals and its results without a key, so store them."""
        for name in sorted(self.unknown):
            await self.withdraw(name)
        async with self.change() as state:
            state.data.update(known=self.known, **data)
            if by_then:
                state.then(following)
        raise Leave(None if by_then else following)

    async def sleep(self, sleep):
        length = timedelta(seconds=sleep.days * self.agents.stage.day_s)
        until = self.agent.state.data.get(sleep.name) or self.agent.now() + length
        if self.agent.now() < until:
            await self.leave(Wait("*", until), by_then=sleep.by_then, **{sleep.name: until})

    async def serve(self, serve):
        if f"go {serve.name}" not in self.agent.state.data:
            await self.leave(Wait(), serves=serve.name)

    async def child(self, child):
        suffix = f"/{self.run}/{child.name}"
        report, name = self.agent.state.data.get(suffix), self.name + suffix
        if report is not None and report["error"] is None:
            return
        account = self.bank.accounts.setdefault(name, Account(child.program))
        if report and account.is_given_up:  # a retry would get the same error
            return
        if report is not None and report["agent_id"] == name:
            if not self.account.is_rewound:  # else the child may be running again
                self.bank.check_cleaned(name, report["error"])
            account.is_mended = True
        async with self.change() as state:
            state.data["known"] = self.known
            state.data.pop(suffix, None)
            state.spawn(name, kind=self.agents.kind(child.program), retry=True)
        await self.leave(Wait())

    async def fail(self, fail):
        if self.account.is_mended:
            return
        if fail.how == "raises":
            raise OSError("it is not mended")
        await self.leave(Failed("it is not mended"), by_then=fail.how == "then")

    async def consult(self, consult):
        hw = headwater.AsyncClient(self.hw) if self.program.is_async else self.hw
        await self.agents.stage.consult(self, hw, consult)


class _Opaque:
    """A client of the bank: as for an SDK's, only the arguments are inputs of its calls."""

    def __init__(self, function):
        self.function = function

    def __call__(self, site):
        return self.function(site)


def _reply(state, order, call):
    state.inbox.reply(call, f"reply to {order}")
    state.data.setdefault("answered", []).append(order)
