"""What a stopped turn adds to ``ctx.messages``: its finished work, so that no model repeats that,
and results for its open tool calls, without which OpenAI and Anthropic refuse a conversation.

Notes:
- An open tool call gets the result of the call whose ``key=`` is its id.
- In a conversation of ``role`` and ``content`` dicts, it adds the user's text if the function has
  appended nothing and passed that text unchanged to a model. An assistant's entry names the undo
  calls, a framework's finished non-idempotent tools, and the effects since the last entry.
"""

from __future__ import annotations

from typing import Any, NamedTuple
from urllib.parse import quote

from headwater.functions.calls.actions import CallKind
from headwater.functions.calls.identity import name_of
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.chat.preview import id_in_key
from headwater.functions.chat.turn_stop import TurnStop
from headwater.functions.copies import TurnCopies
from headwater.functions.replay import Replay
from headwater.functions.sagas.scope import SagaScope, current_saga
from headwater.state.runtime import chat_messages as sdk
from headwater.state.runtime.inbox import Message
from headwater.state.runtime.journal import ATTEMPTS, MODEL, is_refusal
from headwater.state.runtime.ledger import RecordedEffect
from headwater.state.runtime.turn_stop import STOP_REPORT, STOP_REPORT_PARTS

_STOPPED = "The user stopped the turn."
_UNKNOWN = "This call has no result; if it had begun, it may have taken effect."
_LONGEST_RESULT = 4000


class ReportedCall(NamedTuple):
    """A call or an undo, and the message that was the last when the function came to it."""

    plan: PlannedCall
    follows: object
    saga: SagaScope | None

    @property
    def name(self) -> str:
        """The name of its function."""
        return name_of(self.plan.bound)


_Finished = list[tuple[ReportedCall, RecordedEffect]]


class StopReport:
    """For one run. It notes nothing unless the turn is stopped."""

    def __init__(self, replay: Replay, copies: TurnCopies, stop: TurnStop) -> None:
        self._journal, self._writer = replay.journal, replay.writer
        self._copies, self._stop = copies, stop
        self._planned: list[ReportedCall] = []
        self._input: Message | None = None
        self._before_input: object = None

    def _last(self) -> object:
        return next(reversed(self._copies.messages), None)

    def note_received(self, message: Message | None) -> None:
        """For each result of ``ctx.receive``."""
        if self._journal.stopped_at and message is not None:
            self._input, self._before_input = message, self._last()

    def note_plan(self, call: PlannedCall) -> None:
        """For each call and ``saga.undo``."""
        if self._journal.stopped_at:
            self._planned.append(ReportedCall(call, self._last(), current_saga.get()))

    def write(self) -> None:
        """At the end of the clean-up."""
        self._copies.messages = messages = list(self._copies.messages)
        finished = [
            (call, found)
            for call in self._planned
            if (found := self._journal.finished_call(call.plan.name))
            if not is_refusal(found.result)
        ]
        _add_missing_results(messages, finished)
        is_browsers = self._input is not None and id_in_key(self._input.key)
        if is_browsers or any(sdk.field_of(each, "role") for each in messages):
            messages += [*self._lost_input(), *self._summary(finished)]

    def _lost_input(self) -> list[Any]:
        """The input, if a model received it unchanged: the function may redact or reject it."""
        text = None if self._input is None else self._input.payload
        if not isinstance(text, str) or self._last() is not self._before_input:
            return []
        message = {"role": "user", "content": text}
        for call in self._planned:
            plan, is_cut_off = call.plan, not self._journal.finished_call(call.plan.name)
            if is_cut_off and plan.note.kind == MODEL:
                given = [*plan.bound.args, *plan.bound.keywords.values()]
                if any(_is_or_has(each, text, message) for each in given):
                    return [message]
        return []

    def _summary(self, finished: _Finished) -> list[Any]:
        """Names the effects after which the function has added no message."""
        made = [tool for each in self._planned for tool in self._unreported_tools(each.plan.name)]
        undos = []
        for call, record in finished:
            is_new = call.follows is self._last()
            if call.plan.is_undo and (is_new or record.began_at >= self._journal.stopped_at):
                undos.append(call.name)
            elif is_new and call.plan.kind is not CallKind.READ:
                made.append(call.name)
        unsettled = [each.name for each in self._planned if self._is_unsettled(each.plan)]
        parts = zip(STOP_REPORT_PARTS, (made, undos, unsettled), strict=True)
        text = "".join(f" {what}: {', '.join(names)}." for what, names in parts if names)
        return [{"role": "assistant", "content": STOP_REPORT + text}] if text else []

    def _unreported_tools(self, name: str) -> list[str]:
        """What has taken effect within an interrupted call. The function cannot learn of it."""
        entries = self._writer.entries()
        effects = [] if self._journal.finished_call(name) else self._journal.effects_in(name)
        names = (e.name.split("/")[1] for e in effects if not entries.call_of(e).idempotent)
        return [each.rpartition("call_tool:")[2] for each in names]  # Pydantic AI's prefix

    def _is_unsettled(self, call: PlannedCall) -> bool:
        has_begun = self._journal.get(ATTEMPTS.of(call.name)) and not self._journal.call(call.name)
        return bool(has_begun) and not self._stop.drops(call)


