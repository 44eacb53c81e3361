"""A process's working copy of one agent's state, and the draft that changes it.

Three classes share this base: ``Session`` and ``UnclaimedSession`` (through ``AbstractSession``),
and the ``FreeAgent`` of a transaction. It sends no change itself; its subclasses do.

A draft edits the document in place, and keeps an undo log. It passes through these methods::

    _open_draft -> the caller's block -> _seal -> _close_draft   the change stays
                                      -> _roll_back_draft        it is rolled back

Meanwhile other callers read a copy of the document to which the undo log is applied: see ``_read``.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple, TypeVar, Unpack

from headwater.concurrency.threads import Caller, current_caller, pause
from headwater.config.checkpoint_policy import PolicySettings
from headwater.config.convert import LevelLike, as_level
from headwater.config.levels import Level
from headwater.diagnostics.tracing import is_tracing
from headwater.errors import ChangeRejected, Conflict, HeadwaterError, InvalidState, TooLarge
from headwater.kafka.topics.data_format import data_format
from headwater.log.checkpoint_markers import Note
from headwater.log.checkpoints import Checkpoint, noted
from headwater.log.lifecycle.step_marks import StepMarks
from headwater.producer.consistency.operation_samples import BegunOperation
from headwater.producer.effects.attempt import has_program_changes
from headwater.producer.effects.ledger_writer import SessionEffects
from headwater.producer.messages.session_inbox import SessionInbox
from headwater.producer.ownership.claim import Claimant
from headwater.producer.publish.large_patches import in_one_record
from headwater.producer.publish.markers import send_policy
from headwater.producer.sessions.committed_state import Rewind, StateReader, before_draft
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.edit_watch import SessionEditWatch
from headwater.producer.sessions.mutex import FairMutex
from headwater.producer.steps.loop_hooks import LoopHooks
from headwater.producer.steps.traces import seal_traces
from headwater.recovery import Recovered
from headwater.state.drafts.draft import Recorder, StateView
from headwater.state.drafts.views import MapView
from headwater.state.migration_version import STATE_VERSION, version_of
from headwater.state.model import AgentState, Document, broken_rule, invalid_state, state_hash
from headwater.state.runtime.entries import NEXT, RUNTIME, reinstate_runtime, runtime_of
from headwater.state.runtime.inbox import has_set_aside, has_taken
from headwater.state.runtime.ledger import LEDGER, LedgerEntries
from headwater.state.runtime.lifecycle import StepOrigin, hold_outcome, seal_next
from headwater.state.runtime.spawns import OUTBOX
from headwater.state.values.codec import copy_value, heaviest, pack
from headwater.state.values.conversion import Stored

T = TypeVar("T")

_COPY_AGAIN_S = 0.001


class _DraftProgress(NamedTuple):
    """How far drafts have changed the document. A copy of the document is consistent if this is the
    same before and after the copying.
    """

    recorder: Recorder
    is_open: bool
    edition: int
    undo_length: int


class WorkingCopy:
    """One agent's state in this process, changed by one draft at a time.

    Only the holder of ``_mutex`` changes it, except in a ``FreeAgent``, which belongs to one
    transaction. Any thread or task may read it.
    """

    # CPython is slower at every attribute of an object that has over 30 in its dict.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_blocked",
        "_causality",
        "_code_version",
        "_context",
        "_document",
        "_drafter",
        "_edition",
        "_ended_wait",
        "_ends_step",
        "_has_collected_garbage",
        "_has_follow_up",
        "_has_ids",
        "_has_set_aside_mark",
        "_inbox",
        "_is_draft_open",
        "_is_folding",
        "_ledger",
        "_level",
        "_loop",
        "_max_state_bytes",
        "_mutex",
        "_now_ms",
        "_origin",
        "_partition",
        "_parts_before_draft",
        "_patience_s",
        "_provisional",
        "_reader",
        "_recorder",
        "_size_bytes",
        "_state_version",
        "_step",
        "_step_marks",
        "_types",
        "_watch",
        "_who",
        "recovered",
    )  # fmt: skip

    _effects: SessionEffects | None = None
    """Only a session with a claim has effects."""

    # Set for each new document, by `_install`.
    _document: Document
    """The state in its stored form. It includes the edits of the open draft."""
    _is_draft_open: bool
    _size_bytes: int
    """An upper bound of the packed document's size."""
    # The document's values before the edits of an unsealed draft. `_seal` compares with them.
    _ledger: Any
    _step: int
    _has_ids: bool
    """Whether the document has this session's session id and request id."""

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        self._context = context
        self._types = context.recovery.types
        self._who = who
        self._partition = recovered.partition
        self._blocked: HeadwaterError | None = None
        """The error that every call raises once the session has ended. Any thread may set it."""
        self.recovered = replace(recovered, _is_in_session=True)
        """What the session was opened with."""
        self._causality = context.causality
        self._causality.recovered(recovered.partition, recovered.next_offset)
        self._level = context.config.level
        self._max_state_bytes = context.config.max_state_bytes
        # Longer than librdkafka's own timeout, which is what reports a change as failed.
        self._patience_s = context.config.send_timeout.total_seconds() + 5

        # Drafts.
        self._mutex = FairMutex(f"agent {who.agent_id!r}: a change is open", self._patience_s)
        """If a new holder finds a draft open, an exception has left that draft behind."""
        self._drafter: Caller | None = None
        """The caller whose draft was opened last."""
        self._edition = 0
        """Rises with each draft, rollback and new document, so that readers notice them."""
        self._is_folding = False
        """Whether a record from the log is being applied, which leaves no undo log."""
        self._parts_before_draft: dict[tuple[int, int, Rewind], tuple[Any, Any]] = {}
        """The cache of :meth:`_hide_draft`. Beside each copy it keeps the original part, whose id
        is in the key and must not be reused."""
        self._has_collected_garbage = False
        """Whether :meth:`copy` has run the collector during the open draft."""
        self._watch = SessionEditWatch(who.agent_id)

        # The step in progress.
        self._now_ms = context.now_ms
        self._ended_wait: object = None
        """The stored wait that the step in progress follows."""
        self._ends_step = False
        """Whether the sealed draft stores what follows the step."""
        self._origin: StepOrigin | None = None
        """How the step began. A wait that it stores uses this to ignore earlier wake requests."""
        self._step_marks = StepMarks()
        """When steps began and how long they took, for the headers of the next record."""
        self._provisional: tuple[str, ...] = ()
        """The path of an entry for streamed, unfinished output. No later attempt at the step begins
        from it, so `has_program_changes` ignores its changes.
        """
        self._loop: LoopHooks | None = None
        """The call of a loop's body that is in progress."""
        self._has_follow_up = False
        """Whether the last change left children to be started, or a mark to be removed."""
        self._has_set_aside_mark = has_set_aside(recovered.agent.document)
        """Whether the directory lists the agent for a message that is set aside."""

        # Versions of the state's layout, as migrations number them.
        self._code_version = context.state_version
        self._state_version: int | None = None
        """The version that the next change gives the state; None while the code has none."""

        attempts = context.config.max_message_attempts
        self._inbox = SessionInbox(context.inboxes, who.agent_id, recovered.next_offset, attempts)
        self._inbox.is_expected = has_taken(recovered.agent.document)
        self._install(recovered.agent.document, recovered._state_bytes)

    @property
    def agent_id(self) -> str:
        """The agent."""
        return self._who.agent_id

    @property
    def session_id(self) -> str:
        """The session."""
        return self._who.session_id

    @property
    def state(self) -> StateView:
        """The state, to be read; ``change()`` changes it. Without another caller's open draft."""
        return self._reader

    @property
    def state_hash(self) -> bytes:
        """The hash of the state."""
        return self._read(partial(state_hash, self.agent_id))

    @property
    def size_bytes(self) -> int:
        """An estimate of the state's serialized size, which is never too low."""
        return self._size_bytes

    @property
    def ended(self) -> bool:
        """Whether every later call raises: released, fenced, or its connection closed."""
        return self._blocked is not None

    @property
    def exists(self) -> bool:
        """Whether the log knows the agent, as far as this session has read it."""
        return True

    def now(self) -> datetime:
        """The time by which the agent's waits end, in UTC; a test can advance it."""
        return datetime.fromtimestamp(self._now_ms() / 1000, UTC)

    def copy(self) -> AgentState:
        """A plain copy of the state as of one version, the caller's to keep."""
        if self._has_draft() and not self._has_collected_garbage:
            # The draft may be that of an interrupted block, which holds the mutex only because a
            # traceback in a reference cycle keeps it alive. The copy must not include that draft,
            # or replace() would write it.
            self._has_collected_garbage = True
            gc.collect()
        return AgentState(self.agent_id, **self._read(self._types.load))

    def set_checkpoint_policy(self, **settings: Unpack[PolicySettings]) -> None:
        """Override the configured checkpoint policy for this agent.

        Changes only the settings that you name. None resets one, and an empty call resets all.
        ``enabled=False`` stops automatic checkpoints. The state and its version do not change.
        Raises :class:`ConfigError` and :class:`Unavailable`.
        """
        self._check_blocked()
        send_policy(self._context, self.agent_id, settings)

    # The life of a draft.

    def _open_draft(self, caller: Caller | None = None) -> StateView:
        """With the mutex: open a draft."""
        if self._is_draft_open:  # an exception has left it behind
            self._roll_back_draft()
        caller = caller or current_caller()
        if caller is not self._drafter:  # views that the last caller kept must stay closed
            self._recorder, self._drafter = self._new_recorder(), caller
            self._recorder.source, self._recorder.watch = self._inbox, self._watch
        view = self._recorder.reset()
        if self._watch.parts or self._watch.inserted:
            self._watch.begin_change()
        self._edition += 1
        self._is_draft_open, self._has_collected_garbage = True, False
        return view

    def _seal(self) -> bytes | None:
        """Add Headwater's own entries to the draft, check it, and return its patch.

        Returns None if the draft changes nothing. The draft stays open, so that it can still be
        rolled back. Raises :class:`InvalidState` if it breaks a rule, :class:`TooLarge` if it
        exceeds a limit, and :class:`ChangeRejected` if it was rolled back already.
        """
        # This runs for every change, so each step's condition is inlined for speed.
        if not self._is_draft_open:
            raise self._rolled_back_error()
        recorder = self._recorder
        document = self._document
        # A draft that has operations, and neither gaps nor objects to compare, cannot be empty.
        # A gap is an entry of the undo log without an operation in the patch. A loan is an object
        # that the draft shares with the program, and whose edits show only by comparison.
        may_hide_edits = recorder.has_gaps or recorder._loans or self._watch.parts
        if (may_hide_edits or not recorder.undo) and not self._record_edits():
            return None
        # A later attempt may begin from a change of the program, and then need not ask again for
        # the calls before it. This is decided before Headwater's own operations are added below.
        follows_calls = self._ledger is not None and has_program_changes(
            recorder.ops, bool(recorder.taken), self._provisional
        )

        if not self._has_ids:
            view = recorder.view
            view.session_id = self._who.session_id
            view.request_id = self._who.request_id
        if self._state_version is not None:
            self._stamp_version(recorder.view.metadata)
        if follows_calls or document["tool_contexts"].get(LEDGER) is not self._ledger:
            self._seal_ledger(recorder.view.tool_contexts, follows_calls)
        if document["tool_contexts"].get(RUNTIME) is not recorder.runtime:
            reinstate_runtime(recorder)
        if recorder.runtime is not None:
            self._seal_runtime(recorder.runtime)
        if document["step"] < self._step:  # the effects of repeated steps are new ones
            LedgerEntries(recorder.view.tool_contexts).begin_round()

        if broken_rule(document) is not None:
            self._check_rules(document)
        patch = recorder.patch()
        # A change adds at most its own bytes, so the state is measured only near the limit.
        self._size_bytes += len(patch)
        if self._size_bytes > self._max_state_bytes:
            self._size_bytes = len(pack(document))
            self._check_size(document, self._size_bytes)
        self._has_ids, self._step = True, document["step"]
        return patch

    def _pack_draft(self) -> bytes | None:
        """Seal the draft for a transaction, and return its patch; None if it changes nothing. A
        large patch is written in parts now, and the result then only names them.
        """
        patch = self._seal()
        if patch is None:
            self._close_draft()
            return None
        return in_one_record(self._context, self.agent_id, patch, block=True)

    def _close_draft(self) -> None:
        """Close the draft, and keep its edits."""
        self._recorder.close()
        self._is_draft_open = False
        if self._parts_before_draft:
            self._parts_before_draft = {}
        if self._ends_step and self._effects is not None:
            self._ends_step = False
            # The step will not be repeated, so its failed calls need not be remembered.
            self._effects.attempt.failures.end_step()

    def _roll_back_draft(self) -> None:
        """Roll an open draft back. If an exception interrupts this, it can be called again."""
        if self._is_draft_open:
            self._edition += 1
            self._ends_step = False
            self._recorder.rollback()
            self._cache_document_fields()
            self._close_draft()

    def _leave(self, holder: object) -> None:
        """Release the mutex for ``holder``, and roll its draft back unless the draft was sent."""
        try:
            if (
                self._is_draft_open
                and self._mutex.is_held_by(holder)
                and not self._draft_was_sent()
            ):
                self._roll_back_draft()
        finally:
            self._mutex.give_back(holder)

    def _draft_was_sent(self) -> bool:
        """Whether the open draft may have been sent. It then stays until the log decides."""
        return False

    def _rolled_back_error(self) -> ChangeRejected:
        return ChangeRejected(
            f"agent {self.agent_id!r}: this change was taken back before its end; make it again"
        )

    # The steps of sealing.

    def _record_edits(self) -> bool:
        """Record the edits of the program's own objects, and return whether the draft changes
        anything.
        """
        recorder = self._recorder
        recorder.write_back()
        if self._watch.parts and not recorder.is_internal:
            self._watch.check_change()
        return not recorder.is_empty

    def _stamp_version(self, metadata: MapView | dict[str, Any]) -> None:
        """Write the version of the state's layout to ``metadata``, even if a change removed it."""
        version = self._state_version
        if version is not None and metadata.get(STATE_VERSION, 1) != version:
            metadata[STATE_VERSION] = version

    def _seal_ledger(self, tool_contexts: MapView, follows_calls: bool) -> None:
        """Bring the ledger of effects up to date with the draft."""
        if self._document["tool_contexts"].get(LEDGER) is not self._ledger:
            self._keep_ledger(tool_contexts)
        if follows_calls:
            self._note_calls_followed(tool_contexts)
        next_entry = runtime_of(self._document).get(NEXT)
        # A new entry ends the step. It has no date yet, since `seal_next` comes after this.
        if self._effects is not None and next_entry is not None and "at" not in next_entry:
            self._effects.attempt.write_end(LedgerEntries(tool_contexts))
            self._ends_step = True

    def _keep_ledger(self, tool_contexts: MapView) -> None:
        """Put the ledger back after a change has replaced or removed it as a whole. An agent's
        first ledger is accepted.
        """
        if self._ledger is not None:
            tool_contexts[LEDGER] = Stored(self._ledger)
        self._ledger = self._document["tool_contexts"][LEDGER]

    def _note_calls_followed(self, tool_contexts: MapView | dict[str, Any]) -> None:
        """Note in the ledger that the program's change follows the calls that have returned."""
        if self._effects is not None and self._effects.attempt.awaits_change:
            self._effects.attempt.follow(LedgerEntries(tool_contexts))

    def _seal_runtime(self, runtime: dict[str, Any]) -> None:
        """Complete the draft's runtime entries, and note whether the change needs a follow-up."""
        is_mark_outdated = self._has_set_aside_mark and not has_set_aside(self._document)
        self._has_follow_up = is_mark_outdated or bool(runtime.get(OUTBOX))
        if is_tracing():
            seal_traces(self._recorder)
        if NEXT in runtime:
            # A hosted class's new outcome is held back while any of its effects is unknown.
            if self._effects is not None and self._effects.is_of_class:
                hold_outcome(self._recorder)
            seal_next(self._recorder, self._ended_wait, self._origin, self._now_ms())

    def _check_rules(self, document: Document) -> None:
        """Raise :class:`InvalidState` if the document must not be published."""
        if (broken := broken_rule(document)) is not None:
            raise invalid_state(self.agent_id, *broken)

    def _check_size(self, document: Document, size_bytes: int) -> None:
        """Raise :class:`TooLarge` if the document exceeds ``max_state_bytes``."""
        limit = self._max_state_bytes
        if size_bytes > limit:
            what = f"agent {self.agent_id!r}: its state"
            raise TooLarge(what, size_bytes, limit, heaviest(document))

    # Reading while another caller has a draft open.

    def _has_draft(self) -> bool:
        """Whether the caller is inside the block of its own draft."""
        holder = self._mutex.first()
        drafter = self._drafter
        if not self._is_draft_open or holder is None:
            return False
        return holder.caller is drafter and drafter is current_caller()

    def _own_draft(self) -> Recorder | None:
        """The open draft, if the caller is inside its block."""
        return self._recorder if self._has_draft() else None

    def _read(self, read: Callable[[Any], T], part: Any = None, rewind: Rewind = before_draft) -> T:
        """Call ``read`` with the document, or a ``part``, that no other caller changes meanwhile.

        This does not wait for the mutex, whose holder may hang. It only joins the queue, so that
        no further draft begins, and copies the document without the open draft.
        """
        if self._has_draft():
            return read(self._recorder.current(self._document if part is None else part))
        guard = self._mutex()
        try:
            if self._mutex.ask(guard, current_caller()) and not self._is_draft_open:
                return read(self._document if part is None else part)
            while (copy := self._copy_undisturbed(guard, part, rewind)) is None:
                pause(_COPY_AGAIN_S)
        finally:
            self._mutex.give_back(guard)
        return read(copy)

    def _copy_undisturbed(self, guard: object, part: Any, rewind: Rewind) -> Any:
        """A copy without the open draft; None if the document was changed meanwhile."""
        before = self._draft_progress()
        # Folding needs the mutex. So if this reader has it, an exception has left the flag set.
        if self._is_folding and not self._mutex.is_held_by(guard):
            return None
        recorder = before.recorder
        undo = recorder.undo[: before.undo_length] if before.is_open else []
        try:
            copy = rewind(recorder.document if part is None else part, undo)
        except LookupError:  # an undo entry met a list that had changed
            if self._draft_progress() == before:
                raise
            return None
        return copy if self._draft_progress() == before else None

    def _draft_progress(self) -> _DraftProgress:
        return _DraftProgress(
            self._recorder, self._is_draft_open, self._edition, len(self._recorder.undo)
        )

    def _hide_draft(self, part: Any, rewind: Rewind) -> Any:
        """A part of the document without another caller's draft; copied once for each draft."""
        key = self._edition, id(part), rewind
        if self._has_draft():
            return part
        cached = self._parts_before_draft.get(key)
        if cached is None:
            # _read passes the part itself, instead of a copy, if the draft has ended meanwhile.
            copy = self._read(lambda got: rewind(got, []) if got is part else got, part, rewind)
            cached = self._parts_before_draft[key] = part, copy
        _, copy = cached
        return copy

    def _copy_document(self) -> Document:
        """As :meth:`copy`, with values in their stored forms."""
        document: Document = self._read(copy_value)
        return document

    def _peek_ledger(self) -> tuple[LedgerEntries, int]:
        """The ledger and the state's step, without a wait or a copy. The step leaves out another
        caller's unsealed draft.
        """
        step = self._document["step"] if self._has_draft() else self._step
        return LedgerEntries({LEDGER: self._ledger or {}}), step

    # The document, its size and the version of its layout.

    def _install(self, document: Document, size_bytes: int | None = None) -> None:
        """Replace the document. ``size_bytes`` is an upper bound that saves measuring it."""
        self._document = document
        self._recorder = self._new_recorder()
        self._reader = StateReader(self, document, self._types).view
        self._recorder.source = self._reader._recorder.source = self._inbox
        self._recorder.watch = self._reader._recorder.watch = self._watch
        self._edition += 1
        self._is_draft_open = False
        self._size_bytes = len(pack(document)) if size_bytes is None else size_bytes
        self._cache_document_fields()

    def _new_recorder(self) -> Recorder:
        cluster_format = partial(data_format, self._context.config)
        return Recorder(self._document, types=self._types, data_format=cluster_format)

    def _cache_document_fields(self) -> None:
        """Cache what :meth:`_seal` compares a draft with: the ledger of effects, the step, whether
        the document has this session's ids, and the version of its layout.
        """
        self._ledger = self._document["tool_contexts"].get(LEDGER)
        self._step = self._document["step"]
        session_id = self._document["session_id"]
        request_id = self._document["request_id"]
        # The session's ids become part of the state with its first change, not by its claim.
        self._has_ids = session_id == self._who.session_id and request_id == self._who.request_id
        self._state_version = None
        code_version = self._code_version
        if code_version is not None:
            with suppress(InvalidState):  # reported where states are upgraded
                stored_version = version_of(self.agent_id, session_id, self._document["metadata"])
                # A state has no version before its first change, and then gets that of the code.
                self._state_version = stored_version or code_version

    def _has_room(self, size_bytes: int) -> bool:
        """With the mutex: whether the state may grow by ``size_bytes``."""
        if self._size_bytes + size_bytes > self._max_state_bytes:
            self._size_bytes = len(pack(self._document))
        return self._size_bytes + size_bytes <= self._max_state_bytes

    def _take_room(self, size_bytes: int) -> bool:
        """Like :meth:`_has_room`, and reserve the bytes for a value that the draft will get."""
        fits = self._has_room(size_bytes)
        if fits:
            self._size_bytes += size_bytes
        return fits

    def _name_types(self, named: Iterable[Any]) -> None:
        """Before any change or effect: also store and read the objects of these classes."""
        self._types = self._types.naming(named)
        self.recovered = replace(self.recovered, types=self._types)
        self._install(self._document, self._size_bytes)

    def _use_code_version(self, version: int) -> None:
        """Before any change: use this version of the code's states, not the connection's."""
        self._code_version = version
        self._cache_document_fields()

    def _expect_version(self, version: int) -> None:
        """Make the next change stamp the state with this version of its layout."""
        self._state_version = version

    # Helpers of the subclasses.

    def _block(self, error: HeadwaterError) -> None:
        """Make every later call raise ``error``."""
        self._blocked = error
        self._inbox.close()

    def _check_blocked(self) -> None:
        if self._blocked is not None:
            raise self._blocked

    def _level_of(self, level: LevelLike | None) -> Level:
        """The consistency level of a change: the one given, or else the configured one."""
        if level is None:
            return self._level
        return level if type(level) is Level else as_level(level)

    def _begin_operation(self) -> BegunOperation | None:
        """Start to time a change for the consistency check; None if the agent is not sampled."""
        return self._context.operations.begin(self.agent_id)

    def _version_conflict(self, version: int, expected: int) -> Conflict:
        return Conflict(
            f"agent {self.agent_id!r} is at version {version}, not at the expected {expected}: "
            "look at the state and change it again",
            self.copy(),
        )

    def _checkpoint_at(
        self, note: Note, version: int, sequence: int, chain_hash: bytes, now_ms: int
    ) -> Checkpoint:
        """The checkpoint that ``note`` makes once it is in the log at the given head."""
        return Checkpoint(
            checkpoint_id=note.id,
            agent_id=self.agent_id,
            type=note.type,
            version=version,
            sequence=sequence,
            hash=chain_hash,
            **noted(note),
            session_id=self.session_id,
            request_id=self._who.request_id,
            node_id=self._context.lease.node_id,
            created_at=now_ms,
        )
