"""The beginning and the end of an owner's session: claims, releases and deletions."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from headwater.concurrency.staged import Staged, alone, apart, in_batch, shared
from headwater.concurrency.threads import current_caller
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import suggested
from headwater.errors import AgentNotFound, AgentOwned, AuthenticationFailed, HeadwaterError
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import ERASES, KEEPS, WITH_OWNER
from headwater.producer.ownership.claim import Claimant, ClaimPolicy, owned_by, release_command
from headwater.producer.publish.staged_calls import awaiting_report, reading_agent
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.steps.waits import refuse_own_claim
from headwater.recovery import Recovered
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor
from headwater.state.runtime.lifecycle import outcome_of, start_of

log = logging.getLogger("headwater.session")


def own(
    context: Context,
    who: Claimant,
    policy: ClaimPolicy,
    timeout_s: float,
    seen: int | None = None,
    found: Recovered | None = None,
    *,
    outlasts_step: bool = True,
) -> Session:
    """Claim an agent once it is free, and return its session.

    Raises :class:`AgentOwned` after ``timeout_s``. The policy ``"refuse"`` does not wait, but takes
    over from another process that this connection has already seen stay silent for a lease.
    ``"steal"`` first asks the owner's node to release the agent.

    A claim revives a deleted agent. If the agent was deleted after the version ``seen``, this
    raises :class:`AgentNotFound` instead, even if another agent has taken the id since. ``found``
    saves a read if the caller has just read the agent; the caller must not use it afterwards.
    With ``outlasts_step``, the wait continues even if the caller's step is abandoned, as a
    cancellation or a deletion needs.
    """

    def refuse_deleted(head: Head) -> str:
        if seen is not None and head.deleted and head.version > seen:
            raise AgentNotFound(f"agent {head.agent_id!r} was deleted")
        return ""  # no objection

    agent_id = who.agent_id
    recovered = found or context.recovery.recover_or_empty(agent_id)
    if context.claimer.is_owned(recovered.head):
        is_owned_here = recovered.head.incarnation == context.lease.incarnation
        if policy == "refuse" and is_owned_here:
            raise owned_by(recovered.head, 'another session has it; claim="refuse"')
        if policy == "wait" and not outlasts_step:
            refuse_own_claim(context.config, agent_id)  # a step would wait for its own end
        if policy == "steal":
            _ask_to_steal(context, recovered)
    wait_s = 0.0 if policy == "refuse" else timeout_s
    objection = None if seen is None else refuse_deleted
    takeover = context.claimer.takeover(objection=objection, outlasts_step=outlasts_step)
    try:
        known = {agent_id: recovered}
        with closing(takeover.run((agent_id,), lambda _: who, wait_s, known)) as outcomes:
            outcome = next(outcomes)
        if outcome.claim is None:
            assert outcome.error is not None
            if policy == "refuse" and isinstance(outcome.error, AgentOwned):
                raise AgentOwned(f'{outcome.error}; claim="refuse"', outcome.error.epoch)
            raise outcome.error
        session = Session(context, who, outcome.claim)
        # `refuse_deleted` sees only the head, and so misses a deletion whose id was used again.
        if seen is not None and session.version != seen:
            _check_not_deleted(session, seen)
        return session
    except BaseException:
        # A claim may be in the log, although the caller gets no session with which to release it.
        if tried := takeover.tried[agent_id]:
            context.claims.give_up(agent_id, tried, late=True)
        raise


def _ask_to_steal(context: Context, recovered: Recovered) -> None:
    """Ask the owner's node to release the agent.

    A login may lack the right to command nodes. That is no error if the agent has finished, since
    its node then releases it anyway.
    """
    try:
        _ask_for_release(context, recovered.head)
    except AuthenticationFailed:
        if outcome_of(recovered.agent.document) is None:
            raise


def _ask_for_release(context: Context, head: Head) -> None:
    owner = head.agent_id, head.node_id, head.epoch
    if context.directory._has_topic():  # its producer is connected already
        context.directory.command(release_command(context.config, *owner))
    else:
        context.claimer.ask_for_release(*owner)


def owning_in_batch(context: Context, who: Claimant, seen: int) -> Staged[Session | None]:
    """:func:`own` as a staged call, for an agent that is free.

    Returns None if it did not claim the agent. The call is then outside of any batch, so that it
    may block in :func:`own`. Raises :class:`AgentNotFound` if the agent that it claims has taken
    the id after a deletion since the version ``seen``.
    """
    if not (yield from in_batch()):
        return None
    recovered = yield from reading_agent(context.recovery, who.agent_id)
    outcome = yield from shared(_claim_free_agents, context, item=(who, recovered))
    if isinstance(outcome, Session):
        if outcome.version != seen:
            yield from apart()
            with ExitStack() as on_failure:
                on_failure.callback(outcome.release_soon)
                _check_not_deleted(outcome, seen)
                on_failure.pop_all()
        return outcome
    if outcome is not None and not isinstance(outcome, AgentOwned):
        raise outcome
    yield from apart()
    return None


def _claim_free_agents(
    context: Context, wanted: Sequence[tuple[Claimant, Recovered]]
) -> list[Session | HeadwaterError | None]:
    """Claim the agents together, without waiting for any owner. Each gets a session or an error.
    If several calls want the same agent, all but one get None.
    """

    def objection(head: Head) -> str:
        return "is not free" if head.owned or not head.exists else ""

    def claimant_of(recovered: Recovered) -> Claimant:
        return claimants[recovered.agent_id]

    claimants = {who.agent_id: who for who, _ in wanted}
    known = {recovered.agent_id: recovered for _, recovered in wanted}
    takeover = context.claimer.takeover(objection=objection)
    try:
        with closing(takeover.run(known, claimant_of, 0.0, known)) as outcomes:
            results = {
                taken.who: Session(context, taken.who, taken.claim) if taken.claim else taken.error
                for taken in outcomes
            }
    except BaseException:
        for agent_id, tried in takeover.tried.items():
            context.claims.give_up(agent_id, tried, late=True)
        raise
    return [results.pop(who, None) for who, _ in wanted]


def _check_not_deleted(session: Session, seen: int) -> None:
    """Undo the claim and raise if the agent was deleted after the version ``seen``."""
    deletion = session._context.recovery.deletions.last(session.agent_id)
    if deletion is not None and deletion.version > seen:
        undo_claim(session)
        raise AgentNotFound(f"agent {session.agent_id!r} was deleted")


def undo_claim(session: Session) -> None:
    """End a session that has not written anything.

    If its claim came right after a DELETE, it has revived the agent, which is then deleted again.
    """
    deletion = session._context.recovery.deletions.last(session.agent_id)
    if deletion is not None and deletion.sequence + 1 == session.recovered.head.sequence:
        session._call_locked(alone, writing_deletion(session, deletion.erases))
    else:
        session.release()


def writing_deletion(session: Session, erase: bool, *, with_owner: bool = False) -> Staged[None]:
    """With the mutex: end a session by a DELETE, and delete the agent's inbox.

    ``with_owner`` says that the agent is deleted along with its parent, or the agent that it is
    attached to. Unless it erases, the DELETE is marked so, and is undone together with theirs.
    """
    context = session._context
    patch = ERASES if erase else KEEPS
    cursor = InboxCursor.of(runtime_of(session._document))
    if erase:  # the agent's head is kept for ever, so it must not have the caller's ids
        session._who = replace(session._who, session_id="erased", request_id=None)
    elif with_owner:
        session._who = replace(session._who, request_id=WITH_OWNER)
    session._encoder = context.claimer.encoder(session._who, session.epoch, session._claim.nonce)
    sent = None
    if (yield from in_batch()) and not session._cannot_send():
        sent = session._dispatch("DELETE", patch, block=True)
        yield from awaiting_report(context, sent)
        if not sent.settled:  # _finish will block
            yield from apart()
    if session._finish("DELETE", patch, sent):
        crash_point("session.before_inbox_deleted")
        yield from context.inboxes.deleting(
            session.agent_id, session.version, erase=erase, cursor=cursor
        )
    else:
        session._check_blocked()  # always raises, since `_finish` has ended the session


def release_or_log(session: Session | UnclaimedSession) -> None:
    """Release a session after an exception. A failure is only logged, so that it does not hide that
    exception.
    """
    try:
        session.release()
    except HeadwaterError as error:
        log.warning("agent %s is not released yet: %s", session.agent_id, error)


@contextmanager
def releasing[AnySession: (Session, UnclaimedSession, Session | UnclaimedSession)](
    session: AnySession,
) -> Iterator[AnySession]:
    """Release a session at the end of a block."""
    try:
        try:
            yield session
        except BaseException:
            release_or_log(session)
            raise
        session.release()
    finally:
        session.release_soon()  # in case an exception, as from a signal, ended the release early


@contextmanager
def warn_if_block_raises(session: Session | UnclaimedSession) -> Iterator[None]:
    """Log that no node continues an agent with a kind, if its program's block raises. The program
    may catch the exception and open the agent again, so only its death moves the agent.
    """
    try:
        yield
    except BaseException:
        document, name, kind = session._document, session.agent_id, session._who.kind
        is_unfinished = document["session_id"] and not outcome_of(document)
        if kind and is_unfinished and not (session.ended or start_of(document)):
            log.warning(
                "agent %s is released unfinished; open it again, or run it on a node with %s",
                name, suggested("start", name, kind=kind),
            )  # fmt: skip
        raise


def releasing_in_batch(session: Session) -> Staged[None]:
    """:meth:`Session.release` as a staged call."""
    if not (yield from in_batch()):
        session.release()
        return
    guard = session._mutex()
    try:
        # A release that would have to wait is made below, outside of the batch.
        if session._mutex.ask(guard, current_caller()) and _is_idle(session):
            report = session._flush(last=True)
            try:
                sent = session._dispatch("RELEASE", b"", block=True)
                yield from awaiting_report(session._context, sent)
                if not sent.settled:
                    yield from apart()
                session._finish("RELEASE", sent=sent)
            finally:
                session.release_soon()
            session._deliver(report)
            return
    finally:
        session._mutex.give_back(guard)
    yield from apart()
    session.release()


def _is_idle(session: Session) -> bool:
    """Whether nothing has to be written, or waited for, before a release."""
    if session._cannot_send() or session._has_follow_up or any(session._pauses_before_release()):
        return False
    if not session._context.lease.holds(session._claim.generation):
        return False
    has_outcomes = session._context.outcomes.of_agent(session.agent_id)
    if not session._in_flight.calm() or has_outcomes:
        return False
    # The ledger's notes are what the next attempt at the step needs to know; a release writes them.
    return not session._ledger_writer().lacks_notes()
