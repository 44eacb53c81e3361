"""How sessions begin and end: claims an agent for one, and releases it after a block."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from headwater.concurrency.threads import current_caller
from headwater.concurrency.waves import Staged, alone, apart, in_wave, shared
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentNotFound, AgentOwned, AuthenticationFailed, HeadwaterError
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import ERASES, KEEPS, WITH_OWNER
from headwater.producer.ownership.claim import Claimant, ClaimPolicy, owned_by, release_command
from headwater.producer.publish.staged_calls import awaiting_report, looking
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.steps.waits import refuse_own_claim
from headwater.recovery import Recovered
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor
from headwater.state.runtime.lifecycle import outcome_of

log = logging.getLogger("headwater.session")


def own(
    context: Context,
    who: Claimant,
    policy: ClaimPolicy,
    timeout_s: float,
    seen: int | None = None,
    found: Recovered | None = None,
    *,
    is_of_act: bool = True,
) -> Session:
    """Claim an agent once it is free, or raise :class:`AgentOwned`: at once under ``"refuse"``,
    otherwise after ``timeout_s``. ``"steal"`` first asks the owner's node to release it.

    A claim revives a deleted agent. If it was deleted after the version ``seen``, this raises
    :class:`AgentNotFound` instead, also if another agent has the id by now. ``found`` is the agent
    if the caller has just read it, and no longer uses it.
    """

    def refuse_deleted(head: Head) -> str:
        if seen is not None and head.deleted and head.version > seen:
            raise AgentNotFound(f"agent {head.agent_id!r} was deleted")
        return ""

    agent_id, claimer, recovery = who.agent_id, context.claimer, context.recovery
    recovered = found or recovery.recover_or_empty(agent_id)
    if claimer.is_owned(recovered.head):
        if policy == "refuse" and recovered.head.incarnation == context.lease.incarnation:
            raise owned_by(recovered.head, 'another session has it; claim="refuse"')
        if policy == "wait" and not is_of_act:
            refuse_own_claim(context.config, agent_id)
        if policy == "steal":
            _ask_owner(context, recovered)
    objection = None if seen is None else refuse_deleted
    takeover = claimer.takeover(objection=objection, is_of_act=is_of_act)
    try:
        known, timeout_s = {agent_id: recovered}, 0.0 if policy == "refuse" else timeout_s
        with closing(takeover.run((agent_id,), lambda _: who, timeout_s, known)) as outcomes:
            taken = next(outcomes)
        if taken.claim is None:
            assert taken.error is not None
            if policy == "refuse" and isinstance(taken.error, AgentOwned):
                raise AgentOwned(f'{taken.error}; claim="refuse"', taken.error.epoch)
            raise taken.error
        session = Session(context, who, taken.claim)
        if seen is not None and session.version != seen:
            _check_life(session, seen)
        return session
    except BaseException:
        if tried := takeover.tried[agent_id]:
            context.claims.give_up(agent_id, tried, late=True)
        raise


def _ask_owner(context: Context, found: Recovered) -> None:
    """A login that may not command nodes can wait for a finished agent, which its node releases."""
    try:
        _ask_for_release(context, found.head)
    except AuthenticationFailed:
        if outcome_of(found.agent.document) is None:
            raise


def _ask_for_release(context: Context, head: Head) -> None:
    owner = head.agent_id, head.node_id, head.epoch
    if context.directory._has_topic():  # its producer is connected already
        context.directory.command(release_command(context.config, *owner))
    else:
        context.claimer.ask_for_release(*owner)


def owning_in_wave(context: Context, who: Claimant, seen: int) -> Staged[Session | None]:
    """:func:`own` for an agent that is free. After None, the call is alone and has no claim."""
    if (yield from in_wave()):
        found = yield from looking(context.recovery, who.agent_id)
        owned = yield from shared(_own_free, context, item=(who, found))
        if isinstance(owned, Session):
            if owned.version != seen:
                yield from apart()
                with ExitStack() as failure:
                    failure.callback(owned.release_soon)
                    _check_life(owned, seen)
                    failure.pop_all()
            return owned
        if owned is not None and not isinstance(owned, AgentOwned):
            raise owned
        yield from apart()
    return None


def _own_free(
    context: Context, wanted: Sequence[tuple[Claimant, Recovered]]
) -> list[Session | HeadwaterError | None]:
    def objection(head: Head) -> str:
        return "is not free" if head.owned or not head.exists else ""

    claimants = {who.agent_id: who for who, _ in wanted}
    known = {found.agent_id: found for _, found in wanted}
    takeover = context.claimer.takeover(objection=objection)
    try:
        with closing(takeover.run(known, lambda r: claimants[r.agent_id], 0.0, known)) as outcomes:
            owned = {
                each.who: Session(context, each.who, each.claim) if each.claim else each.error
                for each in outcomes
            }
    except BaseException:
        for agent_id, tried in takeover.tried.items():
            context.claims.give_up(agent_id, tried, late=True)
        raise
    return [owned.pop(who, None) for who, _ in wanted]


def _check_life(session: Session, seen: int) -> None:
    last = session._context.recovery.deletions.last(session.agent_id)
    if last is not None and last.version > seen:
        undo_claim(session)
        raise AgentNotFound(f"agent {session.agent_id!r} was deleted")


def undo_claim(session: Session) -> None:
    """End a session that has not written. If its claim has revived a deleted agent, whose owner's
    DELETE came just before, delete that again.
    """
    last = session._context.recovery.deletions.last(session.agent_id)
    if last is not None and last.sequence + 1 == session.recovered.head.sequence:
        session._in_turn(alone, writing_deletion(session, last.erases))
    else:
        session.release()


def writing_deletion(session: Session, erase: bool, *, with_owner: bool = False) -> Staged[None]:
    """With the turn: end a session by a DELETE, and delete the agent's inbox."""
    context, patch, sent = session._context, ERASES if erase else KEEPS, None
    cursor = InboxCursor.of(runtime_of(session._document))
    if erase:  # the head is kept for ever
        session._who = replace(session._who, session_id="erased", request_id=None)
    elif with_owner:
        session._who = replace(session._who, request_id=WITH_OWNER)
    session._encoder = context.claimer.encoder(session._who, session.epoch, session._claim.nonce)
    if (yield from in_wave()) and not session._is_stopped():
        sent = session._dispatch("DELETE", patch, block=True)
        yield from awaiting_report(context, sent)
        if not sent.settled:
            yield from apart()
    if session._finish("DELETE", patch, sent):
        crash_point("session.before_inbox_deleted")
        yield from context.inboxes.deleting(
            session.agent_id, session.version, erase=erase, cursor=cursor
        )
    else:
        session._check_blocked()


