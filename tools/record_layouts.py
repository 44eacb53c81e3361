"""Stored layouts that the source builds from plain maps and arrays, as types for their schemas.

`tests/simulation/test_published_records.py` compares them with what Headwater writes.
"""

from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict, get_args, get_origin

from msgspec import Meta, structs

from headwater.fleet.records import FleetRecord
from headwater.lifecycle.schedules import SchedulePlan
from headwater.log.messages.limits import QueueEntry
from headwater.log.messages.source_progress import SourceProgress
from headwater.state.runtime.inbox import WakeRequest
from headwater.wire import codec
from headwater.wire.added_fields import _shape


def about(type_: Any, description: str) -> Any:
    """A type with the description that its schema gets."""
    return Annotated[type_, Meta(description=description)]


def optional_fields(name: str, fields: dict[str, Any]) -> Any:
    """The type of a map in which each of these keys may be missing."""
    return TypedDict(name, fields, total=False)


def _added_to(cls: Any, shape: Any) -> Any:
    """The fields of a struct and its parts that the Avro schema lacks; None if there are none."""
    fields = {}
    for field in structs.fields(cls):
        if field.name not in shape.names:
            fields[field.name] = field.type
        elif field.name in shape.parts:
            part, *_ = get_args(field.type) or [field.type]
            if added := _added_to(part, shape.parts[field.name]):
                fields[field.name] = dict[int, added] if get_origin(field.type) is list else added
    return optional_fields(f"{cls.__name__}Fields", fields) if fields else None


ADDED_FIELDS = tuple(
    added
    for cls in FleetRecord.__subclasses__()
    if (added := _added_to(cls, _shape(codec(cls.__name__).schema)))
)

Time = about(int, "Milliseconds since 1970.")
Path = about(list[str | int], "Map keys and list indexes. The first is a field of the state.")

OPERATIONS = (
    about(tuple[Literal[0], Path, Any], "Set a value."),
    about(tuple[Literal[1], Path], "Remove a key or an item."),
    about(tuple[Literal[2], Path, Any], "Append an item."),
    about(tuple[Literal[3], Path, int, int, list[Any]], "Splice: index, count, new items."),
    about(tuple[Literal[4], Path, str], "Append text."),
    about(tuple[Literal[5], Path, list[list[Any]]], "Patch a tuple: operations within it."),
    about(tuple[Literal[6], Path, list[Any], list[Any]], "Change a set: removed, added members."),
    about(tuple[Literal[7], Path, list[int]], "Reorder: each stretch's first and last position."),
    about(tuple[Literal[8], Path, int, int, Any], "Replace text or bytes: index, count, new part."),
)


class StartEntry(TypedDict):
    """How an agent was started."""

    kind: str
    labels: about(dict[str, str], "The labels at the start. Life notes replace them.")
    parent: str | None
    topic: about(str, "The topic of the message in which the parent gets the outcome.")
    epoch: NotRequired[about(int, "Epochs up to this one belong to deleted agents with this id.")]


class NextEntry(TypedDict, total=False):
    """What follows the last step: a wait if it has `topics`, and otherwise the outcome."""

    value: about(Any, "The result of an agent that is done.")
    error: about(str, "Why the agent failed or was cancelled.")
    topics: about(list[str] | None, "The topics of the messages that end the wait. Null means any.")
    until: about(int, "When the wait ends, in milliseconds since 1970.")
    after_ms: about(int, "The wait ends this long after `at`.")
    at: Time
    number: about(int, "Distinguishes a wait from an equal one before it.")
    since: about(int, "The agent's version when the step began.")
    woken: about(int, "The id of the last wake request before the step began.")
    ending: about(dict[str, Any], "An outcome that waits until the agent's effects are decided.")


class CursorEntry(NamedTuple):
    """The agent has taken every message up to the id `last`, except for those in `passed`."""

    last: int
    passed: list[int]
    attempts: about(list[tuple[int, int]], "Message ids, each with its number of failed attempts.")
    aside: about(list[int], "The ids of the messages that are set aside.")


class ReplyEntry(NamedTuple):
    """An agent's reply to a message."""

    value: about(bytes, "A value in MessagePack. In a refusal, it is the reason.")
    is_refusal: bool
    at: Time
    position_bytes: about(int, "The size of all earlier replies, with the removed ones.")


