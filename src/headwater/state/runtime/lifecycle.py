"""An agent's life as its runtime entries hold it.

========== ===========================================================================
start      `StartRecord`: how the agent was started
started_at when that was, in ms since 1970; missing before 0.9.0
first_task the `RequestDigests` of its task then, and their state version; since 0.13.0
next       `StoredWait` or `AgentOutcome`: what follows its last step; see also `is_ending`
children   the kind of each child, by id
requests   what each child of ``state.spawn`` was asked; see `headwater.state.drafts.spawn`
outbox     the children that may not have been started yet: their start and task, by id
versions   the state version of each of these children that has one, by id
spawned    of a child: a version of its parent, which names the life that gets the outcome
reported   True once the parent has the outcome
fresh      the version of the start, if that left the state version to the node
strict     True once a kind with upgrades has run it: no kind may ignore its state version
blocks     how many steps in a row have cost a node its event loop
reopened   the id of the last message or redelivery for which its outcome was removed
cancelled  the reason of its cancellation; until it has an outcome, it cleans up
cleans     True once a node has hosted it with a class that has ``on_cancel``
failing    the reason of its failure, while it cleans up; then that becomes its outcome
undoes     True once a node has hosted it with a class that has ``on_failure``
========== ===========================================================================

The entry ``next`` is a wait if it has the key ``topics``, and otherwise an outcome. It gets the key
``at`` from `seal_next`, so an entry without that key is new in the open draft.

A *life* is the versions of an agent's id between two deletions.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from headwater.errors import (
    AgentCancelled,
    AgentFailed,
    ChangeRejected,
    ConfigError,
    HeadwaterError,
    describe,
)
from headwater.state.ids import as_id
from headwater.state.model import Document
from headwater.state.runtime.child_reports import (
    AWAITED,
    FORMER,
    RETRY,
    USUAL_TOPIC,
)
from headwater.state.runtime.entries import CANCELLED as CANCELLED
from headwater.state.runtime.entries import (
    FAILING,
    NEXT,
    RUNTIME,
    UNDOES,
    RuntimeDraft,
    reinstate_runtime,
    runtime_of,
    set_runtime,
)
from headwater.state.runtime.inbox import InboxCursor, StoredMessage, WakeRequest
from headwater.state.runtime.ledger import LedgerEntries
from headwater.state.runtime.replies import RefusedReply
from headwater.state.values.conversion import NO_TYPES, Stored

START, CHILDREN, SPAWNED, REPORTED = "start", "children", "spawned", "reported"
FRESH, STRICT, BLOCKS, CLEANS = "fresh", "strict", "blocks", "cleans"
REOPENED, STARTED_AT, FIRST_TASK = "reopened", "started_at", "first_task"

NODES_VERSION = 0
"""A new agent with this state version adopts that of the node which takes its first step."""

KindLike = type | str
"""A subclass of `HostedAgent`, or the name of its kind."""
LabelsLike = Mapping[str, Any]
"""Names with values: strings, or UUIDs and whole numbers, which stand for their text."""

_ENDING = "ending"
"""The key, within a wait, of an outcome that is held back; see `is_ending`."""
_CLEAN_UP_FAILED = "; its clean-up failed: "
_MOST_LABELS = 64
_LONGEST_LABEL = 1024
_LONGEST_KIND = 1000
_LONGEST_REASON = 10_000


class NextStep(Protocol):
    """`Wait`, `Done` or `Failed`."""

    def _entry(self) -> dict[str, Any]:
        """The entry ``next``, without the time of its change."""


@dataclass(frozen=True, slots=True)
class Done:
    """A step returns this when the agent's work is finished. ``value`` is its result: anything that
    a state can hold. ``headwater.DONE`` finishes without a result.
    """

    value: Any = None

    def _entry(self) -> dict[str, Any]:
        return {"value": self.value}


on_failed: ContextVar[Callable[[Failed], None] | None] = ContextVar("on_failed", default=None)
"""A callback for each new `Failed`. A function's sagas set it, to learn which blocks are open."""


