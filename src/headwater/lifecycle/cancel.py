"""Cancels agents with their descendants: records the request, holds all members, and ends each.

The request is a note, which makes the compactor continue. The decision is a change under a claim,
so an agent's chain orders it with the agent's own outcome. Parents come first: once an agent has
that change it spawns no more, and its state lists all of its children.

Notes:
- A cancellation is permanent: ``start`` does nothing, and ``send(start=)`` raises
  ``AgentCancelled``. A restore changes the agent's state, but leaves it cancelled. Deleting the
  agent frees its id, and no earlier cancellation reaches a new agent with that id.
- A cancellation needs no node, but a clean-up does. Until a node runs it, ``result`` and the parent
  keep waiting. ``clean_up=False`` also ends a clean-up that has begun.
- A running async step is cancelled. A synchronous step cannot be interrupted, but its further
  changes are refused.
- If the agent finishes at the same moment, the outcome that reaches its log first wins. The
  descendants of a finished agent are cancelled anyway.
- The parent of a cancelled child gets one report, with the error "it was cancelled: REASON".
- A node runs the clean-up of a stopped, paused, queued or sleeping agent. The clean-up of a
  quarantined agent waits for ``headwater start --force``.
- If a program has the agent open, the call raises ``AgentOwned``, and the compactor completes the
  cancellation once the agent is free.
- If the state is damaged, the call raises ``Unprovable``. Repair the agent, or stop it.
- An id that is absent or not hosted raises ``AgentNotFound`` after the others are cancelled. A
  cancellation by label skips such ids.
- If an agent cancels itself in a step, the call still cancels all other selected agents.
- A function's read is interrupted. So is its idempotent ``ctx.run``, which the clean-up then
  repeats: five times, or for a day in a saga. There the other undo calls run after five failures,
  and the alert AgentFailing names it. If it never returns, the outcome names it.
- All selected agents are first held: they begin no step and enter no limit. So queued agents do not
  start in place of the running ones.
- If you cancel by label, the call selects the agents once and reads each state. That includes
  finished agents, which ``--dry-run`` also counts. ``labels={}`` is refused.
- If the caller dies after it has written the one record that holds its request, the compactor
  completes the cancellation. Held agents stay held until then.
- If a node does not answer, the call waits. Each node of the selected kinds must confirm the hold,
  or be silent for its lease. If a live node has not confirmed within ``timeout`` (at least one
  lease), the call raises ``AgentOwned`` with that node's name. The agents stay held, and the
  compactor cancels them once the node answers or ends.
- If a step is just beginning, it may still run. The node checks the hold and its lease right before
  it calls ``step``. From then on, the step counts as running, even if its thread stalls before the
  first line. Its changes and effects are refused once the agent is cancelled.
- To continue a cancelled agent's work, fork it. The fork still has the results of calls that the
  clean-up has undone, so it must make them under new keys.
"""

from __future__ import annotations

import math
import secrets
from collections import defaultdict, deque
from collections.abc import Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import Staged, apart, in_batch, shared
from headwater.concurrency.threads import ElasticThreads, detached
from headwater.config.levels import WEAK
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentNotFound, AgentOwned, AuthenticationFailed, Unprovable
from headwater.fleet.commands import EPOCHS
from headwater.fleet.records import CommandAgent, Route, RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.fleet.sizes import pieces
from headwater.lifecycle.family.child_reports import Report
from headwater.lifecycle.family.hold import (
    FamilyHold,
    FamilySurvey,
    SelectedLife,
    batches,
    beside,
    lives_of,
)
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.program_owners import not_hosted, not_released
from headwater.lifecycle.start_stop import patience_s, why_done
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import NO_LIFE, CancelNote, LifeEntry, LifeNote
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation, situation_in
from headwater.log.messages.inboxes import inbox_id, run_requests
from headwater.producer.ownership.claim import ClaimOutcome, release_command, same_session
from headwater.producer.publish.staged_calls import reading_agent, reading_life
from headwater.producer.sessions.current import current_agent
from headwater.producer.sessions.lifetime import releasing, releasing_in_batch, undo_claim
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import complete_step, reopen_if_asked, reopening_message_id
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_life
from headwater.state.model import Document
from headwater.state.runtime.child_reports import own_round
from headwater.state.runtime.entries import runtime_of, set_runtime
from headwater.state.runtime.lifecycle import (
    REPORTED,
    SPAWNED,
    cancel_reason,
    children_of,
    is_failing,
    outcome_of,
    reopening_message,
    set_cancelled,
    start_of,
)
from headwater.state.runtime.spawns import spawns_of

