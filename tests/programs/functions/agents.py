"""Hosts generated functions, and connects their calls to the bank."""

import asyncio
import linecache
import random
import re
import time
import uuid
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cache, partial
from itertools import count
from types import SimpleNamespace

import headwater
from headwater.producer.effects.blocks import running_call
from tests.programs.bank import Account, Answer, Refused, Request
from tests.programs.functions.spellings import source_of
from tests.programs.language import (
    IDEMPOTENT,
    QUERY,
    UNCHECKED,
    Await,
    Call,
    Function,
    Gather,
    Parallel,
    Reordered,
    Try,
    parts_of,
)

ALTERED = "altered"


class Rejected(Exception):
    """No call declares it."""


@dataclass
class FunctionAccount(Account):
    parent: FunctionAccount | None = None
    gather: Gather | None = None
    """The statement that has spawned it."""
    epoch: int = 0
    turn: int = 0
    """Of its latest run."""
    errors: int = 0
    errors_at: Counter = field(default_factory=Counter)
    is_cancelled: bool = False
    cancelled_at: int | None = None
    """The number of answers when its cancellation returned."""
    waits: set = field(default_factory=set)
    """The sites at which its state has waited."""
    passed: set = field(default_factory=set)
    """The waits that have returned."""
    rewound: set = field(default_factory=set)
    """The sites that had an answer at its last restore."""
    refunds: set = field(default_factory=set)
    """The sites of the refunds that were begun."""
    is_abandoned: bool = False
    is_copy: bool = False
    reports: dict = field(default_factory=dict)
    """What `gather` has returned for each child."""
    children: dict = field(default_factory=dict)
    lookups: dict = field(default_factory=dict)
    """By site, the epoch that has looked it up. That voids the calls of earlier epochs."""
    release: str = "old"
    """Then "deployed", "new" from its first run, and "rolled back"."""
    changed_turns: set = field(default_factory=set)
    """The turns that came to the deploy's change before the deploy."""
    may_pause: bool = False
    earlier: set = field(default_factory=set)
    """The waits before the change. A crash can take a turn that came to it back to one of them."""
    must_pause: bool = False
    may_replan: bool = False
    """Whether the deploy has changed a query, so that later calls may get another answer."""
    redone: set = field(default_factory=set)
    """The turns whose idempotent calls may be made anew, with other arguments."""
    may_have_redrawn: bool = False
    """Whether such a turn was restored again. Its new UUID then meets a start with the old one."""
    allowed: set = field(default_factory=set)
    """The keys of the calls that a person has allowed after a restore or a fork."""
    has_erred: bool = False
    """Whether it has come to a mistake for which it may stop."""
    seen: dict = field(default_factory=dict)
    """By site, what the first run saw at a mistake."""
    names: set = field(default_factory=set)
    """Each site, with the names under which its call was made."""
    questions: list = field(default_factory=list)
    """The sites at which the operator has answered by a shared name, since the last restore."""

    @property
    def has_diverged(self):
        """A function that gets `Cancelled` at the change may still come to all its records."""
        has_finally = any(each.catches == "finally" for each in parts_of(self.program, Try))
        return self.must_pause and not (self.is_cancelled and (has_finally or self.swallows))

    @property
    def swallows(self):
        return any(t.catches == "Cancelled" and not t.reraises for t in parts_of(self.program, Try))

    @property
    def may_lack_records(self):
        """A restore does not bring back an ended turn's calls, if any was undone since."""
        turns = (int(site.partition("/")[0]) for site in self.refunds)
        is_undone = bool(self.redone) and min(self.redone) <= max(turns, default=-1)
        return is_undone or self.may_have_redrawn

    def last(self, site):
        return next((a for a in reversed(self.answers) if a.request.site == site), None)

    def copy(self, version):
        return FunctionAccount(
            **vars(super().copy(version)), release=self.release, may_pause=self.may_pause,
            changed_turns={*self.changed_turns}, redone={*self.redone}, allowed={*self.allowed},
            passed={*self.passed}, rewound={*self.rewound}, refunds={*self.refunds},
            errors_at=self.errors_at.copy(), is_copy=True, may_have_redrawn=self.may_have_redrawn,
            has_erred=self.has_erred, names={*self.names},
        )  # fmt: skip