@dataclass(frozen=True, slots=True, init=False)
class Failed(RefusedReply):
    """A step returns ``Failed(reason)`` when the agent's work has failed for good.

    Calls about many agents also yield it, with ``agent_id`` and ``error``, for an agent that could
    not be recovered.
    """

    agent_id: str
    error: HeadwaterError

    def __init__(
        self, reason: object = "", *, agent_id: str = "", error: HeadwaterError | None = None
    ) -> None:
        if error is None:
            text = _text_of(reason)
            if isinstance(reason, BaseException):
                text = f"{type(reason).__name__}: {text}".removesuffix(": ")
            error = AgentFailed(agent_id, text or "no reason was given")
        object.__setattr__(self, "agent_id", agent_id)
        object.__setattr__(self, "error", error)
        if (callback := on_failed.get()) is not None:
            callback(self)

    @property
    def reason(self) -> str:
        """Why it failed."""
        return self.error.reason if isinstance(self.error, AgentFailed) else str(self.error)

    def _entry(self) -> dict[str, Any]:
        return {"error": _encodable(self.reason, _LONGEST_REASON)}


class StartRecord(NamedTuple):
    """How an agent was started."""

    kind: str
    labels: dict[str, str]
    parent: str | None = None
    topic: str = ""
    """The topic of the ``parent`` to which a child's outcome goes."""
    epoch: int = 0
    """Epochs up to this one belong to deleted agents with the same id."""


class StoredWait(NamedTuple):
    """A wait for a message of ``topics`` (None: of any), or until ``due_at``, in ms since 1970."""

    topics: tuple[str, ...] | None
    due_at: int | None


class StepOrigin(NamedTuple):
    """How a step began."""

    version: int
    """The agent's version at the beginning of the step."""
    woken: int
    """The id of the last wake request before the step."""
    is_early: bool
    """Whether the agent's wait had not ended yet."""


class AgentOutcome(NamedTuple):
    """How an agent finished: with a ``value`` in its stored form, or with an ``error``."""

    value: Any
    error: str | None
    at: int = 0


def start_of(document: Document) -> StartRecord | None:
    """How the agent was started; None unless by ``start()`` or ``spawn()``."""
    entry = runtime_of(document).get(START)
    return None if entry is None else StartRecord(**entry)


def parent_of(document: Document) -> str | None:
    """The agent that spawned this one."""
    start = start_of(document)
    return None if start is None else start.parent


def children_of(document: Document) -> dict[str, str]:
    """The kind of each spawned agent, by id. An id may have been another agent's already, so check
    `parent_of` before acting on a child.
    """
    return dict(runtime_of(document).get(CHILDREN, ()))


def wait_of(document: Document) -> StoredWait | None:
    """What the agent waits for."""
    entry = runtime_of(document).get(NEXT)
    if entry is None or "topics" not in entry:
        return None
    topics = entry["topics"]
    after_ms = entry.get("after_ms")  # a duration counts from the change that stored the wait
    due_at = entry.get("until") if after_ms is None else entry.get("at", 0) + after_ms
    return StoredWait(None if topics is None else tuple(topics), due_at)


def is_woken(document: Document, wake: WakeRequest) -> bool:
    """Whether a wake request is still due, because the step that stored the wait did not see it.

    A request is served if that step had read its id, or began at a later version of the agent than
    the one that the request names.
    """
    entry = runtime_of(document).get(NEXT, {})
    return bool(wake.id > entry.get("woken", 0) and wake.version >= entry.get("since", 0))


def outcome_of(document: Document) -> AgentOutcome | None:
    """How the agent finished."""
    entry = runtime_of(document).get(NEXT)
    if entry is None or "topics" in entry:
        return None
    return AgentOutcome(entry.get("value"), entry.get("error"), entry.get("at", 0))


def reopening_message(document: Document, requests: Sequence[StoredMessage]) -> int:
    """The id for which a finished agent is reopened next; 0 if there is none, or if it was
    cancelled.

    ``requests`` are the messages that ask for a run, each under its ``rerun_id`` or else its id.
    The result is the lowest such id of an unread message for which the agent was not reopened yet.
    """
    runtime = runtime_of(document)
    unread = list(InboxCursor.of(runtime).select(requests, ()))
    if CANCELLED in runtime or not unread:
        return 0
    last_reopened = runtime.get(REOPENED, 0)
    run_ids = (message.rerun_id or message.id for message in unread)
    if due_ids := [run_id for run_id in run_ids if run_id > last_reopened]:
        return min(due_ids)
    # A redelivered message is taken first and alone, perhaps in the run of a later message. The
    # later message then gets the run that the redelivery has asked for.
    earlier = (message for message in requests if message.id < unread[-1].id)
    spare_ids = (message.rerun_id for message in earlier if message.rerun_id > last_reopened)
    return min(spare_ids, default=0)


