"""The outside world, and the reference model. Nothing here uses Headwater.

A *site* is one booking or refund of one run of a program, such as `0/pay3`.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace

from tests.programs.language import IDEMPOTENT, QUERY, Pay, Refund, Together


class WrongAccounts(AssertionError):
    pass


class Refused(Exception):
    pass


@dataclass(frozen=True)
class Request:
    site: str
    how: str
    refusals: int = 0
    is_retry: bool = False
    undoes: str = ""
    because: tuple = ()
    """The sites whose refusals the program has had."""
    plan: str | None = None
    reference: object = None
    """A function's arguments: a model's answer, and an idempotency key."""


@dataclass(frozen=True)
class Answer:
    request: Request
    receipt: str | None
    version: int
    """The agent's, when it called."""
    at_s: float


@dataclass
class Account:
    """All that the bank and the test know of one agent."""

    program: object
    answers: list = field(default_factory=list)
    is_given_up: bool = field(default=False, kw_only=True)
    """It was lost, or the operator has cancelled it after a loss."""
    is_mended: bool = False
    is_rewound: bool = False
    """Whether it was restored, and so may ask for keys that have expired."""
    reset_at: int = 1
    """The version at which the operator last reset its state."""
    requests: defaultdict = field(default_factory=lambda: defaultdict(set))
    """By order, the ids of the messages that asked for it."""

    def posting(self, site):
        return next((a for a in self.answers if a.receipt and a.request.site == site), None)

    def postings(self):
        return [a for a in self.answers if a.receipt and a.request.how != QUERY]

    def standing(self):
        """The receipts of the bookings that were not refunded, by site."""
        undone = {each.request.undoes for each in self.postings()}
        bookings = (each for each in self.postings() if not each.request.undoes)
        return {a.request.site: a.receipt for a in bookings if a.request.site not in undone}

    def since(self, run):
        """The first version of this run that is past all refusals which a posting has followed."""
        acted, is_refused = [], False
        for each in self.answers:
            if each.receipt and each.request.how != QUERY and (is_refused or each.request.because):
                acted.append(each.version)
            is_refused = not each.receipt or (is_refused and each.request.how == QUERY)
        own = [each.version for each in self.answers if each.request.site.startswith(f"{run}/")]
        return max([*acted, min(own, default=math.inf) if run else 0])

    @property
    def cleaned(self):
        """The version of the last booking that a clean-up has followed; 0 if there is none."""
        last = found = 0
        for each in self.answers:
            if each.request.site.startswith("undo"):
                found = last
            else:
                last = each.version
        return found

    def copy(self, version):
        """The account of a fork that knows of the calls up to `version`."""
        known = [replace(each, version=0) for each in self.answers if each.version <= version]
        return Account(self.program, known, self.is_mended, self.is_rewound)


class Bank:
    """Its `problems` are collected, since an exception would only fail a step."""

    def __init__(self, errors, now_s, keep_s):
        self.accounts, self.problems, self.story = {}, [], []
        self.now_s, self.keep_s = now_s, keep_s
        self.errors, self.raised = errors, Counter()

    def may_fail(self, name, *, is_after):
        for each in self.errors:
            is_due = each.is_after == is_after or name.startswith("work")
            if each.name == name and is_due and self.raised[each] < each.times:
                self.raised[each] += 1
                self.story.append(f"{name} raises {'after' if is_after else 'before'} its work")
                raise ConnectionError(name)

    def post(self, agent_id, version, request):
        name = "undo" if request.site.startswith("undo") else request.site.partition("/")[2]
        self.may_fail(name, is_after=False)
        receipt = self._answer(agent_id, version, request)
        self.story.append(f"{agent_id} at version {version}: {request.site} -> {receipt}")
        if receipt is None:
            raise Refused(request.site)
        self.may_fail(name, is_after=True)
        return receipt

    def _answer(self, agent_id, version, request):
        account, site = self.accounts[agent_id], request.site
        if (made := account.posting(site)) is not None:
            is_free = account.is_rewound and self.now_s() - made.at_s >= self.keep_s
            if request.how not in (IDEMPOTENT, QUERY) and not is_free:
                self.problems.append(f"{agent_id} made {site} twice")
            return made.receipt
        if not request.is_retry and any(site in a.request.because for a in account.postings()):
            self.problems.append(f"{agent_id} asked for {site} again, after acting on its refusal")
        if request.undoes and request.undoes not in account.standing():
            self.problems.append(f"{agent_id} refunded {request.undoes}, which does not stand")
        asked = sum(each.request.site == site for each in account.answers)
        is_refused = asked < request.refusals and not request.is_retry
        receipt = None if is_refused else f"receipt {len(self.story)}"
        account.answers.append(Answer(request, receipt, version, self.now_s()))
        return receipt

    def check_cleaned(self, agent_id, error):
        """The agent has ended as failed."""
        account = self.accounts[agent_id]
        if account.program.clean_up and "clean-up failed" not in error and account.standing():
            self.problems.append(f"{agent_id} has failed, and keeps {account.standing()}")

    def check_books(self, agent_id, result):
        """The agent is done. Its books and its result must be those of one uninterrupted run."""
        account, run = self.accounts[agent_id], f"{result['run']}/"
        expected = _Uninterrupted(account, run)
        posted = {a.request.site for a in account.postings() if a.request.site.startswith(run)}
        if posted != expected.posted:
            raise WrongAccounts(f"{agent_id} made {sorted(posted)}, not {sorted(expected.posted)}")
        if not (result["bookings"] == account.standing() == expected.bookings):
            raise WrongAccounts(
                f"{agent_id} reports {result['bookings']}, the bank has {account.standing()}, and "
                f"one run would have {expected.bookings}"
            )


class _Uninterrupted:
    """The program without Headwater and without faults, given the bank's last answers."""

    def __init__(self, account, run):
        self.account, self.run, self.posted, self.bookings = account, run, set(), {}
        self.block(account.program.body)

    def block(self, statements):
        """False if the program gives up."""
        return all(self.statement(each) for each in statements)

    def statement(self, statement):
        match statement:
            case Pay() if not self.books(statement, is_retry=False):
                if not self.block(statement.handler) or statement.then == "give up":
                    return False
                if statement.then == "retry":
                    self.books(statement, is_retry=True)
            case Together(payments, handler):
                outcomes = [self.books(each, is_retry=False) for each in payments]
                return all(outcomes) or self.block(handler)
            case Refund(name, of) if self.bookings.pop(self.run + of, None):
                self.posted.add(self.run + name)
        return True

    def books(self, pay, *, is_retry):
        site = self.run + pay.name
        answers = [each for each in self.account.answers if each.request.site == site]
        own = [each for each in answers if each.request.is_retry == is_retry]
        if own and own[-1].receipt is None:
            return False
        if pay.how != QUERY:
            self.posted.add(site)
            self.bookings[site] = answers[-1].receipt if answers else "a receipt"
        return True