_COMPLETION_S = 10.0
_MANY, _STALLED_S = 100, 8.0
"""So many members are left to their caller, until it has cancelled none for so long."""
_RECORDING_MS = 3_600_000
"""For so long, the later parts of a list wait for its first."""


@dataclass(slots=True)
class CallerProgress:
    """What the reconciler keeps between its looks at the request ``note_id``: the ``members`` that
    it has left to the caller, and how many were ``cancelled``. The next look is at ``due_s``.
    """

    note_id: str | None = None
    members: Sequence[str] = ()
    cancelled: int = -1
    due_s: float = -math.inf


class Cancellation:
    """The work on some agents and their descendants, for a caller or for the reconciler. Any number
    of processes may do it at once. ``timeout_s`` is how long to wait for each owner.
    """

    _hold: FamilyHold

    def __init__(self, lifecycle: Lifecycle, note: CancelNote, timeout_s: float) -> None:
        self._life, self._context = lifecycle, lifecycle.context
        self._note, self._timeout_s = note, timeout_s
        self._survey = FamilySurvey(lifecycle.lives, self._has_work)
        self._noted: list[str] = []
        """The ids whose lives have the request."""
        self._is_resumed = False
        self._cancelled: set[str] = set()
        self._ended: set[str] = set()
        """Those of them for which nothing is left to do."""
        self._children: dict[str, list[SelectedLife]] = {}
        """Of each member that needs no further change."""

    def request(self, selected: dict[str, SelectedLife], *, missing_ok: bool) -> list[str]:
        """See ``Client.cancel``. Families that have finished cost no record.

        It writes the lives that it finds to ``selected``, so that a repetition spares later agents
        with the same ids.
        """
        survey, caller = self._survey, current_agent()
        survey.add(list(selected.values()))
        roots = {}
        for name in selected:
            if (head := survey.heads.get(name)) is None or not head.exists:
                survey.fail(name, _not_found(name))
                continue
            selected[name] = SelectedLife(name, head.version)
            if name in survey.busy:
                roots[name] = head.version
        if caller is not None and caller.agent_id in survey.busy:
            detached(partial(self._begin, roots))  # it cancels the task that waits for this call
        else:
            self._begin(roots)
        for error in survey.errors.values():
            if not (missing_ok and isinstance(error, AgentNotFound)):
                raise error
        return [name for name in selected if name in self._cancelled]

    def _begin(self, roots: Mapping[str, int]) -> None:
        if not roots:
            return
        self._record(roots)
        what = f"{len(roots)} agents" if self._note.parts else f"agent {self._noted[0]!r}"
        try:
            self._complete([SelectedLife(*each) for each in roots.items()])
        except AgentOwned as error:
            raise AgentOwned(
                f"{error}. The cancellation of {what} has begun, and the compactor completes it "
                "once that agent is free",
                error.epoch,
            ) from error
        except AuthenticationFailed as error:
            raise AuthenticationFailed(
                f"{error}. The cancellation of {what} is in the log nevertheless, and the "
                "compactor completes it"
            ) from error

    def _record(self, roots: Mapping[str, int]) -> None:
        """One record makes it an act: the note of a single root, or the first part of a list."""
        note = replace(self._note, id=secrets.token_hex(8))
        if len(roots) == 1:
            notes = {name: replace(note, version=version) for name, version in roots.items()}
        else:
            parts = [dict(piece) for piece in pieces(roots.items())]
            note = replace(note, parts=len(parts), expires_at=wall_ms() + _RECORDING_MS)
            notes = {note.part_id(n): replace(note, members=part) for n, part in enumerate(parts)}
        for name, each in reversed(notes.items()):
            self._write(name, each)
        self._note, self._noted = note, list(notes)

    def resume(self, found: Recovered, progress: CallerProgress | None = None) -> None:
        """Complete what the note asks for, which is in the life that was ``found``. With
        ``progress``, it only holds many members, for as long as their caller cancels them.
        """
        self._is_resumed, note = True, self._note
        if progress is not None and progress.note_id == note.id:
            if self._is_left_to_caller(progress):
                return
            progress = None
        self._noted = [note.part_id(n) for n in range(note.parts)] or [found.agent_id]
        roots = [SelectedLife(found.agent_id, found.version)]
        if note.parts:
            parts = lives_of(self._context.recovery, self._noted)
            if found.agent_id != self._noted[0]:
                self._end_part(found.agent_id, parts[0])
                return
            roots = [SelectedLife(*m) for p in parts if p.cancel for m in p.cancel.members.items()]
        self._survey.add(roots)
        self._complete(roots, progress)

    def _end_part(self, name: str, first: LifeEntry) -> None:
        """Drop a later part of a list that is complete, or whose caller has died before the act."""
        is_over = first.revision or wall_ms() > self._note.expires_at
        if first.cancel is None and is_over:
            self._write_end(name)

    def _complete(self, level: list[SelectedLife], progress: CallerProgress | None = None) -> None:
        survey, (root, *_) = self._survey, self._noted
        statuses, act_id = self._life.statuses, self._note.id
        self._hold = FamilyHold(self._context, statuses, root, act_id, self._timeout_s)
        unread, survey.errors = survey.errors, {}  # those of its own members come again
        visited = set[tuple[str | None, str]]()
        while level:
            survey.add([each for each in level if each.agent_id not in survey.heads])
            self._hold.extend(survey)
            if progress is not None and not visited and len(held := survey.held()) > _MANY:
                progress.note_id, progress.members, progress.cancelled = act_id, list(held), -1
                self._is_left_to_caller(progress)
                return
            # Running steps first.
            level.sort(key=lambda each: not ((h := survey.heads.get(each.agent_id)) and h.owned))
            for batch in batches(level):
                self._cancel(batch)
            gone = (each for each in level if not (each.parent or each.agent_id in self._children))
            unread |= {each.agent_id: _not_found(each.agent_id) for each in gone}
            # A failed child that was also a root is read again: its parent may have retried it.
            children = (child for each in level for child in self._children.pop(each.agent_id, ()))
            level = [each for each in children if (each.parent, each.agent_id) not in visited]
            visited.update((each.parent, each.agent_id) for each in level)
        for error in survey.errors.values():
            if not isinstance(error, AgentNotFound):
                raise error
        survey.errors = unread
        crash_point("life.before_cancel_ends")
        for name in self._noted:
            self._write_end(name)
        self._hold.end()

    def _is_left_to_caller(self, progress: CallerProgress) -> bool:
        """Two processes would contend for every claim, and for the parents' inboxes."""
        now_s = self._context.monotonic
        if now_s() >= progress.due_s:
            lives = lives_of(self._context.recovery, progress.members)
            if (count := sum(each.is_cancelled for each in lives)) <= progress.cancelled:
                progress.members = ()  # further progress is the reconciler's own
                return False
            progress.cancelled, progress.due_s = count, now_s() + _STALLED_S
        return True

    def _cancel(self, batch: Sequence[SelectedLife]) -> None:
        """Cancel those of some agents that have not finished."""
        survey, now_s = self._survey, self._context.monotonic
        deadline_s, left_s, is_last = now_s() + self._timeout_s, self._timeout_s, False
        batch = [each for each in batch if each.agent_id not in self._ended]
        while batch:
            checked = survey.call_together(self._needs_claim, survey.read(batch)[0])
            if not (members := {each.agent_id: each for each, needs in checked if needs}):
                return
            seen = {name: each.head for name, each in members.items()}
            patience = max(patience_s(self._context.config, each) for each in members.values())
            owned = self._claim_and_end(members, seen, min(left_s, patience))
            if is_last:
                for name, error in owned.items():
                    survey.errors[name] = not_released(self._life.statuses, seen[name], error)
                return
            # They may have moved, or another process has cancelled them.
            batch = [SelectedLife(name, seen[name].version) for name in owned]
            left_s = max(0.0, deadline_s - now_s())
            is_last = left_s == 0

    def _claim_and_end(
        self, members: Mapping[str, Recovered], seen: Mapping[str, Head], timeout_s: float
    ) -> dict[str, AgentOwned]:
        """End each agent as soon as it is free. Returns the errors of those that were not."""
        batcher, owned = self._context.batcher, dict[str, AgentOwned]()
        ending: dict[str, Future[None]] = {}
        claimed, rounds = deque[tuple[str, Staged[None]]](), list[Future[None]]()
        # One batch at a time: many small ones would each read the lives and the parents.
        worker = ElasticThreads(1, "headwater-cancel")

        def end_claimed() -> None:
            calls = dict(claimed.popleft() for _ in range(len(claimed)))
            ending.update(zip(calls, batcher.together(calls.values()), strict=True))

        try:
            with closing(claims := self._claims(members, seen, timeout_s)):
                for taken in claims:
                    name = taken.who.agent_id
                    if taken.claim is not None:
                        session = Session(self._context, taken.who, taken.claim)
                        claimed.append((name, self._ending(session, seen[name].version)))
                        if len(members) == 1 or not batcher.has_threads:
                            end_claimed()
                        else:
                            rounds.append(worker.submit(copy_context().run, end_claimed))
                    elif isinstance(taken.error, AgentOwned):
                        owned[name] = taken.error
                    elif taken.error is not None:
                        self._survey.fail(name, taken.error)
        finally:
            for each in rounds:
                each.result()
            worker.retire()
        for name, each in ending.items():
            if error := each.exception():
                self._survey.fail(name, error)
        return owned

    def _claims(
        self, members: Mapping[str, Recovered], seen: Mapping[str, Head], timeout_s: float
    ) -> Generator[ClaimOutcome]:
        def objection(head: Head) -> str:
            before = seen[head.agent_id]
            has_moved = head.epoch > before.epoch and head.incarnation != before.incarnation
            if head.deleted:
                return "was deleted"
            return "has a new owner" if has_moved else ""

        claimer = self._context.claimer
        self._ask_for_release(filter(claimer.is_owned, seen.values()))
        takeover = claimer.takeover(objection=objection)
        with closing(takeover.run(members, same_session, timeout_s, members)) as outcomes:
            for taken in outcomes:
                try:
                    yield taken
                except BaseException:  # it may have no session yet
                    name = taken.who.agent_id
                    self._context.claims.give_up(name, takeover.tried[name], late=True)
                    raise

    def _ask_for_release(self, heads: Iterable[Head]) -> None:
        by_node: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for head in heads:
            by_node[head.node_id][head.agent_id] = head.epoch
        for node_id, epochs in by_node.items():
            arguments = {EPOCHS: epochs, "grace_s": 0, "unless_cancelled": self._note.cleans_up}
            command = release_command(self._context.config, "", node_id, 0, **arguments)
            agents = [CommandAgent(agent_id=name, kind="") for name in epochs]
            self._context.directory.command(replace(command, agents=agents))

    def _ending(self, session: Session, seen: int) -> Staged[None]:
        """Cancel a claimed agent, if it is the life that had the version ``seen``."""
        name = session.agent_id
        with releasing(session):
            decided = yield from shared(self._decide_all, item=(session, seen))
            if (route := decided.result()) is not None:
                yield from self._reporting(session)
                yield from shared(self._derive_all, item=route)
            yield from releasing_in_batch(session)
        if spawns_of(session._document):
            yield from apart()
        self._settle(name, session.version, session._document)

    def _decide_all(self, claimed: Sequence[tuple[Session, int]]) -> list[Future[Route | None]]:
        """One read checks all their lives, and their changes share requests."""
        # A deletion makes a version, so an agent that is unchanged has the same life.
        names = [session.agent_id for session, seen in claimed if session.version != seen]
        names += self._noted[: self._is_resumed]
        lives = dict(zip(names, lives_of(self._context.recovery, names), strict=True))
        # Then its caller has done everything, and a finished agent may have been reopened since.
        is_over = self._is_resumed and lives[self._noted[0]].cancel is None
        calls = (
            beside(partial(_give_up, session))
            if is_over or lives.get(session.agent_id, NO_LIFE).born_version > seen
            else self._deciding(session)
            for session, seen in claimed
        )
        return self._context.batcher.together(calls)

    def _deciding(self, session: Session) -> Staged[Route | None]:
        """Returns the route of an agent that has ended."""
        if outcome_of(session._document) is not None:
            yield from apart()
            complete_step(session)
            reopen_if_asked(session)  # or a message that came first would let it run again
        elif self._has_returned_done(session.recovered):
            return None
        with session.change(level=WEAK) as state:
            set_cancelled(state._recorder, self._note.reason, cleans_up=self._note.cleans_up)
        yield from in_batch()
        session.flush()
        crash_point("life.after_cancel")
        if _is_cleaning(session._document):
            _, life = yield from reading_life(self._context.recovery, session.agent_id)
            yield from apart()
            self._route(session.recovered, life, is_free=True)
            return None
        kind, why = self._kind_of(session.recovered), why_done(session._document)
        return route_without_node(session.agent_id, kind, RouteStatus.DONE, session.epoch, *why)

    def _reporting(self, session: Session) -> Staged[None]:
        """`complete_step`, with one record for the reports of a batch to one parent."""
        document, runtime = session._document, runtime_of(session._document)
        start, outcome = start_of(document), outcome_of(document)
        if start and start.parent and outcome and SPAWNED in runtime and REPORTED not in runtime:
            report = Report(session.agent_id, start.parent, start.topic, outcome)
            sending = report.sending(self._context, own_round(document), runtime[SPAWNED])
            # In an inner batch, so that a report which leaves that stays in this one.
            if (yield from shared(self._context.batcher.together, item=sending)).result():
                with session.change(level=WEAK) as state:
                    set_runtime(state._recorder, REPORTED, True)
                yield from in_batch()
        complete_step(session)

    def _derive_all(self, routes: Sequence[Route]) -> Sequence[Route]:
        self._context.directory.derive({each.agent_id: each for each in routes})
        return routes

    def _has_work(self, found: Recovered) -> Staged[bool]:
        document = found.agent.document
        if start_of(document) is None:
            yield from apart()
        if not self._kind_of(found):
            raise not_hosted(self._life.statuses, found.head, str(_not_found(found.agent_id)))
        if cancel_reason(document) is not None:
            self._cancelled.add(found.agent_id)
        return bool(
            _is_cleaning(document) or spawns_of(document) or (yield from self._is_open(found))
        )

    def _needs_claim(self, found: Recovered) -> Staged[bool]:
        """If it does not, this does all else for it."""
        if (yield from self._is_open(found)):
            return True
        yield from apart()
        if _is_cleaning(found.agent.document):
            life = read_life(self._context.recovery, found.agent_id)
            self._route(found, life, is_free=not found.head.owned)
        self._settle(found.agent_id, found.version, found.agent.document)
        return False

    def _settle(self, name: str, version: int, document: Document) -> None:
        """Children in the outbox are started, so that a stalled process cannot do that later."""
        crash_point("life.before_descendants")
        if spawns := spawns_of(document):
            self._life.lives.start_children(name, version, spawns)
        if cancel_reason(document) is not None:
            self._cancelled.add(name)
            self._ended.add(name)
        self._children[name] = [SelectedLife(each, version, name) for each in children_of(document)]

    def _is_open(self, found: Recovered) -> Staged[bool]:
        """Whether its state has to be changed."""
        document = found.agent.document
        if _is_cleaning(document):
            return not self._note.cleans_up
        if RULES[situation_in(document), LifeEvent.CANCEL] is Reaction.CANCEL:
            if start_of(document) is None:
                yield from apart()
            return not self._has_returned_done(found)
        if cancel_reason(document) is None and (yield from in_batch()):
            recovery = self._context.recovery
            name = inbox_id(found.agent_id, recovery.partitions)
            with suppress(Unprovable):  # logged below
                inbox = (yield from reading_agent(recovery, name)).agent.document
                if not reopening_message(document, run_requests(inbox)):
                    return False
            yield from apart()
        return bool(
            reopening_message_id(self._context, found.agent_id, document, found.next_offset)
        )

    def _has_returned_done(self, found: Recovered) -> bool:
        """An agent without a start stores no outcome for ``DONE``."""
        if start_of(found.agent.document) is not None:
            return False
        return read_life(self._context.recovery, found.agent_id).is_finished

    def _write(self, name: str, note: CancelNote) -> None:
        self._context.directory.write(name, {}, LifeNote(at=wall_ms(), cancel=note))

    def _write_end(self, name: str) -> None:
        self._write(name, CancelNote(id=self._note.id, parts=self._note.parts, is_done=True))

    def _kind_of(self, found: Recovered) -> str:
        """Empty unless nodes run it. A command starts an agent without a start in its state."""
        start = start_of(found.agent.document)
        return start.kind if start else read_life(self._context.recovery, found.agent_id).kind

    def _route(self, found: Recovered, life: LifeEntry, *, is_free: bool) -> None:
        """Have a node run its clean-up, also if it was stopped or paused."""
        if life.status != RouteStatus.QUARANTINED and (
            is_free or life.status != RouteStatus.RUNNING
        ):
            kind, epoch = life.kind or self._kind_of(found), found.head.epoch
            self._context.directory.set_status(found.agent_id, kind, RouteStatus.RUNNING, epoch)


def complete_cancellation(
    lifecycle: Lifecycle, found: Recovered, note: CancelNote, progress: CallerProgress | None = None
) -> None:
    """Continue what a caller has left. Raises :class:`AgentOwned` while an agent is not free."""
    Cancellation(lifecycle, note, _COMPLETION_S).resume(found, progress)


def _give_up(session: Session) -> None:
    undo_claim(session)
    raise _not_found(session.agent_id)


def _not_found(agent_id: str) -> AgentNotFound:
    return AgentNotFound(f"agent {agent_id!r} was never started, or was deleted")


def _is_cleaning(document: Document) -> bool:
    return situation_in(document) is Situation.CANCELLING or is_failing(document)