class GraphWork(TypedDict):
    """In a LangGraph thread: the last work that a hosted graph began on it."""

    life: about(str, "The graph's entry `graph_life`.")
    work: str
    after: about(int, "The thread's version before that work.")
    rewind: about(bool, "The work began by returning to an earlier version of the thread.")


class RuntimeEntries(TypedDict, total=False):
    """Headwater's data about an agent. The first five entries are public, the others internal."""

    start: StartEntry
    next: NextEntry
    inbox: CursorEntry
    children: about(dict[str, str], "The kind of each child, by id.")
    cancelled: about(str, "The reason for the agent's cancellation.")
    attached: about(dict[str, bool], "Ids that are deleted with it. True: only by an erasure.")
    outbox: about(dict[str, tuple[StartEntry, Any]], "Start and task of each child to be started.")
    versions: about(dict[str, int], "The state versions of the children in `outbox`.")
    traces: about(dict[str, str], "The W3C traceparent of each spawn in `outbox`.")
    awaited: about(dict[str, int], "The round of each child's report that was not taken yet.")
    failed: about(dict[str, bool], "The children whose last report had an error.")
    retries: about(dict[str, int], "How often each child was retried.")
    topics: about(dict[str, str], "The topic of each child that does not report to `children`.")
    requests: about(
        dict[str, tuple[bytes, bytes, bytes]],
        "Digests of each child's tasks, without and with their classes, and of its labels.",
    )
    started_at: about(int, "The time of the start, in ms since 1970. Missing before 0.9.0.")
    first_task: about(
        tuple[bytes, bytes, int],
        "Digests of the start's task, without and with its classes, and its state version.",
    )
    asked: about(
        dict[str, str], "By a name's digest: its only question's id, or empty for several."
    )
    spawned: about(int, "In a child: a version of the parent's life that gets the outcome.")
    reported: about(bool, "In a child: the parent has the outcome.")
    retry: about(int, "In a child: the number of its last retry.")
    former: about(NextEntry, "In a restored or reopened child: the outcome that it had reported.")
    fresh: about(int, "The version of the start, if the node chooses the state version.")
    strict: about(bool, "A kind with upgrades has run it, so no kind ignores its state version.")
    blocks: about(int, "How many steps in a row have blocked a node's event loop.")
    reopened: about(int, "The id of the last message or redelivery that removed the outcome.")
    cleans: about(bool, "Its kind has `on_cancel`.")
    undoes: about(bool, "Its kind has `on_failure`.")
    failing: about(str, "Why it has failed, until its `on_failure` has ended.")
    replies: about(dict[str, ReplyEntry], "By the id of a message with a key, oldest first.")
    brief_replies: about(dict[str, ReplyEntry], "The same for calls without a key.")
    deferred: about(dict[str, bool], "Ids of messages that are answered later. True: with a key.")
    forgotten: about(
        dict[str, int],
        "For both entries of replies, the highest removed id. `at`: when the last reply was made "
        "that had to make room.",
    )
    id_shift: about(int, "What is added to a stored message id for programs.")
    deferred_as: about(dict[str, int], "The id that a program got for a deferred message.")
    deferrer: about(str, "Names this life, from its first deferral on.")
    undone: about(dict[str, int], "By id, when a call ended that a replaced state does not know.")
    restored_run: about(tuple[str, int], "Run id and step to which a hosted graph was restored.")
    graph_life: about(str, "A random id that distinguishes the lives of a hosted graph.")
    graph_work: GraphWork
    trace: about(str, "The W3C traceparent that its next step continues.")


class EffectEntry(NamedTuple):
    """An effect, stored as a tuple extension. Entries named `headwater.note` are internal."""

    name: str
    epoch: about(int, "With `version`, the fencing token.")
    version: int
    began_at: Time
    step: about(int | None, "The state's step, if the effect has no key of its own.")
    ended_at: about(int | None, "Null while no result is stored.")
    result: about(Any, "What the call returned, or [time, reason] if that could not be stored.")


def _beside_the_applications(name: str, fields: dict[str, Any]) -> Any:
    return about(optional_fields(name, fields), "Other keys belong to the application.")


