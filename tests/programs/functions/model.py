"""What docs/functions.md allows a function to leave in the bank. Nothing here uses Headwater.

The model runs the function once, without faults or replay, over the bank's last answers. Where a
cancellation, a failed sibling or the deploy could have come, it tries both courses.
"""

from dataclasses import dataclass, field, replace

from tests.programs.bank import WrongAccounts
from tests.programs.language import (
    IDEMPOTENT,
    QUERY,
    Await,
    Belated,
    Call,
    Fail,
    Gather,
    Look,
    Notice,
    Parallel,
    Reordered,
    Saga,
    Try,
    Work,
)

CANCELLED, REFUSED, REJECTED = "Cancelled", "Refused", "Rejected"
RETURNED, ABORTED, BUG = "returned", "aborted by a sibling", "bug"
CLEAN_UP_ATTEMPTS = 5


def check_course(name, account, status, *, may_be_cut, ahead, named):
    """Raises unless some course leads to these books and this status. It need not come to
    the sites `ahead`. A saga may keep the sites `named` if their `undo` line comes late.
    """
    untried, best = [[]], (-1, "")
    while untried:
        course = Course(account, untried, may_be_cut, ahead, named)
        try:
            return course.check(status)
        except WrongAccounts as error:
            best = max(best, (len(course.before), str(error)), key=lambda each: each[0])
    raise WrongAccounts(f"{name} is {status}, and in the closest course {best[1]}")


def require(condition, problem):
    if not condition:
        raise WrongAccounts(problem)


@dataclass
class Task:
    past: set = field(default_factory=set)
    """The sites that precede its next call."""
    owed: set = field(default_factory=set)
    """The refunds that precede its next call outside of `finally`."""
    plan: str | None = None
    saga: list | None = None
    clause: str = ""
    """What the handler that it is in catches, or "finally"."""
    is_branch: bool = False
    is_cut: bool = False
    """Whether its agent is cancelled, or has no attempts left."""


