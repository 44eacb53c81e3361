"""A chat's messages: those of an unfinished turn, and the tool calls and results in SDKs' messages,
which may be objects, stored values or tagged JSON. Pure.
"""

from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.journal import APPENDED, NOTES, journal_of
from headwater.state.values.codec import unpack
from headwater.state.values.previews import opened

CALLS = "tool_use", "function_call", "tool-call"
RESULTS = "tool", "tool_result", "function_call_output", "tool-return"


def turn_messages(document: Document) -> list[Any]:
    """What a function's turn has added to ``ctx.messages``, in stored forms. They follow the
    state's messages. None stands for one that was too large, or has a type that cannot be stored.
    """
    return list(map(unpack, journal_of(document).get(NOTES, {}).get(APPENDED, ())))


def field_of(value: Any, *names: str) -> Any:
    """The first of these fields that is set. An empty one counts last."""
    if (is_map := isinstance(value := opened(value), dict)) and "$object" in value:
        return field_of(value.get("fields"), *names)
    empty = None
    for name in names:
        if found := value.get(name) if is_map else getattr(value, name, None):
            return opened(found)
        if empty is None:
            empty = found
    return empty


def kind_of(value: Any) -> str:
    """A message's role, or a block's type."""
    kind = field_of(value, "role", "part_kind", "type", "kind")
    return kind if type(kind) is str else str(field_of(kind, "value") or kind)  # of an enum


def listed(value: Any) -> list[Any]:
    """The items of a field that holds none, one or several."""
    return list(value) if isinstance(value, list | tuple) else [] if value is None else [value]


def blocks_in(message: Any, kinds: tuple[str, ...] = ()) -> list[Any]:
    """Its content, or only that of some kinds. A call or a result may be a message itself."""
    is_block = kind_of(message) in CALLS + RESULTS
    blocks = listed(message if is_block else field_of(message, "content", "parts"))
    return [each for each in blocks if not kinds or kind_of(each) in kinds]


def calls_in(message: Any) -> list[Any]:
    """Its tool calls. LangChain may repeat them in the content."""
    return listed(field_of(message, "tool_calls")) or blocks_in(message, CALLS)


def call_id(block: Any) -> str:
    """The id that a tool call shares with its result."""
    return str(field_of(block, "call_id", "tool_call_id", "tool_use_id", "id") or "")


def name_and_arguments(block: Any) -> tuple[str, Any]:
    """Of a tool call. The arguments may be JSON text."""
    call = field_of(block, "function", "custom") or block
    arguments = field_of(call, "arguments", "args", "input", "action", "queries", "code")
    return str(field_of(call, "name", "tool_name", "type") or ""), arguments or {}