def reopen(draft: RuntimeDraft, message_id: int) -> None:
    """Remove the outcome. A child keeps the outcome that it has reported, in the entry `FORMER`."""
    runtime = runtime_of(draft.document)
    if REPORTED in runtime and FORMER not in runtime:
        set_runtime(draft, FORMER, Stored(runtime[NEXT]))
    set_runtime(draft, NEXT, None)
    set_runtime(draft, REOPENED, message_id)


def cancel_reason(document: Document) -> str | None:
    """Why the agent was cancelled; None if it was not."""
    return runtime_of(document).get(CANCELLED)


def is_failing(document: Document) -> bool:
    """Whether the agent has failed, and its ``on_failure`` has yet to end."""
    return FAILING in runtime_of(document)


def is_cleaning(document: Document) -> bool:
    """Whether any further steps of the agent are those of a clean-up."""
    return is_failing(document) or cancel_reason(document) is not None


def is_ending(document: Document) -> bool:
    """Whether the agent's outcome is held back until its unknown effects are decided.

    The outcome is kept inside a wait that is due, so earlier releases repeat the last step.
    """
    return _ENDING in runtime_of(document).get(NEXT, ())


def release_outcome(draft: RuntimeDraft) -> None:
    """Store the outcome that was held back."""
    set_runtime(draft, NEXT, Stored(runtime_of(draft.document)[NEXT][_ENDING]))


def awaits_on_failure(document: Document) -> bool:
    """Whether the agent is failing, and the round of its clean-up has yet to begin."""
    return is_failing(document) and LedgerEntries(document["tool_contexts"]).cancelled_step is None


def failure_of(agent_id: str, document: Document, error: str) -> AgentFailed:
    """What a wait for the result raises, if ``error`` keeps the agent from having one."""
    reason = cancel_reason(document)
    if reason is None:
        failed = AgentFailed(agent_id, error)
        if outcome_of(document) is None and not is_failing(document):  # paused or quarantined
            failed.args = (f"agent {agent_id!r} has no result: {error}",)
        return failed
    cancelled = AgentCancelled(agent_id, reason)
    _, separator, clean_up_error = error.partition(_CLEAN_UP_FAILED)  # both empty if it succeeded
    cancelled.args = (str(cancelled) + separator + clean_up_error,)
    return cancelled


def as_reason(reason: object) -> str:
    """The reason of a cancellation. Raises `ConfigError`."""
    if not isinstance(reason, str):
        raise ConfigError(f"reason must be a text, not {describe(reason)}")
    return _encodable(reason, _LONGEST_LABEL)


def set_cancelled(draft: RuntimeDraft, reason: str, *, cleans_up: bool) -> None:
    """Cancel an agent that has not finished. A repeated cancellation keeps the first reason.

    Without ``cleans_up``, the agent ends at once, even during ``on_failure``. With it, the agent
    first runs its clean-up or decides its unknown effects, if it has any, and a failing agent is
    not cancelled: its ``on_failure`` is left to finish.
    """
    document = draft.document
    if outcome_of(document) is not None:
        return
    if cleans_up and is_failing(document):
        return
    if cancel_reason(document) is None:
        set_runtime(draft, CANCELLED, reason)
        set_runtime(draft, NEXT, None)
        # The clean-up does not repeat the interrupted step, and need not use its effects.
        ledger = LedgerEntries(draft.tool_contexts)
        if ledger.cancelled_step is None:
            ledger.cancel(document["step"], cleans_up=CLEANS in runtime_of(document))
        set_runtime(draft, FAILING, None)

    entries = LedgerEntries(document["tool_contexts"])
    # An agent that has taken no step since its `on_failure` would only refund a second time.
    note = entries.clean_up
    is_cleaned_already = note is not None and note.is_open and note.is_complete
    has_work = CLEANS in runtime_of(document) or entries.unanswered()
    if is_cleaned_already or not (cleans_up and has_work):
        set_next(draft, Done())


