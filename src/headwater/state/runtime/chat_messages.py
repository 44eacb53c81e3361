"""Reading a chat's messages: the ones of an unfinished turn, and their tool calls and results.

The functions accept the messages of several SDKs, as objects, stored values or tagged JSON. They do
no I/O.
"""

from typing import Any

from headwater.state.model import Document
from headwater.state.runtime.journal import APPENDED, NOTES, journal_of
from headwater.state.values.codec import unpack
from headwater.state.values.previews import opened

CALLS = "tool_use", "function_call", "tool-call"
"""The types that the SDKs give a tool call."""
RESULTS = "tool", "tool_result", "function_call_output", "tool-return"
"""The roles and types that they give a tool's result."""


def turn_messages(document: Document) -> list[Any]:
    """The messages that a function's turn has added to ``ctx.messages``, in their stored forms.

    They follow the state's messages. None stands for a message that was too large, or has a type
    that cannot be stored.
    """
    notes = journal_of(document).get(NOTES, {})
    return [unpack(packed) for packed in notes.get(APPENDED, ())]


def field_of(value: Any, *names: str) -> Any:
    """The first of these fields that is not empty, in a map or an object. If all are empty, the
    first that is not None.
    """
    value = opened(value)
    is_map = isinstance(value, dict)
    if is_map and "$object" in value:  # an object as tagged JSON
        return field_of(value.get("fields"), *names)
    first_empty = None
    for name in names:
        field = value.get(name) if is_map else getattr(value, name, None)
        if field:
            return opened(field)
        if first_empty is None:
            first_empty = field
    return first_empty


def type_of(value: Any) -> str:
    """A message's role, or a block's type."""
    name = field_of(value, "role", "part_kind", "type", "kind")
    if type(name) is str:
        return name
    return str(field_of(name, "value") or name)  # an enum stands for its value


def listed(value: Any) -> list[Any]:
    """The items of a field that holds None, one item, or a list of items."""
    if isinstance(value, list | tuple):
        return list(value)
    return [] if value is None else [value]


def blocks_in(message: Any, types: tuple[str, ...] = ()) -> list[Any]:
    """The blocks of a message's content, or only the blocks of some ``types``.

    In some SDKs, a tool call or result is a message of its own. That message is its only block.
    """
    is_block = type_of(message) in CALLS + RESULTS
    blocks = listed(message if is_block else field_of(message, "content", "parts"))
    if not types:
        return blocks
    return [block for block in blocks if type_of(block) in types]


def calls_in(message: Any) -> list[Any]:
    """A message's tool calls. LangChain may repeat its ``tool_calls`` in the content."""
    return listed(field_of(message, "tool_calls")) or blocks_in(message, CALLS)


def call_id(block: Any) -> str:
    """The id that a tool call shares with its result."""
    return str(field_of(block, "call_id", "tool_call_id", "tool_use_id", "id") or "")


def name_and_arguments(block: Any) -> tuple[str, Any]:
    """The name and the arguments of a tool call. The arguments may be JSON text."""
    call = field_of(block, "function", "custom") or block
    arguments = field_of(call, "arguments", "args", "input", "action", "queries", "code")
    return str(field_of(call, "name", "tool_name", "type") or ""), arguments or {}
