"""OpenTelemetry spans, where the application has set a tracer provider.

Headwater never imports OpenTelemetry. Spans have ids, names and numbers, and of an exception only
the type: its message may quote a state.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any

_API = "opentelemetry.trace"
_NO_SPAN = nullcontext()
_modules = sys.modules


def is_tracing() -> bool:
    """Whether the application has set a tracer provider."""
    # Many libraries import the API. Its own function would search the environment at every change.
    return _API in _modules and getattr(_modules[_API], "_TRACER_PROVIDER", None) is not None


def span(name: str, **attributes: str | int) -> AbstractContextManager[None]:
    """A block as the current span. Its name and attributes get the prefix ``headwater.``."""
    return _as_current(start_span(name, **attributes)) if is_tracing() else _NO_SPAN


def start_span(name: str, **attributes: str | int) -> Any:
    """A span for :func:`end_span`. Requires :func:`is_tracing`."""
    tracer = _tracer_of(_modules[_API].get_tracer_provider())
    named = {f"headwater.{key}": value for key, value in attributes.items()}
    return tracer.start_span(f"headwater.{name}", attributes=named)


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
