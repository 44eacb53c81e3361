"""What every session has, with a claim or without one: the agent's state, and the open draft."""

from __future__ import annotations

import gc
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeVar, Unpack

from headwater.concurrency.threads import Caller, current_caller, pause
from headwater.config.checkpoint_policy import PolicySettings
from headwater.config.convert import LevelLike, as_level
from headwater.config.levels import Level
from headwater.diagnostics.tracing import is_tracing
from headwater.errors import ChangeRejected, Conflict, HeadwaterError, InvalidState, TooLarge
from headwater.log.checkpoint_markers import Note
from headwater.log.checkpoints import Checkpoint, noted
from headwater.log.lifecycle.step_marks import StepMarks
from headwater.producer.consistency.operation_samples import BegunOperation
from headwater.producer.effects.attempt import is_programs
from headwater.producer.effects.ledger_writer import SessionEffects
from headwater.producer.messages.session_inbox import SessionInbox
from headwater.producer.ownership.claim import Claimant
from headwater.producer.publish.large_patches import in_one_record
from headwater.producer.publish.markers import send_policy
from headwater.producer.sessions.committed_state import Rewind, StateReader, before_draft
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.edit_watch import SessionEditWatch
from headwater.producer.sessions.mutex import FairMutex
from headwater.producer.steps.traces import seal_traces
from headwater.recovery import Recovered
from headwater.state.drafts.draft import Recorder, StateView
from headwater.state.drafts.views import MapView
from headwater.state.model import AgentState, Document, broken_rule, invalid_state, state_hash
from headwater.state.runtime.entries import NEXT, RUNTIME, reinstate_runtime, runtime_of
from headwater.state.runtime.inbox import has_set_aside, has_taken
from headwater.state.runtime.ledger import LEDGER, LedgerEntries
from headwater.state.runtime.lifecycle import StepOrigin, hold_outcome, seal_next
from headwater.state.runtime.spawns import OUTBOX
from headwater.state.values.codec import copy_value, heaviest, pack
from headwater.state.values.conversion import Stored
from headwater.state.version import STATE_VERSION, version_of

T = TypeVar("T")

_COPY_AGAIN_S = 0.001