def wait_of(state):
    """The name of the statement at whose line a state waits, or None."""
    file, _, line = (
        state.tool_contexts.get("headwater.function", {}).get("waits_at", ":0").partition(":")
    )
    return linecache.getline(file, int(line)).partition("# ")[2].strip() or None


async def group(*branches):
    async with asyncio.TaskGroup() as tasks:
        for each in branches:
            tasks.create_task(each)


IMPORTS = (
    Refused, Rejected, group, asyncio.gather, asyncio.create_task, asynccontextmanager,
    contextmanager, copy, partial, SimpleNamespace, asyncio, random, time, uuid,
)  # fmt: skip
GLOBALS = {each.__name__: each for each in IMPORTS} | {
    name: getattr(headwater, name) for name in ("AGAIN", "Cancelled", "Failed", "Limit")
}


class Functions:
    """The kinds of one case. `on_moment` is called wherever a strike can come."""

    def __init__(self, root, bank, stage, on_moment):
        self.bank, self.stage, self.on_moment = bank, stage, on_moment
        self.parts = {each.name: each for each in parts_of(root, Call | Await | Gather)}
        changed = [*parts_of(root, Reordered), *(c for c in parts_of(root, Call) if c.change)]
        self.changed = changed[0] if changed else None
        self.kinds = {each: self._host(each, n) for n, each in enumerate(parts_of(root, Function))}
        self.kind, self.counter = self.kinds.get, count()

    def _host(self, function, number):
        @cache
        def release(is_new):
            text = source_of(function, is_new=is_new)
            file = f"generated{hash(text)}.py"
            linecache.cache[file] = len(text), None, text.splitlines(keepends=True), file
            names = GLOBALS | {"__name__": "generated", "DAY": timedelta(seconds=self.stage.day_s)}
            exec(compile(text, file, "exec"), names)
            return names["body"]

        def plain(ctx):
            self.on_moment()
            shop = Shop(self, ctx)
            return release(shop.is_new)(ctx, shop)

        async def awaited(ctx):
            return await plain(ctx)

        body = awaited if function.is_async else plain
        body.__name__ = f"function{number}"
        return headwater.function(body, max_attempts=function.max_attempts)

    def decide(self, agent, effect, account):
        """A call without `check=` needs a person, and its function is named after it. Any
        other does only after a restore or a fork, when its check cannot rule out another UUID.
        """
        is_asked = effect.key in self.stage.hw.locate(agent.agent_id).reason  # or a check decides
        if "_unchecked" not in effect.name and is_asked and (account.is_rewound or account.is_copy):
            account.allowed.add(effect.key)
            agent.effect.withdraw(effect.key)
        if not (name := re.search(r"\w+(?=_unchecked)", effect.name)):
            return
        if receipt := _look_up(agent, account, f"{effect.step}/{name[0]}"):
            agent.effect.confirm(effect.key, receipt)
        else:
            agent.effect.withdraw(effect.key)


def _look_up(agent, account, site):
    account.lookups[site] = max(agent.epoch, account.lookups.get(site, 0))
    if made := account.posting(site):  # a crash may have lost the version at which it was made
        account.answers[account.answers.index(made)] = replace(
            made, version=min(made.version, agent.version)
        )
    return made and made.receipt


