"""What a restore does to the rest of an agent's life: ledger, belongings and children's reports.

The RESTORE is the one act. What precedes it may be repeated, and what it owes is in its runtime
entries (`headwater.state.runtime.child_reports`), from which any process sends it.

Notes:
- An existing agent keeps its ledger and labels. Unread messages stay unread, and taken messages
  stay taken. If it was stopped or finished, it waits for ``hw.start``.
- Its children continue, and spawning them again does nothing. Its attached agents stay attached and
  are not rewound, but a hosted graph rewinds its thread at its next run.
- A deleted agent returns with the ledger that it had at its deletion, and waits for ``hw.start``.
  An unfinished child continues, even if it was stopped or paused.
- A deleted agent gets back its labels, unread messages, message keys and checkpoint policy. Labels
  and settings from after the deletion stay instead. If a release before 0.13.0 has deleted it, it
  may get the labels from its start or its thread's saver. If such a release has compacted the
  deletion or the restore, it gets the configured policy.
- Children and attached agents that were deleted with it return at their last version, with their
  labels and messages. No child runs twice.
- Retention keeps these labels, messages and agents, and the agent's last version, for
  ``snapshots_keep``. If any of them is gone, restoring a checkpoint of the deleted agent raises
  ``PointNotFound``.
- Each report that the restored version had not taken arrives once, even if a later version took it.
  Reports that it had taken do not arrive again, and an unread repeat is withdrawn.
- The restored state has the hash of the original version, unless one of the things above has
  changed since.
- After you undo a deletion, ``undo_restore`` raises ``InvalidState``, because there was no state
  before the restore. Delete the agent again instead.
- If the id was reused, restoring a version of the earlier agent raises ``PointNotFound`` if it
  would get the later agent's kind or children. Fork that version instead.
- If the restoring process dies, the compactor completes the restore.
- If the restore is interrupted and another process writes to the id, the restored children and
  attachments are deleted again. A grandchild can remain if the new agent has spawned that
  grandchild's parent again. Delete such a grandchild yourself.
- A repeated report carries the child's outcome, or the error ``it was deleted``. The restoring
  process sends it, or the compactor does if that process dies. Likewise, if a ``repair`` drops
  changes that had taken reports, those reports arrive again.
- Restoring a child does not make it report twice. If its parent has already received its outcome or
  its deletion, the child sends nothing when it finishes again. Until the child has a new outcome, a
  restore of the parent repeats the former outcome.
- An agent's chains of snapshots follow each other without gaps, so snapshots alone lead to every
  retained version.
- Each record must match its checksum, and begin at the hash where the previous record ended. A
  chain must end at the hash where the next chain or the indexed head begins. If a record is damaged
  or missing, Headwater uses the previous chain and the events instead.
- A checkpoint's state must also match the hash in the checkpoint. If snapshots and events no longer
  lead to it, Headwater uses the checkpoint's own copy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AgentNotFound, HeadwaterError, PointNotFound, Unprovable
from headwater.fleet.routes.derivation import derived_routes
from headwater.fleet.routes.table import LABELS
from headwater.kafka.topics.data_format import data_format
from headwater.lifecycle.arguments import CLAIM_TIMEOUT
from headwater.lifecycle.family.child_reports import inbox_of, send_owed_reports, try_owed_reports
from headwater.lifecycle.undelete import Returning, find_returning, no_longer_kept
from headwater.log.checkpoint_markers import CheckpointType
from headwater.log.large_patches import PART_BYTES
from headwater.log.lifecycle.deletions import WITH_OWNER
from headwater.log.lifecycle.entry import NO_LIFE, LifeNote, UndoNote, after_deletion, after_restore
from headwater.log.messages.inboxes import id_of_key, inbox_id, messages_of
from headwater.producer.ownership.claim import same_session
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import own, releasing
from headwater.producer.sessions.restored import Restored
from headwater.producer.sessions.session import Session
from headwater.recovery import Recovered
from headwater.recovery.bulk import look_many
from headwater.recovery.history.checkpoints import RESTORES
from headwater.recovery.history.time_travel import PastState, at, last_state
from headwater.state.diff import diff, is_unchanged
from headwater.state.model import Document, new_document
from headwater.state.patch import BASIC_FORMAT, REMOVE, SET, Op, encode_patch
from headwater.state.runtime.belongings import (
    belongings_of,
    keep_belongings,
    note_restored_run,
)
from headwater.state.runtime.child_reports import (
    AWAITED,
    FAILED_CHILDREN,
    FORMER,
    TOPICS,
    round_of,
)
from headwater.state.runtime.entries import CANCELLED, NEXT, RUNTIME, restore_runtime, runtime_of
from headwater.state.runtime.inbox import CURSOR, InboxCursor
from headwater.state.runtime.kept_calls import keep_calls
from headwater.state.runtime.ledger import LedgerEntries, restore_ledger
from headwater.state.runtime.lifecycle import (
    CHILDREN,
    REPORTED,
    SPAWNED,
    Failed,
    children_of,
    outcome_of,
    parent_of,
    start_of,
)
from headwater.state.runtime.spawns import OUTBOX, VERSIONS, report_key, spawns_of
from headwater.state.values.codec import copy_stored, copy_value

_RUNTIME_PATH = ("tool_contexts", RUNTIME)


def restore_owned(session: Session, target: Recovered, reason: str) -> Restored:
    """See ``Session.restore``; the caller holds the session's mutex."""
    context, agent_id, before = session._context, session.agent_id, session.version
    present, returning = session._document, Returning()
    if was_deleted := not present["session_id"]:
        last = last_state(context.recovery, agent_id, before)
        _check_ledger_is_known(context, target, last)
        returning = find_returning(context.recovery, target, last)
        _prepare_undoing(session, target, last, returning)
        present = _last_of_life(target, last).agent.document
    document = _restored_state(session, target, present)
    if _is_same(session._document, document):
        if LedgerEntries(document["tool_contexts"]).is_uncounted:
            session._effects.restart()  # only its memory says that it has come to an effect since
        return Restored(agent_id=agent_id, version=before, before=before, target=target)
    details = {RESTORES: target.version, **({"reason": reason} if reason else {})}
    label = f"before version {target.version} was restored"
    if returning.inbox is not None:  # first, or a sender who repeats a key would send twice
        context.inboxes.bring_back(agent_id, returning.inbox, before, session._renew_claim)
        crash_point("undelete.after_inbox")
    kept, _ = session._send_checkpoint(CheckpointType.AUTOMATIC.value, label, details)
    is_damaged = session.recovered.tried or session.recovered.inapplicable
    # Only now: the checkpoint may have settled a doubt, which replaces the session's document.
    difference = None if was_deleted or is_damaged else _difference(session, document)
    size_bytes = session._replacing(session._write_restore, document, difference)
    if was_deleted:
        crash_point("undelete.after_record")
        _derive_routes(session, document, returning.labels)
    try_owed_reports(context, agent_id, document, session.version)
    return Restored(
        agent_id=agent_id,
        version=session.version,
        before=before,
        target=target,
        checkpoint_id=kept.checkpoint_id,
        size_bytes=size_bytes,
    )