class StateDocument(TypedDict):
    """The state of an agent."""

    session_id: str
    request_id: str | None
    status: str
    step: int
    max_steps: int | None
    task: Any
    data: dict[str, Any]
    messages: list[Any]
    execution_history: list[Any]
    tool_contexts: _beside_the_applications(
        "ToolContexts",
        {"headwater.runtime": RuntimeEntries, "headwater.effects": dict[str, EffectEntry]},
    )
    metadata: _beside_the_applications(
        "StateMetadata",
        {
            "headwater.state_version": about(int, "The application's state version; 1 if missing."),
            "headwater.versions": about(
                dict[str, list[Any]],
                "Internal. For each field of a shared state: the time of its last write, the "
                "counters by writer, and the values of concurrent writes.",
            ),
        },
    )


class InboxMessage(NamedTuple):
    """A message to an agent. Ids increase."""

    id: int
    topic: str
    payload: about(bytes, "A value in MessagePack.")
    key: str | None
    sender: str
    sent_at: Time


class InboxSeal(TypedDict):
    """An expiry has claimed the agent `root` in `epoch`. A sender must call it off first."""

    root: str
    epoch: int
    version: about(int | None, "If set, the agent expires only at this version.")


InboxMetadata = optional_fields(
    "InboxMetadata",
    {
        "wake": WakeRequest,
        "redeliver": about(dict[str, int], "By message id, its failed attempts at its redelivery."),
        "shift": about(int, "A copy of the agent's `id_shift`."),
        "reused": about(bool, "The id had an inbox or another life before."),
        "runs": about(
            dict[str, bool | int],
            "By the id of a message that asks for a run: true, or the id of its redelivery.",
        ),
        "seal": InboxSeal,
        "headwater.run": about(tuple[str, int], "The agent, and the newest id in `runs`."),
        "sources": about(dict[str, int], "The highest offset of each partition of a source."),
        "reading": about(int, "The newest `reading` among the progress of these partitions."),
        "former": about(
            dict[str, tuple[int, int]],
            "Reading and offset for each partition, from the id's deleted inboxes. The DELETE of "
            "an inbox has this map as JSON in its `request_id`. The entry `last deletion` instead "
            "has the versions of the agent and the inbox at the last deletion that has removed "
            "labels or unread messages.",
        ),
        "full": about(
            tuple[int, int],
            "The number of unread messages and their last id, when a record that found no room "
            "last asked for a run.",
        ),
        "labels": about(
            tuple[int, dict[str, str]], "The agent's version and labels just before its deletion."
        ),
        "returned": about(int, "The version of the deletion whose undoing has filled the inbox."),
        "traces": about(dict[str, str], "By message id, the sender's W3C traceparent."),
        "digests": about(
            dict[str, tuple[bytes, bytes]],
            "By the id of a caller's message with a key: digests of its topic and payload, without "
            "and with its classes. A message without an entry is not compared.",
        ),
    },
)


class InboxDocument(StateDocument):
    """The state of an inbox. `task` and `messages` are public, the other fields internal."""

    task: about(str | None, "The agent's id.")
    step: about(int, "The agent's version when the inbox was created.")
    messages: about(list[InboxMessage], "Oldest first. Senders remove those that were taken.")
    data: about(dict[str, tuple[int, int]], "By the digest of a key, its message's id and time.")
    metadata: InboxMetadata


class LimitQueue(TypedDict):
    """The permits of a limit, or of one of its keys. Times are in milliseconds since 1970."""

    entries: about(dict[str, QueueEntry], "Stages: 0 is waiting, 1 granted, and 2 started.")
    starts: about(list[tuple[int, int, int]], "Time, number and period of recent starts.")
    paused_until: int


class LimitDocument(StateDocument):
    """The state of a limit."""

    data: about(dict[str, LimitQueue], "By the digest of a key. The empty name means no key.")


class ProgressDocument(StateDocument):
    """The progress of a kind in one partition of a source."""

    data: about(
        dict[str, tuple[int | None, int | None, int]],
        "By offset: the record's fingerprint, and the range of timestamps since the entry before.",
    )
    metadata: SourceProgress


class ScheduleDocument(StateDocument):
    """The state of a schedule."""

    task: SchedulePlan | None


class JobMarker(TypedDict):
    """When a job wrote this record, and on which node."""

    at: Time
    node_id: NotRequired[str]