def _is_or_has(value: object, *wanted: object) -> bool:
    items = value if isinstance(value, list) else [value]
    return any(isinstance(each, str | dict) and each in wanted for each in items)


def _add_missing_results(messages: list[Any], finished: _Finished) -> None:
    """The function may have a result that it has not appended yet, as under ``gather``."""
    # From the last reply with tool calls on: the provider has accepted all before it.
    asking = [index for index, each in enumerate(messages) if _requests(each)]
    if not asking:
        return
    first = last = asking[-1]
    while first - 1 in asking:  # the Responses API has an item for each call
        first -= 1
    later = messages[first:]
    requests = {sdk.call_id(each): each for message in later for each in _requests(message)}
    answered = {sdk.call_id(e) for each in later for e in sdk.blocks_in(each, sdk.RESULTS)}
    if missing := [id_ for id_ in requests if id_ not in answered]:
        names = ", ".join(call.name for call, _ in finished if id(call.follows) in map(id, later))
        summary = f" Calls that have finished since the request: {names}." if names else ""
        texts = {id_: f"{_STOPPED} {_outcome(id_, finished)}{summary}" for id_ in missing}
        _insert(messages, last + 1, sdk.type_of(requests[missing[0]]), texts)


def _requests(message: Any) -> list[Any]:
    """Except for Pydantic AI's, whose results must be instances of its classes."""
    calls = sdk.calls_in(message) + sdk.listed(sdk.field_of(message, "invalid_tool_calls"))
    return [e for e in calls if sdk.call_id(e) and sdk.type_of(e) != "tool-call"]


def _outcome(request_id: str, finished: _Finished) -> str:
    """If two functions have the key, one of the results may be a secret."""
    key = quote(request_id, safe="")
    found = [each for each in finished if each[0].plan.note.key == key and not each[0].plan.is_undo]
    if len(found) != 1:
        return _UNKNOWN
    [(call, record)] = found
    result = call.plan.types.load(record.result)
    if sdk.type_of(result) == "tool" and sdk.field_of(result, "tool_call_id"):
        result = sdk.field_of(result, "content")  # LangChain's artifact is not for the model
    text = f"{call.name} had returned: {str(result)[:_LONGEST_RESULT]}."
    if call.saga and call.saga.is_aborted() and any(each.plan.is_undo for each, _ in finished):
        text += " Its transaction was then rolled back."
    return text


def _insert(messages: list[Any], at: int, kind: str, texts: dict[str, str]) -> None:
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
        while at < len(messages) and sdk.blocks_in(messages[at], sdk.RESULTS):
            at += 1
        messages[at:at] = [
            {"role": "tool", "tool_call_id": k, "content": v} for k, v in texts.items()
        ]