def _is_same(one: Document, other: Document) -> bool:
    """Most versions differ in the number of messages, which spares a pass over the state."""
    return len(one["messages"]) == len(other["messages"]) and is_unchanged(one, other)


def _difference(session: Session, document: Document) -> bytes | None:
    """The patch from the session's state to ``document``; None if the cluster's format lacks
    such a RESTORE, or if the patch is larger than the state.

    It sets the runtime entries as a whole, because the life entry is derived from the patch alone.
    """
    number = data_format(session._context.config)
    if number <= BASIC_FORMAT:
        return None
    ops = diff(session._document, document, data_format=number)
    if RUNTIME in document["tool_contexts"]:
        ops = [op for op in ops if not _changes_runtime(op)]
        ops.append((SET, _RUNTIME_PATH, document["tool_contexts"][RUNTIME]))
    patch = encode_patch(ops)
    return patch if len(patch) <= max(session.size_bytes, PART_BYTES) else None


def _changes_runtime(op: Op) -> bool:
    """Whether an operation changes only the content of the map of runtime entries."""
    code, path, *_ = op
    is_inside = tuple(path[:2]) == _RUNTIME_PATH
    # Setting or removing the map itself decides its place among the keys.
    return is_inside and not (len(path) == len(_RUNTIME_PATH) and code in (SET, REMOVE))


