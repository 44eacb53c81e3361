"""What a stopped turn adds to ``ctx.messages``: its finished work, so that no model repeats that,
and results for its open tool calls, without which OpenAI and Anthropic refuse a conversation.

Notes:
- In a conversation of ``role`` and ``content`` dicts, it adds the user's text if the function has
  appended nothing and passed that text unchanged to a model. An assistant's entry names the undo
  calls, a framework's finished non-idempotent tools, and the calls since the last entry that may be
  payments, even without a result. An open tool call gets the result of a call that has the tool's
  name, or one such as ``run_tool``, and was passed the tool call or its arguments.
"""

from __future__ import annotations

import inspect
import json
import re
from collections import Counter
from contextlib import suppress
from typing import Any, NamedTuple

from headwater.functions.copies import TurnCopies
from headwater.functions.journal import UNDO
from headwater.functions.model_calls import gets_conversation, may_get_key
from headwater.functions.planned import PlannedCall
from headwater.functions.preview import id_in_key
from headwater.functions.replay import Replay
from headwater.functions.sagas import SagaScope, _scope
from headwater.functions.signatures import name_of
from headwater.functions.stopping import TurnStop
from headwater.state import chat_messages as sdk
from headwater.state.inbox import Message
from headwater.state.journal import RECORDS, UUIDS_OF, is_refusal
from headwater.state.ledger import RecordedEffect

_STOPPED = "The user stopped the turn."
_UNKNOWN = "This call has no result; if it had begun, it may have taken effect."
_LONGEST_RESULT = 4000
_is_dispatcher = re.compile("_?(run|call|execute|invoke|use|dispatch)_tool(_call)?").fullmatch
"""Only its name distinguishes ``run_tool(call)`` from ``audit(call)``: the stop may have come
before the function reached the other one."""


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
        self._copies, self._stop, self._session = copies, stop, replay.session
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
        self._add_missing_results(messages, finished)
        is_browsers = self._input is not None and id_in_key(self._input.key)
        if is_browsers or any(sdk.field_of(each, "role") for each in messages):
            messages += [*self._lost_input(calls), *self._summary(calls, finished)]

    def _lost_input(self, calls: list[PlannedCall]) -> list[Any]:
        """The input, if a model received it unchanged: the function may redact or reject it."""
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
            elif is_new and (not plan.idempotent or self._may_pay(plan)):
                made.append(each.name)
        parts = {
            "These calls had finished": made,
            "Its transaction was rolled back by": undos,
            "These calls have no result, and may have taken effect": [
                name_of(call.bound)
                for call, last, _ in self._planned
                if last is self._last() and self._is_unsettled(call) and self._may_pay(call)
            ],
        }
        text = "".join(f" {what}: {', '.join(names)}." for what, names in parts.items() if names)
        return [{"role": "assistant", "content": f"The turn was stopped.{text}"}] if text else []

    def _is_unsettled(self, call: PlannedCall) -> bool:
        has_begun = call.idempotent and self._journal.get(call.name) is not None
        return has_begun and not (call.check or self._journal.call(call.name))

    def _may_pay(self, call: PlannedCall) -> bool:
        """For an idempotent call. A model's gets the conversation, or the user's text."""
        if self._stop.has_uuid.get(call.name, self._journal.get(UUIDS_OF + call.name)):
            return True
        has_streamed = self._stop.drops(call) or self._journal.get(call.name) == 0
        return may_get_key(call.bound, self._stop.user_text if has_streamed else "")

    def _add_missing_results(self, messages: list[Any], finished: list[FinishedCall]) -> None:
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
        since = {c.name: c for c, follows, _ in self._planned if id(follows) in map(id, later)}
        made = [each for each in finished if each.plan.name in since]
        served = _served_requests(list(since.values()), requests)
        found = {served[e.plan.name]: _outcome(e, made) for e in made if e.plan.name in served}
        explained = {name for name, id_ in served.items() if id_ in found}
        is_in_doubt = self._may_have_run(next(iter(requests)), set(since), explained)
        default = _UNKNOWN if is_in_doubt else "This call was not run."
        names = ", ".join(each.name for each in made)
        summary = f" Calls that have finished since the request: {names}." if made else ""
        answered = {sdk.call_id(e) for each in later for e in sdk.blocks_in(each, sdk.RESULTS)}
        if missing := [id_ for id_ in requests if id_ not in answered]:
            texts = {id_: f"{_STOPPED} {found.get(id_, default)}{summary}" for id_ in missing}
            _insert(messages, last + 1, sdk.kind_of(requests[missing[0]]), texts)

    def _may_have_run(self, request_id: str, since: set[str], explained: set[str]) -> bool:
        """Whether an earlier turn, a child or an unexplained call may have run a tool."""
        journal, mark = self._journal, repr(request_id)
        has_child = any(isinstance(each, str) for each in journal.stored[RECORDS].values())
        if has_child or journal.spare or mark in repr(self._session._document["messages"]):
            return True
        calls = [each[0] for each in self._planned]
        for index, call in enumerate(calls):
            given = [] if gets_conversation(call.bound) else _arguments(call)  # it has grown since
            if call.name in since or mark in repr(given):
                break
            if (record := journal.call(call.name)) and mark in repr(record.result):
                del calls[: index + 1]  # this is the model's call, which no tool can precede
                break
        # An idempotent call has no intent.
        begun = (c for c in calls if journal.call(c.name) or (c.idempotent and not c.is_undo))
        return any(each.name not in explained for each in begun)