def set_next(draft: RuntimeDraft, following: NextStep) -> None:
    """See ``StateView.then``. A clean-up's outcome is replaced by the cancellation or the failure
    that caused it.
    """
    if isinstance(following, type) or not hasattr(following, "_entry"):
        raise ConfigError(f"then() takes a Wait, Done or Failed, not {describe(following)}")
    reinstate_runtime(draft)
    outcome = outcome_of(draft.document)
    has_finished = outcome is not None and outcome.at  # this draft's own outcome has no time yet
    if has_finished or awaits_on_failure(draft.document):
        raise ChangeRejected("the agent has finished; restore an earlier version to continue it")
    entry = following._entry()
    cause = runtime_of(draft.document).get(FAILING)
    reason = cancel_reason(draft.document)
    if reason is not None:
        cause = f"it was cancelled: {reason}" if reason else "it was cancelled"
    is_outcome = "topics" not in entry
    if is_outcome and cause is not None:
        clean_up_error = _CLEAN_UP_FAILED + entry["error"] if "error" in entry else ""
        entry = {"error": cause + clean_up_error}
    set_runtime(draft, NEXT, entry)


def hold_outcome(draft: RuntimeDraft) -> None:
    """Hold a new outcome back while any effect is unknown; see `is_ending`.

    Each change of a hosted class calls this before `seal_next`. A failure that begins
    ``on_failure`` is not an outcome yet.
    """
    runtime = runtime_of(draft.document)
    entry = runtime[NEXT]
    if "at" in entry or "topics" in entry:  # an earlier change's entry, or a wait
        return
    begins_clean_up = "error" in entry and UNDOES in runtime and not is_cleaning(draft.document)
    if not begins_clean_up and LedgerEntries(draft.document["tool_contexts"]).unanswered():
        set_runtime(draft, NEXT, Stored({"topics": [], "until": 0, _ENDING: entry}))


def seal_next(draft: RuntimeDraft, ended_wait: Any, origin: StepOrigin | None, now_ms: int) -> None:
    """At the end of a change: date a new entry ``next``, or remove the ``ended_wait``.

    A step's first change removes the wait. Otherwise an agent that took its message and crashed
    would wait again, instead of repeating the step.

    An early step keeps the wait until the step ends, since its wake request stays due as long.
    The draft must have the entry ``next``.
    """
    entry = runtime_of(draft.document)[NEXT]
    is_early = origin is not None and origin.is_early
    if "at" in entry:  # an earlier change has stored it
        if entry == ended_wait and not is_early:
            set_runtime(draft, NEXT, None)
        return
    if "error" in entry and _begin_or_end_on_failure(draft, entry["error"]):
        return
    _check_awaits_child(runtime_of(draft.document))
    # The number distinguishes a wait from an equal one before it.
    marks = {"at": now_ms, "number": (ended_wait or {}).get("number", 0) + 1}
    if origin is not None and "topics" in entry:
        marks |= {"since": origin.version, "woken": origin.woken}
        # If an early step asks for the same duration again, the time that has passed counts.
        if is_early and "after_ms" in entry and entry["after_ms"] == ended_wait.get("after_ms"):
            marks["at"] = ended_wait["at"]
    draft.tool_contexts[RUNTIME][NEXT].update(marks)


def _begin_or_end_on_failure(draft: RuntimeDraft, error: str) -> bool:
    """Handle a new outcome with an error. Returns whether it is postponed until ``on_failure``
    ends.

    If ``on_failure`` is running, this outcome ends it.
    """
    runtime = runtime_of(draft.document)
    if FAILING in runtime:
        ledger = LedgerEntries(draft.tool_contexts)
        # `set_next` has appended the clean-up's own error, if it had one.
        ledger.end_clean_up(draft.document["step"], is_complete=error == runtime[FAILING])
        set_runtime(draft, FAILING, None)
    elif UNDOES in runtime and CANCELLED not in runtime:
        set_runtime(draft, FAILING, error)
        set_runtime(draft, NEXT, None)
    return is_failing(draft.document)