def _prepare_undoing(
    session: Session, target: Recovered, last: Recovered | None, returning: Returning
) -> None:
    """Note the undoing of a deletion, and restore what was deleted with the agent, from the leaves
    up. Writes nothing if a part of that is no longer kept.
    """
    context, agent_id = session._context, session.agent_id
    present = _last_of_life(target, last)
    has_belongings = any(belongings_of(agent_id, present.agent.document))
    if has_belongings and last is not None and any(belongings_of(agent_id, last.agent.document)):
        _check_same_life(agent_id, target.version, target.agent.document, last.agent.document)
    belongings = _deleted_belongings(context, present)
    if has_belongings or returning != Returning():  # from here on, the compactor completes it
        undo = UndoNote(version=session.version, target=target.version, labels=returning.labels)
        context.directory.write(agent_id, {}, LifeNote(at=wall_ms(), undo=undo))
    for deleted, state in reversed(belongings):
        _restore_belonging(context, deleted, state)


def _check_ledger_is_known(context: Context, target: Recovered, last: Recovered | None) -> None:
    """Only a deleted agent's last state has all its effects. Without it, they could be repeated."""
    if _last_of_life(target, last) is last:
        return
    with suppress(PointNotFound):
        following = at(context.recovery, target.agent_id, target.version + 1)
        if not following.agent.document["session_id"]:
            return  # the deletion follows directly
    if last is None:
        raise no_longer_kept(target.agent_id, "its last version, which lists its effects")
    raise PointNotFound(
        f"agent {target.agent_id!r}: version {target.version} is that of an earlier agent with "
        "this id, and lacks its later effects; restore that agent's last version first, or fork it"
    )


def _last_of_life(target: Recovered, last: Recovered | None) -> Recovered:
    """The id's ``last`` state if that is kept and has the same start; else ``target``."""
    is_same_life = last and start_of(last.agent.document) == start_of(target.agent.document)
    return last if last and is_same_life else target


def _deleted_inbox(context: Context, agent_id: str) -> Document:
    name = inbox_id(agent_id, context.recovery.partitions)
    last = last_state(context.recovery, name, context.recovery.recover_or_empty(name).version)
    return new_document() if last is None else last.agent.document


def complete_undo(context: Context, found: Recovered, undo: UndoNote) -> None:
    """Continue the undoing of a deletion, unless the agent has been written since."""
    if not found.head.exists or found.version != undo.version:
        return
    with suppress(PointNotFound, AgentNotFound):  # erased, or no longer kept
        target = at(context.recovery, found.agent_id, undo.target)
        timeout_s = CLAIM_TIMEOUT.total_seconds() / 3
        mark = WITH_OWNER if found.head.request_id == WITH_OWNER else None
        who = replace(same_session(target), request_id=mark)
        session = own(context, who, "wait", timeout_s, found.version)
        with releasing(session):
            if session.version == undo.version:
                session._restore_to(PastState(recovered=target), reason="its caller had ended")


def _derive_routes(session: Session, document: Document, labels: dict[str, str] | None) -> None:
    """Those of an agent whose deletion was undone. The compactor writes them, too."""
    context, agent_id = session._context, session.agent_id
    deleted = after_deletion(NO_LIFE, session.version, session.epoch, 0)
    life = after_restore(deleted, [(SET, ("tool_contexts",), document["tool_contexts"])])
    records = derived_routes(agent_id, life, session.epoch)
    with suppress(HeadwaterError):
        if labels is not None:
            del records[LABELS + agent_id]  # those of the start
            _repeat_labels(context, agent_id, labels, session.version)
        context.directory.write(agent_id, {k: r for k, r in records.items() if r})


def _repeat_labels(context: Context, agent_id: str, labels: dict[str, str], version: int) -> None:
    """For compactors before 0.13.0, which ignore the labels of an `UndoNote`. This note yields to
    all labels and deletions after the one that ``version`` has undone.
    """
    deletion = context.recovery.deletions.last(agent_id)
    if deletion is not None and deletion.version < version:
        note = LifeNote(at=deletion.at + 1, labels=labels, is_imported=True)
        context.directory.write(agent_id, {}, note)


def _check_same_life(agent_id: str, version: int, past: Document, present: Document) -> None:
    """Refuse a mix of two agents: the state of one with the kind or the relatives of the other."""
    starts = start_of(past), start_of(present)
    if starts[0] not in (None, starts[1]) and starts[1] is not None:
        raise PointNotFound(
            f"agent {agent_id!r}: version {version} is that of an earlier agent with this id, "
            "which was deleted; fork it to another id instead"
        )


