"""The operator of a generated function, who also cancels, deploys and rolls back."""

import math
import re
from contextlib import suppress
from functools import partial
from itertools import count

import headwater
from headwater.fleet.records import RouteStatus
from headwater.log.lifecycle.waits import wait_site
from headwater.state.runtime.lifecycle import is_cleaning, outcome_of
from tests.programs.functions.agents import ALTERED, FunctionAccount, Functions, wait_of
from tests.programs.functions.model import check_course, require
from tests.programs.judging import Judge
from tests.programs.language import IDEMPOTENT, Await, Belated, Call, Fail, Saga, parts_of


def _sites_in(remarks, account):
    listed = " ".join(each.partition("has no undo for")[2] for each in remarks)
    calls = re.split("[,; ]", listed)
    return {site for site, call in account.names if call in calls}


class FunctionJudge(Judge):
    def _set_up(self):
        self.moments, self.bank.keep_s = count(), math.inf
        function = self.case.program
        return Functions(function, self.bank, self.stage, self._strike), FunctionAccount(function)

    def expects(self, error):
        is_stop = isinstance(error, headwater.CodeMismatch | headwater.ConfigError)
        if is_stop and any(each.has_erred for each in self.bank.accounts.values()):
            return True
        if isinstance(error, headwater.CodeMismatch):
            return "diverged at " in str(error) and any(
                a.may_pause or a.may_lack_records for a in self.bank.accounts.values()
            )
        return super().expects(error) or type(error).__name__ in ("UndoFailed", "NoAttemptsLeft")

    # The operator's acts.

    def _strike(self):
        moment, name = next(self.moments), self.roots[-1]
        for act in (each for each in self.case.strikes if each.amount == moment):
            self.story.append(f"{act.what} {name}, while a function runs")
            self.stage.interrupt(
                partial(self._cancel if act.what == "cancel" else self._release, name)
            )

    def _cancel(self, name, _=0):
        account = self.bank.accounts[name]
        account.is_cancelled = True
        try:
            self.stage.cancel(name)
        except headwater.AgentNotFound:
            require(not account.epoch, f"{name} has run, and is not found")
            account.is_cancelled = False  # a copy that is not started yet
            return
        if account.cancelled_at is None:
            account.cancelled_at = len(account.answers)

    def _release(self, name):
        """The agent's next run has the new code."""
        self.bank.accounts[name].release = "deployed"

    def _deploy(self, name, _):
        self.stage.let_run()
        self._release(name)
        self.stage.restart()

    def _go(self, *_):
        self._help([name for name, status in self._settle().items() if status == "waiting"])

    def _act(self, act, name):
        """A version from before a cancellation or a deploy is neither restored nor forked."""
        if act.what.startswith(("restore", "fork", "import")):
            self.stage.let_run()
            account = self.bank.accounts[name]
            if account.is_cancelled or account.release != "old":
                return
        super()._act(act, name)

    def _stop(self, name):
        self.hw.stop(name)
        return self.hw.get(name, level=headwater.STRONG).version

    def _past(self, name, share, *, keeps_ledger):
        account, now = self.bank.accounts[name], self._stop(name)
        version = now - int(share * (now - account.reset_at))
        if keeps_ledger:
            turn = self.hw.at(name, version).state.step
            account.may_have_redrawn |= turn in account.redone
            account.redone.update(range(turn, self._state(name).step))
            account.rewound = {each.request.site for each in account.answers}
            account.waits.clear()
            account.questions.clear()
        return version

    # Bringing all agents to their end.

    def _statuses(self):
        """A clean-up can wait too."""
        statuses = super()._statuses()
        for name in [name for name, status in statuses.items() if status == "cancelling"]:
            found = self.hw.recover(name)
            if wait_site(found.agent.document) and wait_of(found.state):
                statuses[name] = "waiting"
        return statuses

    def _attend(self, name, status):
        account = self.bank.accounts[name]
        if status == "failing" and self._has_bug_in_clean_up(name, account):
            return self._abandon(name, "has a bug in its clean-up")
        if status == "stopped" and self.hw.status(name) != status:
            return True  # a strike has cancelled it while another agent was attended to
        if status != "paused":
            return status != "failed" and super()._attend(name, status)
        if self.hw.locate(name).status is not RouteStatus.PAUSED:
            return True  # a node also pauses an agent while it stops it for an unknown effect
        if account.has_erred and not (account.may_pause and account.release == "new"):
            return self._abandon(name, "is paused for its mistake")
        if account.may_lack_records and not (account.may_pause and account.release == "new"):
            return self._abandon(name, "is paused after its restore")
        if account.redone and account.is_cancelled and account.release == "new":
            account.may_pause = True  # an ended turn has no notes on which calls were clean-ups
        require(account.may_pause, f"{name} is paused, although it has not diverged")
        if account.release == "new":
            self.story.append(f"{name} is paused, so its deploy is rolled back")
            account.release, account.must_pause = "rolled back", False
            self.stage.restart()
        return True

    def _decide(self, name, account):
        """A copy has its own account, so the operator lets it undo the original's calls."""
        if "is a fork, and" in self.hw.locate(name).reason:
            require(name in self.roots[1:], f"{name} is no copy, and stops as one")
            if any(each.varies for each in parts_of(account.program, Call)):
                return self._abandon(name, "may ask about another call in each run")
        return super()._decide(name, account)

    def _has_bug_in_clean_up(self, name, account):
        has_bug = account.swallows and Fail("raises") in parts_of(account.program, Fail)
        return has_bug and is_cleaning(self.hw.recover(name).agent.document)

    def _abandon(self, name, why):
        self.story.append(f"{name} {why}, and is abandoned")
        account = self.bank.accounts[name]
        account.is_cancelled = account.is_abandoned = True
        self.hw.cancel(name, clean_up=False)
        return True

    def _help(self, waiting):
        days = []
        for name in waiting:
            state = self._state(name)
            wait = self.agents.parts.get(wait_of(state))
            site = wait and f"{state.step}/{wait.name}"
            if isinstance(wait, Await) and wait.topic and self._answer_by_name(name, wait, site):
                return
            if isinstance(wait, Await) and not wait.days:
                topic = state.data["interrupts"][0]["id"] if wait.how == "ask" else site
                self.hw.send(name, site, topic=topic, key=f"answer {next(self.numbers)}")
                return
            days += [wait.days] if wait and wait.days else []
        self.stage.pass_time(min(days, default=0) * self.stage.day_s)

    def _answer_by_name(self, name, wait, site):
        """Once at each question. The answer is always the one that the first question was due."""
        questions = self.bank.accounts[name].questions
        if site in questions:
            return False
        questions.append(site)
        if len(questions) > 1 or not wait.days:
            self.story.append(f"{name} asks at {site}, and gets the answer to {questions[0]}")
            with suppress(headwater.AnswerRefused):  # the id answers it next
                key = f"answer {next(self.numbers)}"
                self.hw.send(name, questions[0], topic=wait.topic, key=key)
        return True

    def _check_end(self, name, status):
        account = self.bank.accounts[name]
        function, gather = account.program, account.gather
        require(not account.has_diverged, f"{name} has diverged, and was not paused")
        is_orphan = account.parent is not None and account.parent.is_abandoned
        if account.is_abandoned or (status == "cancelled" and (is_orphan or not account.epoch)):
            return  # these have no clean-up, nor has a copy that never ran
        if status == "done":
            maker, turns = self.hw.result(name, timeout=60)
            turns = [each for each in turns if each != ALTERED]
            require(turns == [*range(function.turns)], f"{maker} reports the turns {turns}")
        if status == "cancelled":
            is_asked = (account.parent or account).is_cancelled
            require(
                is_asked or (gather and gather.days and gather.cancel_rest), f"{name} is cancelled"
            )
        has_bug = Fail("raises") in parts_of(function, Fail)
        is_exhausted = gather and (has_bug or account.errors >= function.max_attempts)
        may_be_cut = status == "cancelled" or (status == "failed" and is_exhausted)
        ahead = self._ahead(name, account) if status == "cancelled" else set()
        check_course(
            name,
            account,
            status,
            may_be_cut=may_be_cut,
            ahead=ahead,
            named=self._named(name, account, status),
        )
        for child, outcome in account.reports.items():
            self._check_report(account, child, outcome)

    def _named(self, name, account, status):
        """The sites for which a saga is said to have no undo. Of a turn that has not ended the
        agent with an error, only a timeline says so, which for a copy may be its original's.
        """
        error = outcome_of(self.hw.recover(name).agent.document)[1] or ""
        last = {site for site, _ in account.names if site.startswith(f"{account.turn}/")}
        named = _sites_in([error], account) & last
        refunded = named & {each.request.undoes for each in account.postings()}
        require(not refunded, f"{name} has refunded {refunded}, and ends with {error!r}")
        if name in self.roots and any(parts_of(account.program, Belated)):
            entries = (each for root in self.roots for each in self.stage.timeline(root))
            earlier = _sites_in([each.text for each in entries if each.kind == "kept"], account)
            named |= earlier if status == "done" else earlier - last
        return named

    def _ahead(self, name, account):
        """A clean-up cannot come to the calls behind a restored wait, or to idempotent calls
        behind a changed one. It has to say so, unless their turn had ended.
        """
        error = outcome_of(self.hw.recover(name).agent.document)[1]
        is_named = "it cannot undo" in error
        skipped = {a.request.site for a in account.answers if a.request.how == IDEMPOTENT}
        if not is_named:
            sagas = tuple(parts_of(account.program, Saga))
            owed = {each.name for each in parts_of(sagas, Call)}
            skipped = {each for each in skipped if each.partition("/")[2] not in owed}
        ahead = account.rewound if is_named or account.redone else set()
        return ahead | skipped if account.may_pause else ahead

    def _check_report(self, parent, child, outcome):
        account, status = self.bank.accounts[child], self.hw.status(child)
        if isinstance(outcome, headwater.Failed):
            may_continue = not account.gather.cancel_rest or account.parent is not parent
            is_right = status != "done" or (account.gather.days and may_continue)
        else:
            is_right = status == "done" and outcome[0] == child
        require(is_right, f"{child} is {status}, and its parent got {outcome}")
