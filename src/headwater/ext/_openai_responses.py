"""A model's responses in the OpenAI Agents SDK, as the results of effects.

The runner also acts on attributes that are not serialised, so these are recorded beside the
response. Results of earlier releases lack them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from headwater.ext._common import is_missing, needs_extra, require, upstream

with needs_extra("openai-agents"):
    from agents import ModelBehaviorError, ModelResponse
    from agents.usage import deserialize_usage, serialize_usage
    from openai.types.responses import (
        Response,
        ResponseCompletedEvent,
        ResponseIncompleteEvent,
        ResponseOutputItemDoneEvent,
    )

_with_turn_decision = upstream("agents:Model.with_turn_decision", "openai-agents")
_usage_of = upstream("agents.usage:_response_usage_to_usage", "openai-agents")

_ADDED = "headwater"
"""In a recorded event: what the SDK does not serialise."""
_DECISION = "end_turn", "checkpoint_reason"
_UPDATES = "_configuration_updates"
_OF_RESPONSE = (
    "_request_id",
    "_agents_sdk_raw_usage",
    "_agents_sdk_request_completed_without_usage",
)


def dump_response(response: ModelResponse) -> dict[str, Any]:
    """A response that was not streamed, as JSON data."""
    public = {name: value for name, value in vars(response).items() if not name.startswith("_")}
    return public | {
        "output": [_dumped(item) for item in response.output],
        "usage": serialize_usage(response.usage),
        _UPDATES: [(index, _dumped(item)) for index, item in getattr(response, _UPDATES, ())],
    }


def load_response(found: dict[str, Any]) -> ModelResponse:
    """The inverse of :func:`dump_response`."""
    if any(found.get(name) is not None for name in _DECISION):
        require(_with_turn_decision)  # an older SDK would take the response for the final one
    public = {name: value for name, value in found.items() if not name.startswith("_")}
    public |= {"output": _items(found["output"]), "usage": deserialize_usage(found["usage"])}
    response = ModelResponse(**public)
    if updates := found.get(_UPDATES):
        setattr(response, _UPDATES, tuple((at, *_items([item])) for at, item in updates))
    return response


def is_final(event: Any) -> bool:
    """Whether an event has its stream's response, which is complete or paused at a checkpoint."""
    is_paused = event.type == "response.incomplete" and _decision(event).get("checkpoint_reason")
    return bool(event.type == "response.completed" or is_paused)


def dump_stream(final: Any, done: Sequence[Any]) -> dict[str, Any]:
    """A stream's ``final`` event as JSON data, with those of ``done`` items if the runner needs
    them. Raises ``ModelBehaviorError`` if the stream has no response that the runner accepts.
    """
    if final is None or getattr(_control(final), "rejected", False):
        raise ModelBehaviorError("Model did not produce a final response")
    response, decision = final.response, _decision(final)
    added: dict[str, Any] = {
        "decision": decision,
        "response": {n: getattr(response, n) for n in _OF_RESPONSE if hasattr(response, n)},
    }
    if not response.output or decision.get("checkpoint_reason"):
        added["done"] = [_dumped(each) for each in done]
    if response.usage and not is_missing(_usage_of):
        added["usage"] = serialize_usage(_usage_of(response.usage))
    return {**_dumped(final), _ADDED: added}


def load_stream(found: dict[str, Any]) -> list[Any]:
    """The events that :func:`dump_stream` has recorded."""
    added = found.get(_ADDED, {})
    is_paused = found.get("type") == "response.incomplete"
    kind = ResponseIncompleteEvent if is_paused else ResponseCompletedEvent
    final = kind.construct(**{name: value for name, value in found.items() if name != _ADDED})
    for name, value in added.get("response", {}).items():
        object.__setattr__(final.response, name, value)
    if "usage" in added:
        usage = deserialize_usage(added["usage"])
        object.__setattr__(final.response.usage, "_agents_sdk_normalized_usage", usage)
    if decision := added.get("decision"):
        final = _with_turn_decision(final, **decision)
    done = [ResponseOutputItemDoneEvent.construct(**each) for each in added.get("done", ())]
    return [*done, final]


def _control(event: Any) -> object:
    return getattr(event, "_agents_control", None)


def _decision(event: Any) -> dict[str, Any]:
    values = {name: getattr(_control(event), name, None) for name in _DECISION}
    return {name: value for name, value in values.items() if value is not None}


def _items(dumped: list[Any]) -> list[Any]:
    return list(Response.construct(output=dumped).output)


def _dumped(value: Any) -> Any:
    return value.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False)