class SessionBase:
    """One agent's state inside a session, changed by one draft at a time. ``recovered`` is what it
    was opened with.

    Only the holder of ``_turn`` changes the session. A draft that is open when a turn begins was
    left behind by an exception.
    """

    # CPython is slower at every attribute of an object that has over 30 in its dict.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_before",
        "_blocked",
        "_causality",
        "_code_version",
        "_collected",
        "_context",
        "_document",
        "_drafter",
        "_edition",
        "_ended_wait",
        "_ends_step",
        "_folding",
        "_has_follow_up",
        "_has_ids",
        "_inbox",
        "_is_marked",
        "_ledger",
        "_level",
        "_max_state_bytes",
        "_now_ms",
        "_open",
        "_origin",
        "_partition",
        "_patience_s",
        "_provisional",
        "_reader",
        "_recorder",
        "_size_bytes",
        "_state_version",
        "_step",
        "_step_marks",
        "_turn",
        "_types",
        "_watch",
        "_who",
        "recovered",
    )  # fmt: skip

    _effects: SessionEffects | None = None
    """Of a session with a claim."""

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        self._context = context
        self._types = context.recovery.types
        self._who = who
        self._partition = recovered.partition
        self._blocked: HeadwaterError | None = None
        self.recovered = recovered
        self._causality = context.causality
        self._causality.recovered(recovered.partition, recovered.next_offset)
        self._level = context.config.level
        self._max_state_bytes = context.config.max_state_bytes
        # Longer than librdkafka's own timeout, which is what reports a change as failed.
        self._patience_s = context.config.send_timeout.total_seconds() + 5
        self._turn = FairMutex(f"agent {who.agent_id!r}: a change is open", self._patience_s)
        self._drafter: Caller | None = None
        """The caller whose draft was opened last."""
        self._edition = 0
        """Counts drafts, their rollbacks, and documents."""
        self._folding = False
        """Whether the document is being changed without a draft."""
        self._before: dict[tuple[int, int, Rewind], tuple[Any, Any]] = {}
        """Parts of the document, each with what other callers read while a draft is open."""
        self._collected = False
        self._watch = SessionEditWatch(who.agent_id)
        self._now_ms = context.now_ms
        self._ended_wait: object = None
        """The stored wait that the step in progress follows."""
        self._ends_step = False
        """Whether the sealed draft stores what follows the step."""
        self._origin: StepOrigin | None = None
        self._step_marks = StepMarks()
        self._provisional: tuple[str, ...] = ()
        """The path of a field's entry that no later attempt begins from; see `is_programs`."""
        self._has_follow_up = False
        """Whether the last change left children to be started, or a mark to be removed."""
        self._is_marked = has_set_aside(recovered.agent.document)
        """Whether the directory lists the agent for a message that is set aside."""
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

    def set_checkpoint_policy(self, **settings: Unpack[PolicySettings]) -> None:
        """Override the configured checkpoint policy for this agent.

        Changes only the settings that you name. None resets one, and an empty call resets all.
        ``enabled=False`` stops automatic checkpoints. The state and its version do not change.
        Raises :class:`ConfigError` and :class:`Unavailable`.
        """
        self._check_blocked()
        send_policy(self._context, self.agent_id, settings)

    def now(self) -> datetime:
        """The time by which the agent's waits end, in UTC; a test can advance it."""
        return datetime.fromtimestamp(self._now_ms() / 1000, UTC)

    def copy(self) -> AgentState:
        """A plain copy of the state as of one version, the caller's to keep."""
        if self._has_draft() and not self._collected:
            # Else replace() would write an interrupted change that a traceback in a cycle keeps.
            self._collected = True
            gc.collect()
        return AgentState(self.agent_id, **self._read(self._types.load))

    def _copy_document(self) -> Document:
        """As :meth:`copy`, with values in their stored forms."""
        document: Document = self._read(copy_value)
        return document

    @property
    def state_hash(self) -> bytes:
        """The hash of the state."""
        return self._read(partial(state_hash, self.agent_id))

    def _has_draft(self) -> bool:
        """Whether the caller is inside the block of its own draft."""
        first = self._turn.first()
        caller = self._drafter
        return self._open and first is not None and first.caller is caller is current_caller()

    def _own_draft(self) -> Recorder | None:
        """The open draft, if the caller is inside its block."""
        return self._recorder if self._has_draft() else None

    def _hide_draft(self, part: Any, rewind: Rewind) -> Any:
        """A part of the document without another caller's draft; copied once for each draft."""
        key = self._edition, id(part), rewind
        if self._has_draft():
            return part
        known = self._before.get(key)
        if known is None:
            # It is the part itself only if the draft has ended meanwhile.
            copy = self._read(lambda p: rewind(p, []) if p is part else p, part, rewind)
            known = self._before[key] = part, copy
        return known[1]

    def _read(self, read: Callable[[Any], T], part: Any = None, rewind: Rewind = before_draft) -> T:
        """Call ``read`` with the document, or a ``part``, that no other caller changes meanwhile.
        It does not wait for the turn, whose holder may hang, but queues for it, so that no further
        draft begins.
        """
        if self._has_draft():
            return read(self._recorder.current(self._document if part is None else part))
        place = self._turn()
        try:
            if self._turn.ask(place, current_caller()) and not self._open:
                return read(self._document if part is None else part)
            while (copy := self._copy_undisturbed(place, part, rewind)) is None:
                pause(_COPY_AGAIN_S)
        finally:
            self._turn.give_back(place)
        return read(copy)

    def _copy_undisturbed(self, place: object, part: Any, rewind: Rewind) -> Any:
        """A copy without the open draft; None if the document was changed meanwhile."""
        recorder, is_open, _, undone = progress = self._progress()
        if self._folding and not self._turn.is_held_by(place):
            return None
        undo = recorder.undo[:undone] if is_open else []
        try:
            copy = rewind(recorder.document if part is None else part, undo)
        except LookupError:  # an undo entry met a list that had changed
            if self._progress() == progress:
                raise
            return None
        return copy if self._progress() == progress else None

    def _progress(self) -> tuple[Recorder, bool, int, int]:
        return self._recorder, self._open, self._edition, len(self._recorder.undo)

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

    def _block(self, error: HeadwaterError) -> None:
        """Let every later call raise ``error``."""
        self._blocked = error
        self._inbox.close()

    def _use_code_version(self, version: int) -> None:
        """Before any change: the code has this version of states, not the connection's."""
        self._code_version = version
        self._read_identity()

    def _expect_version(self, version: int) -> None:
        """The next change brings the state to that version of its layout."""
        self._state_version = version

    def _level_of(self, level: LevelLike | None) -> Level:
        """The level of a change: where none is named, that of the configuration."""
        if level is None:
            return self._level
        return level if type(level) is Level else as_level(level)

    def _check_blocked(self) -> None:
        if self._blocked is not None:
            raise self._blocked

    def _begin_operation(self) -> BegunOperation | None:
        """For the record of a change; None if the agent's operations are not recorded."""
        return self._context.operations.begin(self.agent_id)

    def _unexpected_version(self, version: int, expected: int) -> Conflict:
        return Conflict(
            f"agent {self.agent_id!r} is at version {version}, not at the expected {expected}: "
            "look at the state and change it again",
            self.copy(),
        )

    def _install(self, document: Document, size_bytes: int | None = None) -> None:
        """Work on another document from now on. A bound of its size saves measuring it."""
        self._document = document
        self._recorder = Recorder(document, types=self._types)
        self._reader = StateReader(self, document, self._types).view
        self._recorder.source = self._reader._recorder.source = self._inbox
        self._recorder.watch = self._reader._recorder.watch = self._watch
        self._edition += 1
        self._open = False
        self._size_bytes = len(pack(document)) if size_bytes is None else size_bytes
        self._read_identity()

    def _read_identity(self) -> None:
        """Read from the document whether it has this session's ids, its layout's version, and its
        ledger of effects.
        """
        self._ledger = self._document["tool_contexts"].get(LEDGER)
        self._step: int = self._document["step"]
        ids = (self._document["session_id"], self._document["request_id"])
        # The session's ids become part of the state with its first change, not by its claim.
        self._has_ids = ids == (self._who.session_id, self._who.request_id)
        self._state_version = None
        code_version = self._code_version
        if code_version is not None:
            with suppress(InvalidState):  # reported where states are upgraded
                found = version_of(self.agent_id, ids[0], self._document["metadata"])
                self._state_version = found or code_version

    def _open_draft(self, caller: Caller | None = None) -> StateView:
        """With the turn: open a draft."""
        if self._open:
            self._abandon()
        caller = caller or current_caller()
        if caller is not self._drafter:  # views that the last caller kept must stay closed
            self._recorder, self._drafter = Recorder(self._document, types=self._types), caller
            self._recorder.source, self._recorder.watch = self._inbox, self._watch
        view = self._recorder.reset()
        if self._watch.parts or self._watch.inserted:
            self._watch.begin_change()
        self._edition += 1
        self._open, self._collected = True, False
        return view

    def _leave(self, holder: object) -> None:
        """Give back the turn of ``holder``, and take back its draft unless that was sent."""
        try:
            if self._open and self._turn.is_held_by(holder) and not self._draft_was_sent():
                self._abandon()
        finally:
            self._turn.give_back(holder)

    def _draft_was_sent(self) -> bool:
        """Whether the open draft has to stay until the log says whether it counts."""
        return False

    def _taken_back(self) -> ChangeRejected:
        return ChangeRejected(
            f"agent {self.agent_id!r}: this change was taken back before its end; make it again"
        )

    def _abandon(self) -> None:
        """Take an open draft back. Where an exception ends that early, it can be done again."""
        if self._open:
            self._edition += 1
            self._ends_step = False
            self._recorder.rollback()
            self._read_identity()
            self._close_draft()

    def _close_draft(self) -> None:
        """Close the draft; what was done in it stays."""
        self._recorder.close()
        self._open = False
        if self._before:
            self._before = {}
        if self._ends_step and self._effects is not None:
            self._ends_step = False
            self._effects.attempt.failures.end_step()

    def _seal(self) -> bytes | None:
        """The draft's patch, or None if it changes nothing; :class:`InvalidState` if it breaks a
        rule, :class:`TooLarge` over a limit, :class:`ChangeRejected` where it was taken back.

        The draft stays open, so that it can still be taken back.
        """
        if not self._open:
            raise self._taken_back()
        recorder, document = self._recorder, self._document
        # Saves most changes a call: with operations, and without gaps or objects, none is empty.
        is_plain = recorder.undo and not (recorder.has_gaps or recorder._loans or self._watch.parts)
        if not is_plain and not self._take_edits():
            return None
        follows = self._ledger is not None and is_programs(
            recorder.ops, bool(recorder.taken), self._provisional
        )
        if not self._has_ids:
            view = recorder.view
            view.session_id, view.request_id = self._who.session_id, self._who.request_id
        if self._state_version is not None:
            self._stamp(recorder.view.metadata)
        if follows or document["tool_contexts"].get(LEDGER) is not self._ledger:
            self._seal_ledger(recorder.view.tool_contexts, follows)
        if document["tool_contexts"].get(RUNTIME) is not recorder.runtime:
            reinstate_runtime(recorder)
        if recorder.runtime is not None:
            self._seal_life(recorder.runtime)
        if document["step"] < self._step:
            LedgerEntries(recorder.view.tool_contexts).begin_round()
        if broken_rule(document) is not None:
            self._check_rules(document)
        patch = recorder.patch()
        size_bytes = len(patch)
        # A change adds at most its own bytes; only near the limit is the state measured.
        self._size_bytes += size_bytes
        if self._size_bytes > self._max_state_bytes:
            self._size_bytes = len(pack(document))
            self._check_size(document, self._size_bytes)
        self._has_ids, self._step = True, document["step"]
        return patch

    def _take_edits(self) -> bool:
        """Record the edits of the program's own objects; whether the draft changes anything."""
        recorder = self._recorder
        recorder.write_back()
        if self._watch.parts and not recorder.is_internal:
            self._watch.check_change()
        return not recorder.is_empty

    def _seal_life(self, runtime: dict[str, Any]) -> None:
        unmarks = self._is_marked and not has_set_aside(self._document)
        self._has_follow_up = unmarks or bool(runtime.get(OUTBOX))
        if is_tracing():
            seal_traces(self._recorder)
        if NEXT in runtime:
            if self._effects is not None and self._effects.is_of_class:
                hold_outcome(self._recorder)
            seal_next(self._recorder, self._ended_wait, self._origin, self._now_ms())

    def _pack_draft(self) -> bytes | None:
        """The draft's patch for a transaction, None if it changes nothing."""
        patch = self._seal()
        if patch is None:
            self._close_draft()
            return None
        return in_one_record(self._context, self.agent_id, patch, block=True)

    def _stamp(self, metadata: MapView | dict[str, Any]) -> None:
        """Let ``metadata`` say which version the state has, even if a change removed it."""
        version = self._state_version
        if version is not None and metadata.get(STATE_VERSION, 1) != version:
            metadata[STATE_VERSION] = version

    def _seal_ledger(self, tool_contexts: MapView, follows: bool) -> None:
        if self._document["tool_contexts"].get(LEDGER) is not self._ledger:
            self._keep_ledger(tool_contexts)
        if follows:
            self._follow_calls(tool_contexts)
        following = runtime_of(self._document).get(NEXT)
        if self._effects is not None and following is not None and "at" not in following:
            self._effects.attempt.write_end(LedgerEntries(tool_contexts))
            self._ends_step = True

    def _keep_ledger(self, tool_contexts: MapView) -> None:
        """Undo it where a change replaced or removed the ledger as a whole."""
        if self._ledger is not None:
            tool_contexts[LEDGER] = Stored(self._ledger)
        self._ledger = self._document["tool_contexts"][LEDGER]

    def _follow_calls(self, tool_contexts: MapView | dict[str, Any]) -> None:
        """Note in a change of the program that it follows the calls whose results it has had."""
        if self._effects is not None and self._effects.attempt.awaits_change:
            self._effects.attempt.follow(LedgerEntries(tool_contexts))

    def _peek_ledger(self) -> tuple[LedgerEntries, int]:
        """The ledger and the state's step, without a wait or a copy."""
        step = self._document["step"] if self._has_draft() else self._step
        return LedgerEntries({LEDGER: self._ledger or {}}), step

    def _has_room(self, size_bytes: int) -> bool:
        """With the turn: whether the state may grow by so much."""
        if self._size_bytes + size_bytes > self._max_state_bytes:
            self._size_bytes = len(pack(self._document))
        return self._size_bytes + size_bytes <= self._max_state_bytes

    def _take_room(self, size_bytes: int) -> bool:
        """:meth:`_has_room` for a value that is then added to the draft."""
        fits = self._has_room(size_bytes)
        self._size_bytes += size_bytes if fits else 0
        return fits

    def _check_rules(self, document: Document) -> None:
        """:class:`InvalidState` for a document that must not be published."""
        if (broken := broken_rule(document)) is not None:
            raise invalid_state(self.agent_id, *broken)

    def _check_size(self, document: Document, size_bytes: int) -> None:
        """:class:`TooLarge` for a document over the limit."""
        limit = self._max_state_bytes
        if size_bytes > limit:
            what = f"agent {self.agent_id!r}: its state"
            raise TooLarge(what, size_bytes, limit, heaviest(document))

    def _made(
        self, note: Note, version: int, sequence: int, chain_hash: bytes, now_ms: int
    ) -> Checkpoint:
        """The checkpoint as the log will have it once the note stands at that head."""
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
