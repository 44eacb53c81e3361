"""Errors that say when to try again: a step's own, and those of the OpenAI and Anthropic SDKs."""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

from headwater.agent.call_errors import RecordedResponse, causes_of
from headwater.config.convert import DurationLike, as_duration

LONGEST_RETRY_AFTER_S = 3600.0
"""Neither a header nor any error holds up a limit for longer."""

_SDKS = frozenset({"openai", "anthropic"})
_RETRYABLE = frozenset({408, 409, 429, *range(500, 600)})


class RetryAfter(Exception):
    """Raise it in a step to have the step repeated after a duration, or at a time. That does not
    count towards ``max_attempts``. It also pauses each :class:`~headwater.Limit` whose block it
    leaves. A time without a zone is local.
    """

    def __init__(self, when: datetime | DurationLike, reason: str = "") -> None:
        super().__init__(when, reason)
        self.at = when.timestamp() if isinstance(when, datetime) else None
        self.seconds = 0.0
        if not isinstance(when, datetime):
            self.seconds = as_duration(when, "when").total_seconds()

    def __str__(self) -> str:
        when, reason = self.args
        text = f"try again in {self.seconds:g} s" if self.at is None else f"try again at {when}"
        return f"{reason}; {text}" if reason else text


def retry_after_s(error: BaseException, now_ms: int, *, replayed: bool = True) -> float | None:
    """The longest time that an error, its causes or the members of its groups ask to wait; None if
    none does. Without ``replayed``, responses from the ledger of effects are ignored.
    """
    found: list[float] = []
    for each in causes_of(error):
        if isinstance(each, RetryAfter):
            found.append(each.seconds if each.at is None else each.at - now_ms / 1000)
        elif any(cls.__module__.partition(".")[0] in _SDKS for cls in type(each).__mro__):
            response = getattr(each, "response", None)
            if not replayed and isinstance(response, RecordedResponse):
                continue
            if (seconds := _of_response(response, now_ms)) is not None:
                found.append(min(seconds, LONGEST_RETRY_AFTER_S))
    return max(0.0, *found) if found else None


def _of_response(response: Any, now_ms: int) -> float | None:
    if getattr(response, "status_code", None) not in _RETRYABLE:
        return None
    headers = response.headers
    if headers.get("x-should-retry") == "false":
        return None
    for name, per_second in (("retry-after-ms", 1000), ("retry-after", 1)):
        with suppress(TypeError, ValueError):
            if 0 <= (number := float(headers.get(name))) < math.inf:
                return number / per_second
    if (due_s := _time_of(headers.get("retry-after"))) is None:
        return None
    return due_s - (_time_of(headers.get("date")) or now_ms / 1000)  # by the server's clock


def _time_of(header: str | None) -> float | None:
    with suppress(TypeError, ValueError, OverflowError):
        moment = parsedate_to_datetime(header or "")
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None
