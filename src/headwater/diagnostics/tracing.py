"""OpenTelemetry spans, where the application has set a tracer provider.

Headwater never imports OpenTelemetry. Spans have ids, names and numbers, and of an exception only
the type: its message may quote a state. Between processes a span is named by its W3C
``traceparent``, which is empty for none.

The names of these spans and of their attributes begin with ``headwater.``:

- ``step`` covers a hosted agent's step (``agent_id``, ``kind``).
- ``effect`` covers a call whose result is not yet recorded (``agent_id``, ``effect``). It never has
  the key, the arguments or the result.
- ``change`` lasts until the acknowledgement (``agent_id``, and for a block ``level`` and
  ``version``).
- ``transaction`` covers a commit.
- ``recovery`` covers reading and verifying a state, but in bulk only verifying (``agent_id``,
  ``bulk``).
- ``strategy`` covers an attempt to repair a failure (``strategy``, ``failure_id``).

Steps and effects also have the ``gen_ai.`` attributes of the operations ``invoke_agent`` and
``execute_tool``, whose conventions are still in development. The provider's name is left to the
model's SDK.

Starts, sends, spawns and reports store the current ``traceparent``, and a source takes it from each
record's header. ``tracestate`` and baggage are not propagated. A step's parent is the span that
sent the oldest of the messages that woke or reopened the agent. Failing that, it is the sender of
the last traced message taken, or else the span that started the agent. A step also links to each
message that it takes. The context is stored with the agent, so it survives moves and long waits.

The instrumentation of confluent-kafka does not trace Headwater's clients. To trace a record of
``transaction.send``, pass ``traceparent`` in its ``headers``.

Notes:
- Steps and effects have the agent's id in ``gen_ai.agent.id`` and ``gen_ai.conversation.id``. A
  step has its kind in ``gen_ai.agent.name``, and an effect has its name in ``gen_ai.tool.name``.
  The type of an exception is in ``error.type``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any

_API = "opentelemetry.trace"
_NO_SPAN = nullcontext()
_modules = sys.modules
_TRACEPARENT = re.compile(r"(?!ff)[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:-|$)")
_AGENT = {"agent.id": "agent_id", "conversation.id": "agent_id"}
_GEN_AI = {
    "step": ("invoke_agent", {**_AGENT, "agent.name": "kind"}),
    "effect": ("execute_tool", {**_AGENT, "tool.name": "effect"}),
}
"""By OpenTelemetry's GenAI conventions: a span's operation, and the sources of its attributes."""


def is_tracing() -> bool:
    """Whether the application has set a tracer provider."""
    # Many libraries import the API. Its own function would search the environment at every change.
    return _API in _modules and getattr(_modules[_API], "_TRACER_PROVIDER", None) is not None


def span(name: str, **attributes: str | int) -> AbstractContextManager[None]:
    """A block as the current span. Its name and attributes get the prefix ``headwater.``."""
    return _as_current(start_span(name, **attributes)) if is_tracing() else _NO_SPAN


@contextmanager
def step_span(agent_id: str, kind: str, parent: str) -> Iterator[None]:
    """:func:`span` for a step, below the span ``parent``."""
    with continuing(parent), span("step", agent_id=agent_id, kind=kind):
        yield


def start_span(name: str, **attributes: str | int) -> Any:
    """A span for :func:`end_span`. Requires :func:`is_tracing`."""
    tracer = _tracer_of(_modules[_API].get_tracer_provider())
    named = {f"headwater.{key}": value for key, value in attributes.items()}
    if name in _GEN_AI:
        operation, sources = _GEN_AI[name]
        named["gen_ai.operation.name"] = operation
        named |= {f"gen_ai.{key}": attributes[source] for key, source in sources.items()}
    return tracer.start_span(f"headwater.{name}", attributes=named)


def current_traceparent() -> str:
    """That of the current span, while tracing."""
    return (
        _traceparent_of(_modules[_API].get_current_span().get_span_context())
        if is_tracing()
        else ""
    )


def traceparent_in(headers: Iterable[tuple[str, bytes | None]]) -> str:
    """That in the headers of a foreign record, while tracing, and if it is valid."""
    if not is_tracing():
        return ""
    found = (value for name, value in headers if name == "traceparent" and value)
    return _traceparent_of(_context_of(next(found, b"").decode(errors="replace").strip()))


def continuing(traceparent: str) -> AbstractContextManager[object]:
    """A block in which a span of another process, or of an earlier time, is the current one."""
    if not (traceparent and is_tracing()):
        return _NO_SPAN
    api = _modules[_API]
    block: AbstractContextManager[object] = api.use_span(
        api.NonRecordingSpan(_context_of(traceparent))
    )
    return block


def link_to(traceparents: Iterable[str]) -> None:
    """Link the current span to others. Requires :func:`is_tracing`."""
    current = _modules[_API].get_current_span()
    if current.is_recording() and hasattr(current, "add_link"):  # since OpenTelemetry 1.23
        for each in traceparents:
            current.add_link(_context_of(each))


def _traceparent_of(context: Any) -> str:
    if not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


def _context_of(traceparent: str) -> Any:
    api = _modules[_API]
    if (match := _TRACEPARENT.match(traceparent)) is None:
        return api.INVALID_SPAN_CONTEXT
    trace_id, span_id, flags = (int(each, 16) for each in match.groups())
    return api.SpanContext(trace_id, span_id, True, api.TraceFlags(flags))


def end_span(started: Any, error: BaseException | None) -> None:
    """End a span, as failed if there is an ``error``."""
    if error is not None:
        started.set_attribute("error.type", type(error).__qualname__)
        started.set_status(_modules[_API].StatusCode.ERROR)
    started.end()


@lru_cache(maxsize=1)
def _tracer_of(provider: Any) -> Any:
    return provider.get_tracer("headwater")


@contextmanager
def _as_current(started: Any) -> Iterator[None]:
    use_span = _modules[_API].use_span
    try:
        with use_span(started, record_exception=False, set_status_on_exception=False):
            yield
    except BaseException as error:
        end_span(started, error)
        raise
    end_span(started, None)