class Shop:
    """What one run of a function calls, and what it shows to the judge."""

    def __init__(self, functions, ctx):
        self.functions, self.bank, self.parts = functions, functions.bank, functions.parts
        self.agent, self.name, self.turn = (
            headwater.current_agent(),
            ctx.agent_id,
            ctx.data.get("turn", 0),
        )
        account = self.account = self.bank.accounts[self.name]
        self.epoch, account.epoch = self.agent.epoch, max(account.epoch, self.agent.epoch)
        if (wait := wait_of(self.agent.state)) and self.is_current:
            account.waits.add(self.site(wait))
        if self.is_current:
            account.turn = self.turn
        if account.release == "deployed" and self.is_current:
            account.release = "new"
            self._expect_deploy(is_waiting=bool(wait) and self.site(wait) not in account.earlier)
        self.passed, self.ctx = set(), ctx
        self.shown = dict(self.agent.state.data)
        self.is_new = account.release == "new"
        self.check = self.find_async if account.program.is_async else self.find

    def _expect_deploy(self, *, is_waiting):
        """The guide's table is about a waiting turn. Any other may be amid the change."""
        account, changed = self.account, self.functions.changed
        if max(account.changed_turns, default=-1) < self.turn:
            return
        is_exact = is_waiting and not account.is_rewound and self.name == "trip"
        if isinstance(changed, Reordered):
            if account.is_cancelled and changed.second.how == IDEMPOTENT:
                is_exact = False  # `Cancelled` may have come at this call, whose result was lost
            account.may_pause = not (is_exact and account.posting(self.site(changed.second.name)))
        elif changed.diverges:
            account.may_pause, account.may_replan = True, changed.feeds and not is_exact
            # After a sibling's refusal, the function comes to its wait without this task.
            is_beside = self._is_in_branch(changed) and not all(a.receipt for a in account.answers)
            is_lost = account.is_cancelled and account.errors_at[self.site(changed.name)]
            if (is_beside or is_lost) and changed.how == QUERY:
                is_exact, account.may_replan = False, changed.feeds
            account.must_pause = is_exact and bool(
                account.last(self.site(changed.name))
                or (changed.change == "insert" and not self._is_in_branch(changed))
            )
        elif changed.change == "arguments" and changed.how != QUERY:
            # Despite its key, an effect without a result keeps its arguments.
            account.may_pause = not is_exact or self._is_in_branch(changed)
        if account.program.spelling == "task" and any(parts_of(account.program, Parallel)):
            # The deploy adds, removes or moves a task, so a later one may get another number.
            account.may_pause = True

    def _is_in_branch(self, call):
        return call in parts_of(tuple(parts_of(self.account.program, Parallel)), Call)

    @property
    def is_current(self):
        return self.epoch == self.account.epoch

    def site(self, name):
        return f"{self.turn}/{name}"

    def require(self, condition, problem):
        if self.is_current and not condition:
            self.bank.problems.append(f"{self.name} {problem}")

    # Calls.

    def api(self, name, change=""):
        """The called function. Most have the same name, and each turn has equal calls."""
        call, stage = self.parts[name.removeprefix("refund_")], self.functions.stage
        how = call.how if name == call.name else call.undo

        def plain(*given):
            self.functions.on_moment()
            stage.travel()
            return self._post(call, how, *given[:3])

        async def awaited(*given):
            self.functions.on_moment()
            for _ in range(call.ticks):
                await asyncio.sleep(0)
            await stage.travel_async()
            return self._post(call, how, *given[:3])

        def edited(*given):
            return original(*given)

        original = awaited if self.account.program.is_async and call.ticks else plain
        function = edited if change == "edit" else original
        stem = "complete" if self.account.program.method_for(call) == "model" else "post"
        stem = f"{name}_unchecked" if how == UNCHECKED else stem
        function.__name__ = f"{stem}2" if change == "rename" else stem
        return function

    def _post(self, call, how, name, plan, reference=None):
        account, site = self.account, self.site(name)
        if self.epoch < (
            account.epoch if how in (IDEMPOTENT, QUERY) else account.lookups.get(site, 0)
        ):
            raise ConnectionError(f"{site} is void, since it is a late call of epoch {self.epoch}")
        self.require(not account.has_diverged, f"has diverged, and still calls {site}")
        if call.alters and name == call.name:
            reference = self._alter(call, reference)
        account.names.add((site, running_call.get(None)))
        request = Request(site, how, call.refusals, plan=plan, reference=reference)
        is_allowed = f"{running_call.get(None)}@{self.turn}" in account.allowed
        if name != call.name:
            account.refunds.add(site)
            request = replace(request, refusals=0, undoes=self.site(call.name))
        elif self.turn in account.redone and (last := account.last(site)):
            request = replace(request, refusals=0 if last.receipt else 999)
            if how == IDEMPOTENT and last.receipt and last.request.reference != reference:
                self.require(is_allowed, f"made {site} again with a new UUID")
        elif how == IDEMPOTENT and _look_up(self.agent, account, site):
            is_detour = site in account.rewound and account.is_cancelled
            made = account.posting(site).request
            is_same = made.reference == reference and (made.plan == plan or is_allowed)
            self.require(is_same or is_detour, f"made {site} twice, with other arguments")
        try:
            return (
                self._ask_model(name, request)
                if how == QUERY
                else self.bank.post(self.name, self.agent.version, request)
            )
        except ConnectionError:
            account.errors += 1
            account.errors_at[site] += 1
            raise
        finally:
            self.functions.on_moment()

    def _alter(self, call, argument):
        """Returns the idempotency key, which the argument holds."""
        self.errs()
        if call.alters == "data":
            self.ctx.data[self.site(call.name)] = True
        else:
            (argument if call.alters == "argument" else self.ctx.messages).append(ALTERED)
        return argument[0]

    async def slow_quote(self):
        await asyncio.sleep(0.02)

    def _ask_model(self, name, request):
        self.bank.may_fail(name, is_after=False)
        plan = f"plan {len(self.bank.story)}"
        self.account.answers.append(Answer(request, plan, self.agent.version, 0))
        self.bank.story.append(
            f"{self.name} at version {self.agent.version}: {request.site} -> {plan}"
        )
        self.bank.may_fail(name, is_after=True)
        return plan

    def find(self, name, *_):
        return _look_up(self.agent, self.account, self.site(name))

    async def find_async(self, *given):
        return self.find(*given)

    def work(self, name):
        """An error after a swallowed `Cancelled` undoes the sagas, which a rerun may then enter."""
        account, had_erred = self.account, self.account.has_erred
        account.errors += 1
        account.has_erred |= account.is_cancelled and account.swallows
        self.bank.may_fail(name, is_after=False)
        account.errors -= 1
        account.has_erred = had_erred

    def kinds(self, name):
        return map(self.functions.kind, self.parts[name].children)

    # What the function sees, in each replay.

    def comes_to_change(self):
        if not self.is_new:
            self.account.changed_turns.add(self.turn)
            self.account.earlier = self.account.earlier | self.passed

    def got(self, name, result):
        answers = [a.receipt for a in self.account.answers if a.request.site == self.site(name)]
        known = (
            answers if self.turn in self.account.redone or self.account.may_replan else answers[-1:]
        )
        self.require(result in known, f"got {result} for {self.site(name)}, not {known}")
        return result

    def errs(self):
        self.account.has_erred = True

    def alterations(self, name, argument):
        return ALTERED in (*argument, *self.ctx.messages) or self.site(name) in self.ctx.data

    def saw(self, name, value):
        if self.is_current:
            first = self.account.seen.setdefault(self.site(name), value)
            self.require(value == first, f"saw {first} at {name}, and {value} in a rerun")

    def saw_clock(self, name, value):
        if self.functions.stage.sees_clock:
            self.saw(name, value)

    def published(self, name, value):
        shown = self.shown.get(self.site(name), value)
        is_right = value == shown or self.account.is_cancelled  # a clean-up may show anything
        self.require(is_right, f"has published {shown} at {name}, and continues with {value}")

    def waited(self, name, answer, days):
        wait = self.parts[name]
        self.account.passed.add(self.site(name))
        self.passed.add(self.site(name))
        self.require(answer == (None if wait.days else self.site(name)), f"got {answer} at {name}")
        self.require(
            days >= wait.days or self.turn in self.account.redone, f"left {name} after {days} days"
        )

    def spawned(self, name, ids):
        account, gather = self.account, self.parts[name]
        self.require(
            account.children.setdefault(self.site(name), ids) == ids, f"spawned {name} twice"
        )
        for child, function in zip(ids, gather.children, strict=True):
            self.bank.accounts.setdefault(
                child, FunctionAccount(function, parent=account, gather=gather)
            )

    def gathered(self, name, ids, outcomes):
        self.account.passed.add(self.site(name))
        self.passed.add(self.site(name))
        if self.is_current:
            self.account.reports.update(zip(ids, outcomes, strict=True))
