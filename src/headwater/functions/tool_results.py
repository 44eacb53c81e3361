"""Results for the tool calls that a stopped turn has left open in ``ctx.messages``. OpenAI and
Anthropic refuse a conversation without them.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

_STOPPED = "The user stopped the turn."
_UNKNOWN = "This call has no result; if it had begun, it may have taken effect."
_LONGEST_RESULT = 4000


class FinishedCall(NamedTuple):
    """A ``ctx.run`` or an undo, and the message that was the last when the function came to it."""

    name: str
    bound: partial[Any]
    result: Any
    follows: object


def add_missing_results(
    messages: list[Any], calls: Sequence[FinishedCall], *, is_in_doubt: bool
) -> None:
    """The function may have had a result, and not appended it yet, as under ``asyncio.gather``.
    ``is_in_doubt``: an idempotent call has no result, and nothing records whether it began.
    """
    # From the last reply with tool calls on: the provider has accepted all before it.
    asking = [index for index, each in enumerate(messages) if _requests(each)]
    if not asking:
        return
    first = last = asking[-1]
    while first - 1 in asking:  # the Responses API has an item for each call
        first -= 1
    later = messages[first:]
    made = [each for each in calls if any(each.follows is message for message in later)]
    unused, names = list(made), ", ".join(each.name for each in made)
    summary = f" Calls that have finished since the request: {names}." if made else ""
    requests = [each for message in later for each in _requests(message)]
    found = {_id(each): _outcome(each, unused) for each in requests}
    default = _UNKNOWN if is_in_doubt or unused else "This call was not run."
    texts = {id_: f"{_STOPPED} {text or default}{summary}" for id_, text in found.items()}
    answered = {id_ for message in later for id_ in _answered_by(message)}
    if missing := {id_: text for id_, text in texts.items() if id_ not in answered}:
        _insert(messages, last + 1, _field(requests[0], "type"), missing)


def report_tools(messages: list[Any], tools: Sequence[str]) -> None:
    """Name the finished tools of a framework's run, so that the next run does not repeat them."""
    if tools and any(_field(each, "role") for each in messages):
        text = f"The turn was stopped. These tool calls had finished: {', '.join(tools)}."
        messages.append({"role": "assistant", "content": text})


def _field(item: Any, name: str) -> Any:
    return item.get(name) if isinstance(item, dict) else getattr(item, name, None)


def _items(message: Any, name: str) -> list[Any]:
    return list(found) if isinstance(found := _field(message, name), list | tuple) else []


def _id(request: Any) -> str:
    return str(_field(request, "call_id") or _field(request, "id") or "")


def _requests(message: Any) -> list[Any]:
    parts = (message, *_items(message, "content"))
    typed = (each for each in parts if _field(each, "type") in ("tool_use", "function_call"))
    return list(filter(_id, _items(message, "tool_calls") or typed))


def _answered_by(message: Any) -> set[str]:
    is_output = _field(message, "type") == "function_call_output"
    own = _field(message, "call_id" if is_output else "tool_call_id")
    blocks = (_field(each, "tool_use_id") for each in _items(message, "content"))
    return {str(each) for each in (own, *blocks) if each}


def _outcome(request: Any, unused: list[FinishedCall]) -> str:
    """Only the tool's own result is shown: that of another call may be a secret."""
    for index, call in enumerate(unused):
        if _serves(call, request):
            del unused[index]
            return f"{call.name} had returned: {str(call.result)[:_LONGEST_RESULT]}."
    return ""


def _serves(call: FinishedCall, request: Any) -> bool:
    """Whether a call has got the request, or has the tool's name and arguments."""
    given, tool = [*call.bound.args, *call.bound.keywords.values()], _field(request, "function")
    name = _field(tool or request, "name")
    text = _field(tool or request, "arguments") or _field(request, "input")
    with suppress(TypeError, ValueError):  # the model's JSON, or an argument's own comparison
        if request in given:
            return True
        arguments = json.loads(text) if isinstance(text, str) else text
        fits = (
            text in given or arguments in given or all(v in given for v in dict(arguments).values())
        )
        return fits and (call.name == name or name in given)
    return False


def _insert(messages: list[Any], at: int, kind: object, texts: dict[str, str]) -> None:
    if kind == "tool_use":
        blocks = [{"type": "tool_result", "tool_use_id": k, "content": v} for k, v in texts.items()]
        match messages[at : at + 1]:
            case [{"role": "user", "content": list(content)}]:
                content[:0] = blocks
            case _:
                messages.insert(at, {"role": "user", "content": blocks})
    elif kind == "function_call":
        messages += [
            {"type": f"{kind}_output", "call_id": k, "output": v} for k, v in texts.items()
        ]
    else:
        while at < len(messages) and _answered_by(messages[at]):
            at += 1
        messages[at:at] = [
            {"role": "tool", "tool_call_id": k, "content": v} for k, v in texts.items()
        ]
