"""The caller's side of stopping a chat's turn."""

from __future__ import annotations

from collections.abc import Sequence

from headwater.errors import AgentNotFound, ConfigError
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.confirmation import ask_again
from headwater.lifecycle.queries.program_owners import refuse_unhosted
from headwater.log.lifecycle.waits import is_input
from headwater.log.messages.inboxes import inbox_id, messages_of
from headwater.producer.messages.inboxes import message_key
from headwater.recovery import Recovered
from headwater.state.ids import prefixed_id
from headwater.state.model import Document
from headwater.state.runtime.belongings import ATTACHED, THREAD_PREFIX
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage, has_taken, unread_stops
from headwater.state.runtime.journal import RECORDS, STOP, is_function, journal_of
from headwater.state.runtime.lifecycle import is_cleaning, outcome_of, wait_of
from headwater.state.runtime.turn_stop import (
    FOR_INPUT,
    STOP_TOPIC,
    TURN_INPUT,
    TurnPlace,
    input_of,
    named_input,
    opening_of,
    topics_of,
)
from headwater.state.values.codec import pack


def send_stop(lifecycle: Lifecycle, agent_id: str, key: object, seen: TurnPlace | None) -> int:
    """Returns the stop's id, or 0 without a turn. The inbox's limits apply only to repetitions."""
    context = lifecycle.context
    newest, name = context.replica.newest, message_key(key)

    def read() -> tuple[list[StoredMessage], Recovered]:
        inbox = newest(inbox_id(agent_id, context.recovery.partitions))  # first, to miss none
        return messages_of(inbox.agent.document), newest(agent_id)

    messages, found = ask_again(context, [agent_id], read)
    if not found.head.exists:
        raise AgentNotFound(f"agent {agent_id!r} does not exist, or was deleted")
    document = found.agent.document
    if outcome_of(document) or is_cleaning(document):
        return 0
    refuse_unhosted(lifecycle.statuses, context.recovery, found)
    is_under_way = _is_under_way(agent_id, document)
    has_turn = is_under_way or _is_queued(document, messages)
    if not (has_turn or name):  # a key is stored all the same, for its repetition
        return 0
    context.inboxes.note_agent(agent_id, document)
    step, number = (seen or TurnPlace.of(document)) if has_turn else (None, 0)
    later = (
        has_turn and not seen and _behind_stopped_turn(agent_id, document, messages, is_under_way)
    )
    sender = f"{FOR_INPUT}{later}" if later else str(number)
    last_input = max((each.id for each in messages if is_input(each.topic)), default=0)
    unread = (each for each in unread_stops(messages, document) if each.id > last_input)
    same = [each for each in unread if (each.payload, each.sender) == (pack(step), sender)]
    if same and not name:
        return same[0].id
    stop_id = context.inboxes.send(
        agent_id,
        step,
        topic=STOP_TOPIC,
        key=name and f"{STOP_TOPIC}:{name}",  # it may also be the key of the turn's message
        sender=sender,
        unlimited=not same,
        life=found.version,
    )
    return stop_id if has_turn else 0


def _behind_stopped_turn(
    agent_id: str, document: Document, messages: Sequence[StoredMessage], is_under_way: bool
) -> int | None:
    """If the turn is stopped already: the next message without a stop. None if no message has
    followed the last stop, so that a double click ends one turn.
    """
    cursor, place = InboxCursor.of(runtime_of(document)), TurnPlace.of(document)
    records, opening = journal_of(document).get(RECORDS, {}), opening_of(document)
    is_graph = not is_function(document) and _is_graph(agent_id, document)
    topics = ["input"] if is_graph else topics_of(opening)
    queued = [e.id + cursor.shift for e in cursor.select(messages, topics) if is_input(e.topic)]
    stops = list(cursor.select(messages, [STOP_TOPIC]))
    if not queued or queued[-1] < cursor.shift + max([cursor.last, *(each.id for each in stops)]):
        return None
    taken = input_of(opening, records.get)[1] or document["data"].get(TURN_INPUT, 0)
    current = taken if is_under_way else queued.pop(0)
    named = {named_input(each.sender) for each in stops}
    places = {(each.payload, each.sender) for each in stops if each.id + cursor.shift > current}
    if STOP in records or current in named or (pack(place.step), str(place.message)) in places:
        return next((each for each in queued if each not in named), None)
    return None


def _is_under_way(agent_id: str, document: Document) -> bool:
    """Raises `ConfigError` if the state shows that the agent is no chat."""
    if is_function(document):
        if (opening := opening_of(document)).startswith("receive("):
            return input_of(opening, journal_of(document).get(RECORDS, {}).get)[1] is not None
    elif _is_graph(agent_id, document):
        return document["status"] in ("running", "interrupted")
    elif not (has_taken(document) or ((wait := wait_of(document)) and wait.topics != ())):
        return False  # it may be a chat before its first step
    raise ConfigError(
        f"agent {agent_id!r} is not a chat: only a function that begins with ctx.receive(), or a "
        "HostedGraph with follow_up, has turns to stop; use cancel() to end it"
    )


def _is_graph(agent_id: str, document: Document) -> bool:
    """Before its first input, a chat has only its thread, which another agent can have too."""
    has_thread = prefixed_id(THREAD_PREFIX, agent_id) in runtime_of(document).get(ATTACHED, ())
    return (has_thread and document["status"] == "idle") or "run_id" in document["data"]


def _is_queued(document: Document, messages: Sequence[StoredMessage]) -> bool:
    topics = wait.topics if (wait := wait_of(document)) else None
    unread = InboxCursor.of(runtime_of(document)).select(messages, topics or ())
    return any(is_input(each.topic) for each in unread)