def release_or_log(session: Session | UnclaimedSession) -> None:
    """Release a session that an exception ended, which takes precedence over one of the release."""
    try:
        session.release()
    except HeadwaterError as error:
        log.warning("agent %s is not released yet: %s", session.agent_id, error)


@contextmanager
def releasing[AnySession: (Session, UnclaimedSession, Session | UnclaimedSession)](
    session: AnySession,
) -> Iterator[AnySession]:
    """Releases a session at the end of a block."""
    try:
        try:
            yield session
        except BaseException:
            release_or_log(session)
            raise
        session.release()
    finally:
        session.release_soon()  # where an exception, as from a signal, ended the release early


def releasing_in_wave(session: Session) -> Staged[None]:
    """:meth:`Session.release` as a staged call."""
    if not (yield from in_wave()):
        session.release()
        return
    place = session._turn()
    try:
        if session._turn.ask(place, current_caller()) and _is_idle(session):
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
        session._turn.give_back(place)
    yield from apart()
    session.release()


def _is_idle(session: Session) -> bool:
    """Whether nothing has to be written, or waited for, before a release."""
    if session._is_stopped() or session._has_follow_up or any(session._pauses_before_release()):
        return False
    if not session._context.lease.holds(session._claim.generation):
        return False
    has_outcomes = session._context.outcomes.of_agent(session.agent_id)
    return session._flight.calm() and not (has_outcomes or session._ledger_writer().lacks_notes())
