"""What a stopped turn adds to ``ctx.messages``: its finished work, so that no model repeats that,
and results for its open tool calls, without which OpenAI and Anthropic refuse a conversation.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any, NamedTuple

from headwater.functions.copies import TurnCopies
from headwater.functions.journal import UNDO
from headwater.functions.planned import PlannedCall
from headwater.functions.preview import id_in_key
from headwater.functions.replay import Replay
from headwater.functions.sagas import SagaScope, _scope
from headwater.functions.stopping import TurnStop
from headwater.state.inbox import Message
from headwater.state.journal import UUIDS_OF, is_refusal
from headwater.state.ledger import RecordedEffect

_STOPPED = "The user stopped the turn."
_UNKNOWN = "This call has no result; if it had begun, it may have taken effect."
_LONGEST_RESULT = 4000


class FinishedCall(NamedTuple):
    """A ``ctx.run`` or an undo, and the message that was the last when the function came to it."""

    plan: PlannedCall
    record: RecordedEffect
    follows: object
    saga: SagaScope | None

    @property
    def name(self) -> str:
        """The name of its function."""
        return re.split("[#~]", self.plan.name)[0].removeprefix(UNDO)


class StopReport:
    """For one run. It notes nothing unless the turn is stopped."""

    def __init__(self, replay: Replay, copies: TurnCopies, stop: TurnStop) -> None:
        self._stopped_at, self._journal = replay.stopped_at, replay.journal
        self._copies, self._stop = copies, stop
        self._planned: list[tuple[PlannedCall, object, SagaScope | None]] = []
        self._input: Message | None = None
        self._before_input: object = None

    def _last(self) -> object:
        return next(reversed(self._copies.messages), None)

    def note_received(self, message: Message | None) -> None:
        """For each result of ``ctx.receive``."""
        if self._stopped_at and message is not None:
            self._input, self._before_input = message, self._last()

    def note_plan(self, call: PlannedCall) -> None:
        """For each ``ctx.run`` and ``saga.undo``."""
        if self._stopped_at:
            self._planned.append((call, self._last(), _scope.get()))

    def write(self) -> None:
        """At the end of the clean-up."""
        self._copies.messages = messages = list(self._copies.messages)
        record_of, calls = self._journal.finished_call, [each[0] for each in self._planned]
        finished = [
            FinishedCall(call, found, last, saga)
            for call, last, saga in self._planned
            if (found := record_of(call.name)) and not is_refusal(found.result)
        ]
        is_in_doubt = any(c.idempotent and not (c.is_undo or record_of(c.name)) for c in calls)
        _add_missing_results(messages, finished, is_in_doubt=is_in_doubt)
        is_browsers = self._input is not None and id_in_key(self._input.key)
        if is_browsers or any(_field(each, "role") for each in messages):
            messages += [*self._lost_input(calls), *self._summary(calls, finished)]

    def _lost_input(self, calls: list[PlannedCall]) -> list[Any]:
        """Only if a model has got it as it is: the function may redact or reject a text first."""
        text = None if self._input is None else self._input.payload
        if not isinstance(text, str) or self._last() is not self._before_input:
            return []
        message = {"role": "user", "content": text}
        given = (each for call in filter(self._stop.drops, calls) for each in _arguments(call))
        items = (item for each in given for item in (each if isinstance(each, list) else [each]))
        return [message] * any(isinstance(e, str | dict) and e in (text, message) for e in items)

    def _summary(self, calls: list[PlannedCall], finished: list[FinishedCall]) -> list[Any]:
        """Names the effects after which the function has added no message."""
        made, undos = [tool for c in calls for tool in self._stop.unreported_tools(c.name)], []
        for each in finished:
            plan, is_new = each.plan, each.follows is self._last()
            if plan.is_undo and (is_new or each.record.began_at >= self._stopped_at):
                undos.append(each.name)
            elif is_new and (not plan.idempotent or self._journal.get(UUIDS_OF + plan.name)):
                made.append(each.name)
        parts = {"These calls had finished": made, "Its transaction was rolled back by": undos}
        text = "".join(f" {what}: {', '.join(names)}." for what, names in parts.items() if names)
        return [{"role": "assistant", "content": f"The turn was stopped.{text}"}] if text else []


def _add_missing_results(
    messages: list[Any], calls: list[FinishedCall], *, is_in_doubt: bool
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


def _arguments(call: PlannedCall) -> list[Any]:
    return [*call.bound.args, *call.bound.keywords.values()]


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
        if not call.plan.is_undo and _serves(call, request):
            del unused[index]
            result = str(call.plan.types.load(call.record.result))[:_LONGEST_RESULT]
            is_undone = call.saga and call.saga.is_aborted() and any(e.plan.is_undo for e in unused)
            undone = " Its transaction was then rolled back." if is_undone else ""
            return f"{call.name} had returned: {result}.{undone}"
    return ""


def _serves(call: FinishedCall, request: Any) -> bool:
    """Whether a call has got the request, or has the tool's name and arguments."""
    given, tool = _arguments(call.plan), _field(request, "function")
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