class Course:
    """Each statement returns the set of exceptions that leave it."""

    def __init__(self, account, untried, may_be_cut, ahead, named):
        self.account, self.untried, self.may_be_cut = account, untried, may_be_cut
        self.choices, self.chosen = untried.pop(), 0
        self.order = {
            a.request.site: n
            for n, a in enumerate(account.answers)
            if a.receipt and a.request.how != QUERY
        }
        self.before, self.waits, self.inserted = {}, set(), set()
        self.is_deployed, self.ahead, self.named = account.release != "old", ahead, named

    def either(self):
        if self.chosen == len(self.choices):
            self.untried.append([*self.choices, True])
            self.choices.append(False)
        self.chosen += 1
        return self.choices[self.chosen - 1]

    def is_cut(self, task):
        task.is_cut = task.is_cut or (self.may_be_cut and self.either())
        return task.is_cut

    def check(self, status):
        task, raised = Task(), set()
        for turn in range(self.account.program.turns):
            if raised or self.is_cut(task):
                break
            self.turn, task.plan = turn, None
            raised = self.block(self.account.program.body, task)
        require(
            not (extra := self.order.keys() - self.before - self.ahead),
            f"it does not make {sorted(extra)}",
        )
        require(self.account.waits <= self.waits, f"it does not wait at {self.account.waits}")
        ends = ("cancelled", "failed") if self.is_cut(task) else ("failed" if raised else "done",)
        require(status in ends, f"it is {ends[0]}")

    def block(self, statements, task):
        return next(filter(None, (self.statement(each, task) for each in statements)), set())

    def statement(self, statement, task):
        match statement:
            case Await(name) | Gather(name):
                self.proceed(task)
                site = f"{self.turn}/{name}"
                # Another handler can wait if the function has swallowed `Cancelled` before.
                is_late = task.clause and task.is_cut and self.either()
                if task.clause in ("finally", CANCELLED) or is_late:
                    self.waits.add(site)
                    require(site in self.account.passed, f"{site} returns")
                    return set()
                self.waits |= set() if task.is_cut else {site}
                require(self.is_cut(task) or site in self.account.passed, f"{site} returns")
                return {CANCELLED} if task.is_cut else set()
            case Look():
                return set()
            case Work():
                return (
                    {BUG} if self.account.errors and self.is_cut(task) and self.either() else set()
                )
            case Fail(how):
                require(how != "raises" or self.is_cut(task), "it has a bug")
                return {{"returns": RETURNED, "rejects": REJECTED, "raises": BUG}[how]}
        methods = {
            Call: self.call,
            Reordered: self.reordered,
            Saga: self.saga,
            Belated: self.belated,
            Try: self.attempt,
            Notice: self.notice,
            Parallel: self.parallel,
        }
        return methods[type(statement)](statement, task)

    def proceed(self, task):
        if task.clause != "finally":
            task.past = task.past | task.owed

    def post(self, site, past):
        require(site in self.order, f"it also makes {site}")
        late = sorted(each for each in past if self.order[each] > self.order[site])
        if site in self.account.rewound:  # made before the deploy, and so before any call it adds
            late = [each for each in late if each.replace("refund_", "") not in self.inserted]
        most_errors = max(self.account.errors_at.values(), default=0)
        is_ahead = "refund_" in site and most_errors >= CLEAN_UP_ATTEMPTS
        require(
            not late or (self.may_be_cut and (is_ahead or site in self.account.rewound)),
            f"{site} comes after {late}",
        )
        self.before[site] = past

    def interruption(self, task):
        """Handlers and `finally` make their calls in any case."""
        if task.clause:
            return set()
        if task.is_branch and self.either():
            return {ABORTED}
        return {CANCELLED} if self.is_cut(task) else set()

    def call(self, call, task):
        account, site = self.account, f"{self.turn}/{call.name}"
        if not call.exists(is_new=bool(call.change) and self.is_deployed and self.either()):
            return set()
        self.proceed(task)
        answer = account.last(site)
        is_recorded = task.is_cut and site in account.rewound and self.either()
        if not is_recorded and (raised := self.interruption(task)):
            if site in self.order.keys() - self.ahead:
                require(self.may_lack_outcome(call, site, task), f"it does not make {site}")
                self.post(site, task.past)
            return raised
        require(answer, f"it also calls {site}")
        if not answer.receipt:
            return {REFUSED}
        may_differ = account.may_replan or self.turn in account.redone or is_recorded
        require(answer.request.plan == task.plan or may_differ, f"{site} gets {task.plan}")
        if call.how == QUERY:
            task.plan = answer.receipt if call.feeds else task.plan
            return set()
        self.post(site, task.past)
        if account.cancelled_at is not None and self.order[site] >= account.cancelled_at:
            task.is_cut = True  # it may have been under way
        is_changed = self.is_deployed and call.change
        if is_changed in ("insert", "since") and self.turn in account.changed_turns:
            self.inserted.add(site)
        else:
            task.past = task.past | {site}
        loses_undo = is_changed == "remove" and site in account.rewound and self.either()
        if task.saga is not None and task.clause != "finally" and not loses_undo:
            task.saga.append(site)
        return set()

    def may_lack_outcome(self, call, site, task):
        """An effect that has begun gets its outcome. Only outside a saga may a clean-up give up on
        an idempotent one, or leave out one that followed a restored version.
        """
        if call.how != IDEMPOTENT or task.saga is not None or not self.may_be_cut:
            return False
        return self.account.errors_at[site] >= CLEAN_UP_ATTEMPTS or site in self.account.rewound

    def reordered(self, pair, task):
        """One release may make the payments, and the other their refunds."""
        calls, past = (pair.first, pair.second), task.past
        first, second = calls[:: -1 if self.is_deployed and self.either() else 1]
        was_cut, raised = task.is_cut, self.call(first, task)
        if not raised and self.is_deployed and second.how == IDEMPOTENT:
            task.is_cut = was_cut  # the clean-up repeats it, if the other release had begun it
        raised = raised or self.call(second, task)
        if self.is_deployed:
            self.before |= dict.fromkeys(task.past - past, past)
        return raised

    def saga(self, saga, task):
        outer, booked = task.saga, []
        task.saga = booked
        raised = self.block(saga.body, task)
        task.saga = outer
        if raised <= {RETURNED} and self.is_cut(task) and not (task.clause and self.either()):
            raised = {CANCELLED}
        if (raised == {RETURNED} and outer is not None) or not raised:
            ([] if outer is None else outer).extend(booked)
        elif raised & {REFUSED, CANCELLED}:
            task.past = task.past | self.undo(booked, task)
        elif (refunds := self.undo(booked, task)) and REJECTED in raised:
            task.owed = task.owed | refunds
        return raised

    def belated(self, belated, task):
        saga, booked = task.saga, []
        task.saga = booked
        raised = self.block(belated.body, task)
        task.saga = saga
        if raised:
            require(self.named.issuperset(booked), f"it keeps {booked}, and does not say so")
        else:
            saga.extend(booked)
        return raised

    def undo(self, booked, task):
        refunds = {site: site.replace("/", "/refund_") for site in booked}
        for site in reversed(booked):
            later = {refunds[each] for each in booked if site in self.before[each]}
            self.post(refunds[site], task.past | {site} | later)
        return set(refunds.values())

    def attempt(self, attempt, task):
        raised, outer = self.block(attempt.body, task), task.clause
        if attempt.catches not in {*raised, "finally"}:
            return raised
        task.clause = attempt.catches
        task.plan = None if task.clause == "finally" else task.plan
        own = self.block(attempt.handler, task)
        task.clause = outer
        return raised if attempt.reraises and not own else own | (raised - {attempt.catches})

    def notice(self, notice, task):
        raised = self.block(notice.body, task)
        return raised if raised - {RETURNED} else self.call(notice.call, task) or raised

    def parallel(self, parallel, task):
        """After one task has raised, `gather` leaves the others running."""
        if task.is_branch and self.either():
            return {ABORTED}  # asyncio cancels its tasks before they begin
        tasks = [replace(task, is_branch=True) for _ in parallel.branches]
        ends = [self.block(*each) for each in zip(parallel.branches, tasks, strict=True)]
        raised = set().union(*ends) - {ABORTED}
        # The saga around an inner statement may fail. A TaskGroup ignores its cancelled tasks.
        if (
            task.is_branch
            and any(ends)
            and not raised
            and (parallel.by != "group" or self.either())
        ):
            raised = {ABORTED}
        require(raised or task.is_branch or not any(ends), "all tasks end")
        is_first = (REFUSED in end and not t.is_cut for t, end in zip(tasks, ends, strict=True))
        if parallel.by != "group" and any(is_first) and self.may_be_cut and self.either():
            return {REFUSED}  # it continues before a cancellation reaches the others
        task.is_cut = any(each.is_cut for each in (task, *tasks))
        if parallel.by == "group" or not raised:
            task.past = task.past.union(*(each.past for each in tasks))
        elif len(raised) > 1:
            return {CANCELLED if self.either() else REFUSED}
        return raised
