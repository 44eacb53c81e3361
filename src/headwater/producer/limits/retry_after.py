"""Errors that say when to try again: a step's own, and those of the OpenAI and Anthropic SDKs."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from headwater.concurrency.clock import back_off
from headwater.config.convert import DurationLike, as_duration
from headwater.diagnostics.text import header_wait_s
from headwater.producer.effects.call_errors import RecordedResponse, causes_of

LONGEST_RETRY_AFTER_S = 3600.0
"""Neither a header nor any error pauses a limit for longer."""

_SDKS = frozenset({"openai", "anthropic"})
_RETRYABLE_STATUSES = frozenset({408, 409, 429, *range(500, 600)})
# If a provider keeps asking for less than _SHORT_S, the step backs off, as far as the SDKs do.
_SHORT_S = 1.0
_FIRST_BACK_OFF_S, _LONGEST_BACK_OFF_S = 0.2, 8.0


class RetryAfter(Exception):
    """Raise it in a step to have the step repeated after a duration, or at a time. That does not
    count towards ``max_attempts``. It also pauses each :class:`~headwater.Limit` whose block it
    leaves. A time without a zone is local.

    Notes:
    - A limit's pause is stored in the log, and holds even if the step catches the exception.
    - An error of the OpenAI or Anthropic SDK has the same effect if its response has a positive
      ``Retry-After`` or ``retry-after-ms`` header. The response must have the status 408, 409, 429
      or 5xx, and must lack ``x-should-retry: false``.
    - The error may be the explicit cause of another exception, or a member of an exception group.
      If a ``TerminalError`` is also among the causes, the step fails in the ordinary way.
    - A header delays a step by at most an hour. No error pauses a limit for longer than that.
    - The step is repeated after at least 0.1 s, any number of times. Meanwhile, the agent's status
      is ``failing``.
    - A header with zero, a negative number or a past date is ignored. The step backs off and uses
      one of its ``max_attempts``, and no limit is paused.
    - If headers keep asking for less than a second, the step's minimum delay doubles each time,
      from 0.1 s up to 8 s, until a step completes. The limit pauses only for the time in the
      header.
    - Your own ``RetryAfter`` is never lengthened in this way. ``RetryAfter(0)`` always waits 0.1 s.
    - Only the agent's node knows the retry time, so an agent that moves is retried early. For a
      long delay, use ``ctx.sleep``.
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


def retry_after_s(
    error: BaseException, now_ms: int, *, replayed: bool = True, repeats: int = 0
) -> float | None:
    """The longest wait that an error, its causes or the members of its groups ask for; None if none
    does.

    Without ``replayed``, responses from the ledger of effects are ignored. ``repeats`` is how many
    such errors came before this one in a row; it lengthens a header's wait of less than a second.
    """
    waits_s: list[float] = []
    for cause in causes_of(error):
        if isinstance(cause, RetryAfter):
            waits_s.append(cause.seconds if cause.at is None else cause.at - now_ms / 1000)
        elif _is_of_sdk(cause):
            response = getattr(cause, "response", None)
            if not replayed and isinstance(response, RecordedResponse):
                continue
            wait_s = _requested_wait_s(response, now_ms)
            if wait_s is None:
                continue
            if repeats and wait_s < _SHORT_S:
                wait_s = max(wait_s, back_off(repeats, _FIRST_BACK_OFF_S, _LONGEST_BACK_OFF_S))
            waits_s.append(min(wait_s, LONGEST_RETRY_AFTER_S))
    return max(0.0, *waits_s) if waits_s else None


def _is_of_sdk(error: BaseException) -> bool:
    """Whether an error's class, or a base of it, belongs to one of `_SDKS`."""
    return any(cls.__module__.partition(".")[0] in _SDKS for cls in type(error).__mro__)


def _requested_wait_s(response: Any, now_ms: int) -> float | None:
    """The wait that the headers of a retryable response ask for, if any."""
    if getattr(response, "status_code", None) not in _RETRYABLE_STATUSES:
        return None
    if response.headers.get("x-should-retry") == "false":
        return None
    return header_wait_s(response.headers, now_ms)