def _check_awaits_child(runtime: Mapping[str, Any]) -> None:
    """Refuse a reopened agent's wait for children alone, if none of them will report."""
    waits_only_for_children = runtime[NEXT] == {"topics": [USUAL_TOPIC]}
    if waits_only_for_children and REOPENED in runtime and runtime.get(AWAITED) == {}:
        raise ChangeRejected(
            "this wait would never end: the reopened agent has taken the reports of all its "
            "children, and spawning an id again does nothing; give each run's children new ids"
        )


def run_again(draft: RuntimeDraft, retry: int, topic: str) -> None:
    """Remove the outcome of a failed child, which then reports again, to ``topic``."""
    for name in (NEXT, REPORTED, FORMER, BLOCKS):
        set_runtime(draft, name, None)
    set_runtime(draft, RETRY, retry)
    start = runtime_of(draft.document)[START]
    if topic != start["topic"]:
        set_runtime(draft, START, Stored({**start, "topic": topic}))
    LedgerEntries(draft.tool_contexts).renew_step(draft.document["step"])


def _text_of(reason: object) -> str:
    """A reason as text. A huge container is abbreviated, since its text would be cut off anyway."""
    if isinstance(reason, dict | list | tuple):
        try:
            NO_TYPES.limited(1 << 20).check_size(reason)
        except HeadwaterError:
            return reprlib.repr(reason)
    return str(reason)


def _encodable(text: str, length: int) -> str:
    """The text with its lone surrogates escaped, and cut to at most ``length`` characters."""
    kept = text[: length + 1].encode(errors="backslashreplace").decode()
    return kept if len(kept) <= length else kept[: length - 1] + "…"


def kind_name(kind: KindLike) -> str:
    """The name under which nodes know a class."""
    if isinstance(kind, type) and hasattr(kind, "step"):
        return _encodable(getattr(kind, "kind", "") or kind.__name__, _LONGEST_KIND)
    if not (isinstance(kind, str) and 0 < len(kind) <= _LONGEST_LABEL):
        raise ConfigError(f"kind must be a HostedAgent class or its name, not {describe(kind)}")
    return as_id(kind, "kind")


def former_names(kind: KindLike) -> tuple[str, ...]:
    """The ``former_kinds`` of a class. A subclass of another kind does not inherit them."""
    for cls in getattr(kind, "__mro__", ()):
        names = vars(cls).get("former_kinds")
        if names is None:
            continue
        if not isinstance(names, list | tuple | set | frozenset):
            raise ConfigError(f"{cls.__name__}.former_kinds must be a list of names")
        declaring_kind = getattr(cls, "kind", "") or cls.__name__
        if declaring_kind != kind_name(kind):
            return ()
        return tuple(kind_name(name) for name in names)
    return ()


def state_version_of(kind: KindLike) -> int | None:
    """The state version of a new agent of this kind; None for a class without migrations.

    A kind that is given by name has no class to ask, so it gets `NODES_VERSION`.
    """
    if isinstance(kind, str):
        return NODES_VERSION
    migrations = getattr(kind, "migrations", None)
    return getattr(migrations, "current", None)


def as_labels(labels: LabelsLike | None) -> dict[str, str]:
    """Labels as text. Raises `ConfigError`."""
    selector = as_selector({} if labels is None else labels)
    # `as_id` refuses the None that stands for `...`.
    return {name: as_id(value, f"label {name!r}") for name, value in selector.items()}


def as_selector(labels: object) -> dict[str, str | None]:
    """Like `as_labels`, but a value may be ``...``, which becomes None.

    None itself is refused: a missing user id must not select the agents of all users.
    """
    if not isinstance(labels, Mapping):
        raise ConfigError(f"labels must be a mapping of names to values, not {describe(labels)}")
    if len(labels) > _MOST_LABELS:
        raise ConfigError(f"{len(labels)} labels are over the limit of {_MOST_LABELS}")
    selector: dict[str, str | None] = {}
    for name, value in labels.items():
        name_text = _label_text(name, "a label's name")
        selector[name_text] = None if value is ... else _label_text(value, f"label {name!r}")
    return selector


def _label_text(value: object, name: str) -> str:
    return as_id(str(value) if type(value) is int else value, name, _LONGEST_LABEL)