def _restored_state(session: Session, target: Recovered, present: Document) -> Document:
    """``present`` is the agent's state, or its last one if it is deleted."""
    context, agent_id, past = session._context, session.agent_id, target.agent.document
    was_deleted = not session._document["session_id"]
    if not was_deleted and _is_same(present, past):
        return present
    _check_same_life(agent_id, target.version, past, present)
    document: Document = copy_stored(past)
    restore_ledger(document, present)
    restore_runtime(document, present)
    keep_calls(document, runtime_of(past), context.now_ms(), is_past=True)
    keep_belongings(agent_id, document, present)
    note_restored_run(agent_id, document, present)
    if NEXT in runtime_of(past) and CANCELLED not in runtime_of(present):
        _entries(document)[NEXT] = copy_value(runtime_of(past)[NEXT])
    _stop_if_undone(document)
    _keep_own_report(context, agent_id, document, present, was_deleted)
    owe_reports(context, agent_id, document, past, session.version + 1, was_deleted=was_deleted)
    return document


def _stop_if_undone(document: Document) -> None:
    """A result or a wait from before a clean-up would present refunded work as standing."""
    cleaned, runtime = LedgerEntries(document["tool_contexts"]).clean_up, runtime_of(document)
    if cleaned is not None and cleaned.is_rewound and "error" not in runtime.get(NEXT, ("error",)):
        del _entries(document)[NEXT]


def _deleted_belongings(context: Context, owner: Recovered) -> list[tuple[Recovered, Recovered]]:
    """What was deleted with an agent, owners first: each as it is now, and at its last version.
    Raises :class:`PointNotFound` if one cannot return whole.
    """
    found: list[tuple[Recovered, Recovered]] = []
    left, seen = list(belongings_of(owner.agent_id, owner.agent.document)), {owner.agent_id: owner}
    while left:
        belonging = left.pop()
        deleted = context.recovery.recover_or_empty(name := belonging.agent_id)
        # The claim of an interrupted call has this request id, too.
        was_with_owner = deleted.head.request_id == WITH_OWNER
        if name in seen or deleted.agent.document["session_id"] or not was_with_owner:
            continue
        above = seen[belonging.owner]
        if (last := last_state(context.recovery, name, deleted.version)) is None:
            if _has_lost_past(context, deleted):
                raise no_longer_kept(owner.agent_id, f"agent {name!r}, which was deleted with it")
        elif belonging.includes(last.agent.document) and not _is_of_earlier_life(
            context, last, above.agent_id, above.agent.document, above.version
        ):
            find_returning(context.recovery, last, last)  # raises before anything has returned
            seen[name] = last
            found.append((deleted, last))
            left += belongings_of(name, last.agent.document)
    return found


def _has_lost_past(context: Context, deleted: Recovered) -> bool:
    """Of a belonging without a last state: whether retention has removed that."""
    if deleted.version <= 1 or context.recovery.deletions.last(deleted.agent_id, erasing=True):
        return False
    with suppress(PointNotFound):
        at(context.recovery, deleted.agent_id, 1)
        return False  # all of its versions are kept, and none has a state
    return True


def _restore_belonging(context: Context, deleted: Recovered, last: Recovered) -> None:
    who = replace(same_session(last), request_id=WITH_OWNER)
    timeout_s = CLAIM_TIMEOUT.total_seconds()
    with releasing(own(context, who, "wait", timeout_s, deleted.version)) as session:
        if session.version == deleted.version:
            session._restore_to(PastState(recovered=last), reason="with its owner")
    crash_point("undelete.after_belonging")


def _is_of_earlier_life(
    context: Context, child: Recovered, parent: str, document: Document, version: int
) -> bool:
    """Whether a parent, with ``document`` at ``version``, had not started a child in its outbox
    yet, so that the agent of that id is the child of a predecessor.
    """
    name, spawned = child.agent_id, runtime_of(child.agent.document).get(SPAWNED)
    if not spawned or (spawn := spawns_of(document).get(name)) is None or spawn.retry:
        return False
    with suppress(PointNotFound):
        states = (at(context.recovery, parent, v) for v in range(version - 1, spawned - 1, -1))
        return any(name not in spawns_of(each.agent.document) for each in states)
    return False


def _keep_own_report(
    context: Context, agent_id: str, document: Document, present: Document, was_deleted: bool
) -> None:
    """A child reports once, and keeps that outcome for a restore of its parent."""
    if (parent := parent_of(present)) is None:
        return
    entries = _entries(document)
    if REPORTED not in entries:
        if was_deleted:  # that was reported, unless the parent's deletion was undone as well
            above = context.recovery.recover_or_empty(parent).agent.document
            if agent_id in children_of(above) and not round_of(above, agent_id):
                entries[REPORTED] = True
        elif outcome_of(present) is not None and outcome_of(document) is None:
            context.lives.report(agent_id, present)
            entries[REPORTED] = True
    if outcome_of(document) is not None:
        entries.pop(FORMER, None)
    elif outcome_of(present) is not None:
        entries[FORMER] = copy_value(runtime_of(present)[NEXT])


