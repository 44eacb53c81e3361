"""Plays a case's callers and its operator on a stage, and judges the outcome from outside.

A stage has `hw`, `day_s`, `now_s()`, `open(kinds)`, `pass_time(seconds)`, `let_run()`, `kill()`,
`drain(id)`, `resume(id)` and `check_alert(id, keys)`; and for the agents `travel()`,
`travel_async()` and `consult(attempt, hw, statement)`. Functions also need `cancel(id)`,
`timeline(id)`, `restart()` for all nodes, `interrupt(act)`, by which a running call has the
operator act, and `sees_clock`, which says whether it stops a function that reads the clock.
"""

from dataclasses import replace
from itertools import count

import headwater
from tests.programs.agents import Agents, reset
from tests.programs.bank import Account, Answer, Bank, Request, WrongAccounts
from tests.programs.language import KEYED

KEEP_DAYS = 7
CLEAN_UP = "headwater.clean-up"
MOST_ROUNDS = 200
HALTED = ("it is paused", "it is stopped")
CALLS = ("open", "answered")


class Judge:
    """`run` raises `WrongAccounts`."""

    def __init__(self, case, stage):
        self.case, self.stage = case, stage
        self.bank = Bank(case.errors, stage.now_s, KEEP_DAYS * stage.day_s)
        self.agents, self.bank.accounts["trip"] = self._set_up()
        self.kind = self.agents.kind(case.program)
        self.roots, self.calls, self.numbers = ["trip"], {}, count(1)
        self.story = self.bank.story

    def _set_up(self):
        return Agents(self.bank, self.stage), Account(self.case.program)

    def expects(self, error):
        """Whether a step may raise this."""
        return isinstance(error, OSError | headwater.EffectUnknown)

    def run(self):
        self.stage.open(self.agents.kinds.values())
        self.hw = self.stage.hw
        self.hw.start("trip", kind=self.kind)
        for act in self.case.script:
            name = self.roots[-min(len(self.roots), 1 + act.is_on_older)]
            self._act(act, name)
            self._check()
        self._finish()
        for name, status in self._statuses().items():
            self._check_end(name, status)

    def _act(self, act, name):
        self.story.append(f"{act.what} {name}")
        getattr(self, "_" + act.what.replace(" ", "_"))(name, act.amount)

    def _check_end(self, name, status):
        if status == "done":
            self.bank.check_books(name, self.hw.result(name, timeout=60))

    def _check(self):
        """Callers repeat their calls, as each timeout advises."""
        for order, (name, is_deferred) in list(self.calls.items()):
            self._ask(name, order, is_deferred)
        for name, account in list(self.bank.accounts.items()):
            if twice := [order for order, ids in account.requests.items() if len(ids) > 1]:
                raise WrongAccounts(f"{name} got the call for {twice[0]} twice")
        if self.bank.problems:
            raise WrongAccounts(self.bank.problems[0])

    # Callers.

    def _call(self, name, _):
        self.calls[f"order {next(self.numbers)}"] = name, False

    def _call_deferred(self, name, _):
        self.calls[f"order {next(self.numbers)}"] = name, True

    def _ask(self, name, order, is_deferred):
        try:
            reply = self.hw.call(
                name, [order, is_deferred], topic="order", key=order, timeout=self.stage.call_s
            )
        except headwater.ResultTimeout:
            return
        except (headwater.CallFailed, headwater.AgentFailed) as error:
            if isinstance(error, headwater.AgentFailed) and error.reason.startswith(HALTED):
                return  # the call stays open
            reply, data = repr(error), self._state(name).data
            is_open = order in (each for each, _ in data.get("open", ()))
            may_end = self.hw.status(name) in ("done", "failed")
            if order in data.get("answered", ()) or (is_open and not may_end):
                raise WrongAccounts(f"{name} serves {order}, whose caller got {reply}") from None
        else:
            if reply != f"reply to {order}":
                raise WrongAccounts(f"the caller of {order} got {reply!r} from {name}")
        self.story.append(f"the caller of {order} gets {reply}")
        del self.calls[order]

    def _send(self, name, topic, label):
        try:
            self.hw.send(name, None, topic=topic, key=f"{label} {next(self.numbers)}")
        except headwater.AgentCancelled:
            if self.hw.status(name) != "cancelled":
                raise

    def _approve(self, name, _):
        self._send(name, "approve", "approval")

    def _go(self, name, _=0):
        self._send(name, "go", "go")

    def _pass(self, name, days):
        self._settle()
        self.stage.pass_time(days * self.stage.day_s)
        for _ in range(2):  # an inbox forgets old keys when it gets new messages
            self._send(name, "note", "note")

    # The operator's acts.

    def _kill(self, *_):
        self.stage.kill()

    def _drain(self, name, _):
        self.stage.drain(name)

    def _state(self, name):
        return self.hw.recover(name).state

    def _stop(self, name):
        """Returns the agent's version."""
        self.stage.let_run()
        self.hw.stop(name)
        return self.hw.get(name, level=headwater.STRONG).version

    def _past(self, name, share, *, keeps_ledger):
        """Stop the agent, and choose a version. Going back before a refusal asks the bank anew, on
        purpose. So a state that keeps the ledger never does, unless a clean-up has followed.
        """
        account, now = self.bank.accounts[name], self._stop(name)
        versions = range(now, account.reset_at - 1, -1)
        if keeps_ledger:
            oldest, cleaned = account.since(self._state(name).data.get("run", 0)), account.cleaned
            versions = [each for each in versions if each >= min(oldest, now) or each <= cleaned]
        return versions[int(share * (len(versions) - 1))]

    def _restore(self, name, share):
        version = self._past(name, share, keeps_ledger=True)
        self.story.append(f"to version {version}")
        self.bank.accounts[name].is_rewound = True
        self.hw.restore(name, version)
        self.hw.start(name, kind=self.kind)

    def _restore_and_undo(self, name, share):
        version = self._past(name, share, keeps_ledger=True)
        self.story.append(f"to version {version}")
        self.bank.accounts[name].is_rewound = True
        restored = self.hw.restore(name, version)
        if restored.version != restored.before:
            self.hw.undo_restore(name)
        self.hw.start(name, kind=self.kind)

    def _fork(self, name, share, *, later_effects=False):
        version = self._past(name, share, keeps_ledger=later_effects)
        self.hw.fork(name, version, copy := self._new_root(), later_effects=later_effects)
        self.story.append(f"at version {version}, as {copy}")
        self._start_copy(name, copy, float("inf") if later_effects else version)

    def _fork_with_later_effects(self, name, share):
        self._fork(name, share, later_effects=True)

    def _import(self, name, _):
        version = self._stop(name)
        data = self.hw.export_checkpoint(name, self.hw.checkpoint(name).checkpoint_id)
        self.hw.import_checkpoint(data, copy := self._new_root())
        self._start_copy(name, copy, version)

    def _new_root(self):
        self.roots.append(f"copy{len(self.roots)}")
        return self.roots[-1]

    def _start_copy(self, name, copy, version):
        account = self.bank.accounts[copy] = self.bank.accounts[name].copy(version)
        account.is_rewound |= version == float("inf")
        for each in (name, copy):
            self.hw.start(each, kind=self.kind)

    def _replace(self, name, share):
        """By an earlier state that differs only in its calls; or by a new one with equal fields."""
        past = self.hw.at(name, self._past(name, share, keeps_ledger=True)).state
        with self.hw.agent(name) as agent:
            now = agent.copy()
            is_near = (past.step, _without_calls(past)) == (now.step, _without_calls(now))
            agent.replace(past if is_near else replace(now, tool_contexts={}))
        self.hw.start(name, kind=self.kind)

    # Bringing all agents to their end.

    def _statuses(self):
        statuses = {}
        for name in list(self.bank.accounts):
            try:
                statuses[name] = self.hw.status(name)
            except headwater.AgentNotFound:  # the change with its spawn was lost
                continue
        return statuses

    def _settle(self):
        """Attend to the agents until each waits or has ended. Returns their statuses."""
        for _ in range(MOST_ROUNDS):
            self.stage.let_run()
            statuses = self._statuses()
            is_busy = [self._attend(name, status) for name, status in statuses.items()]
            self._check()
            if not any(is_busy):
                return statuses
        raise WrongAccounts(f"the agents do not come to rest: {statuses}")

    def _attend(self, name, status):
        account = self.bank.accounts[name]
        if status == "stopped":
            self._decide(name, account)
        elif status == "paused":
            self.story.append(f"{name} is paused")
            account.is_mended = True
            self.stage.resume(name)
        elif status == "failed" and name in self.roots:
            try:
                self.hw.result(name, timeout=5)
            except headwater.ResultTimeout:  # a message is reopening it
                return True
            except headwater.AgentFailed as error:
                self.story.append(f"{name} has failed: {error.reason}")
                if not account.is_rewound:  # else the restore may have brought back the failure
                    self.bank.check_cleaned(name, error.reason)
            self._check()
            account.is_mended = True
            self.hw.send(name, None, start=self.kind, key=f"again {next(self.numbers)}")
        else:
            return status not in ("waiting", "done", "failed", "cancelled")
        return True

    def _decide(self, name, account):
        with self.hw.agent(name) as agent:
            if not (effects := agent.effect.pending()):
                raise WrongAccounts(f"{name} has stopped, although no effect is undecided")
            self.story.append(f"{name} has stopped for {[each.key for each in effects]}")
            self.stage.check_alert(name, [each.key for each in effects])
            for effect in (each for each in effects if each.key != CLEAN_UP):
                if effect.unused:
                    raise WrongAccounts(f"{name} has diverged, although its program cannot")
                self.agents.decide(agent, effect, account)
            if any(each.key == CLEAN_UP for each in effects):
                self._begin_anew(agent, account)
        self.hw.start(name, kind=self.agents.kind(account.program))

    def _begin_anew(self, agent, account):
        for site in account.standing():
            request = Request(f"operator/{site}", KEYED, undoes=site)
            account.answers.append(Answer(request, "refunded", agent.version, self.stage.now_s()))
        with agent.change() as state:
            reset(state, 100 * next(self.numbers))
        agent.effect.withdraw(CLEAN_UP)
        account.reset_at = agent.version

    def _finish(self, *_):
        for _ in range(MOST_ROUNDS):
            waiting = [name for name, status in self._settle().items() if status == "waiting"]
            if not waiting:
                break
            self._help(waiting)
        else:
            raise WrongAccounts(f"{waiting} do not finish")
        self._check()
        if self.calls:
            raise WrongAccounts(f"all agents have finished, and callers still wait: {self.calls}")

    def _help(self, waiting):
        """Give the agents what they wait for: an approval, a message to continue, or time."""
        ends = []
        for name in waiting:
            data = self._state(name).data
            if data.get("open"):
                return self._approve(name, 0)
            if "serves" in data and f"go {data['serves']}" not in data:
                return self._go(name)
            ends += [until.timestamp() for key, until in data.items() if key.startswith("sleep")]
        left = [each - self.stage.now_s() for each in ends]
        return self.stage.pass_time(min((each for each in left if each > 0), default=1))


def _without_calls(state):
    return {name: value for name, value in state.data.items() if name not in CALLS}