def _arguments(call: PlannedCall) -> list[Any]:
    return [*call.bound.args, *call.bound.keywords.values()]


def _requests(message: Any) -> list[Any]:
    """Except for Pydantic AI's, whose results must be instances of its classes."""
    calls = sdk.calls_in(message) + sdk.listed(sdk.field_of(message, "invalid_tool_calls"))
    return [e for e in calls if sdk.call_id(e) and sdk.kind_of(e) != "tool-call"]


def _outcome(call: FinishedCall, made: list[FinishedCall]) -> str:
    result = call.plan.types.load(call.record.result)
    if sdk.kind_of(result) == "tool" and sdk.field_of(result, "tool_call_id"):
        result = sdk.field_of(result, "content")  # LangChain's artifact is not for the model
    is_undone = call.saga and call.saga.is_aborted() and any(each.plan.is_undo for each in made)
    undone = " Its transaction was then rolled back." if is_undone else ""
    return f"{call.name} had returned: {str(result)[:_LONGEST_RESULT]}.{undone}"


def _served_requests(calls: list[PlannedCall], requests: dict[str, Any]) -> dict[str, str]:
    """Request ids by call name. Only one-to-one matches count: another result may be a secret."""
    pairs = [(c.name, id_) for c in calls for id_, each in requests.items() if _serves(c, each)]
    names, ids = Counter(name for name, _ in pairs), Counter(id_ for _, id_ in pairs)
    return {name: id_ for name, id_ in pairs if names[name] == ids[id_] == 1}


def _serves(call: PlannedCall, request: Any) -> bool:
    """Whether the tool or a dispatcher was passed the request, or its arguments."""
    given, (tool, text) = _arguments(call), sdk.name_and_arguments(request)
    if (name := name_of(call.bound)) in ("invoke", "ainvoke"):  # of a LangChain tool
        name = str(sdk.field_of(getattr(call.bound.func, "__self__", None), "name"))
    if call.is_undo or not (name == tool or _is_dispatcher(name)):
        return False
    with suppress(TypeError, ValueError):  # the model's JSON, or an argument's own comparison
        arguments = dict(json.loads(text) if isinstance(text, str) else text)
        if request in given or text in given or arguments in given:
            has_switch = any(isinstance(each, bool) for each in given)  # such as `dry_run`
            return not has_switch and (name == tool or tool in given or request in given)
        if not arguments:
            return given == ([] if name == tool else [tool])
        bound = inspect.signature(call.bound.func).bind_partial(*call.bound.args)
        named = bound.arguments | call.bound.keywords
        fits = all(named[k] == v if k in named else v in given for k, v in arguments.items())
        has_switch = any(isinstance(v, bool) for k, v in named.items() if k not in arguments)
        return fits and not has_switch and (name == tool or tool in given)
    return False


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