def owe_reports(
    context: Context,
    agent_id: str,
    document: Document,
    past: Document,
    version: int,
    *,
    was_deleted: bool = False,
) -> None:
    """Let ``document``, which has the state of ``past`` and the present runtime entries, get one
    report of each child that ``past`` had not taken, and no others. It becomes ``version``.
    """
    if not (children := children_of(document) | children_of(past)):
        return
    entries = _entries(document)
    entries[CHILDREN] = children
    if topics := runtime_of(past).get(TOPICS):
        entries[TOPICS] = entries.get(TOPICS, {}) | topics
    if failed := runtime_of(past).get(FAILED_CHILDREN):
        entries[FAILED_CHILDREN] = entries.get(FAILED_CHILDREN, {}) | failed
    if was_deleted:  # with their inbox; and no one knows which of these children have run
        for name in (OUTBOX, VERSIONS):
            entries.pop(name, None)
        inbox = _deleted_inbox(context, agent_id)
        missing = [child for child in entries[CHILDREN] if not _has_taken(past, child, inbox)]
        rounds = dict.fromkeys(missing, version)
    else:
        # First, so that no report that is to be withdrawn can arrive later.
        with suppress(Unprovable):  # the round of that child stays
            send_owed_reports(context, agent_id, document, version - 1)
        rounds = _rounds(context, agent_id, document, past, version)
    if rounds or AWAITED in entries:
        entries[AWAITED] = rounds


def _rounds(
    context: Context, agent_id: str, document: Document, past: Document, version: int
) -> dict[str, int]:
    """The entry ``awaited``. Marks the unread reports that ``past`` has had as taken."""
    keys = {child: report_key(child, round_of(document, child)) for child in children_of(document)}
    inbox, runtime = inbox_of(context, agent_id), runtime_of(document)
    unsent = {child for child, key in keys.items() if id_of_key(inbox, key) is None}
    unsent = {child for child in unsent if not _has_taken(past, child, inbox)}
    running = {*runtime.get(OUTBOX, ()), *_unreported(context, agent_id, unsent)}
    inbox = inbox_of(context, agent_id) if unsent else inbox  # one may have reported meanwhile
    cursor, messages = InboxCursor.of(runtime), messages_of(inbox)
    unread = {each.key: each.id for each in messages if cursor.is_unread(each.id)}
    rounds, withdrawn = {}, []
    for child, key in keys.items():
        round_ = round_of(document, child)
        is_to_come = id_of_key(inbox, key) is None and (round_ or child in running)
        if _has_taken(past, child, inbox):
            withdrawn += [unread[key]] if key in unread else []
            if round_ < 0 and is_to_come:  # a later retry still runs, and cannot be begun again
                rounds[child] = round_
        else:
            rounds[child] = round_ if key in unread or is_to_come else version
    if withdrawn:
        cursor.advance(messages, withdrawn)
        _entries(document)[CURSOR] = cursor.stored()
    return rounds


def _has_taken(state: Document, child: str, inbox: Document) -> bool:
    """Whether a version of the parent has a child's report. The inbox is asked first, since format
    3 takes reports without noting it.
    """
    runtime = runtime_of(state)
    if child not in runtime.get(CHILDREN, ()) or CURSOR not in runtime:
        return False
    if (sent := id_of_key(inbox, report_key(child, round_of(state, child)))) is not None:
        return not InboxCursor.of(runtime).is_unread(sent)
    return child not in runtime.get(AWAITED, ()) and child not in runtime.get(OUTBOX, ())


def _unreported(context: Context, parent: str, children: Collection[str]) -> Iterator[str]:
    for found in look_many(context.recovery, children) if children else ():
        if isinstance(found, Failed):
            if not isinstance(found.error, Unprovable):
                raise found.error
            yield found.agent_id  # after its repair
        elif parent_of(found.agent.document) == parent:
            has_reported = REPORTED in runtime_of(found.agent.document)
            if not has_reported:
                yield found.agent_id


def _entries(document: Document) -> dict[str, Any]:
    entries: dict[str, Any] = document["tool_contexts"].setdefault(RUNTIME, {})
    return entries
