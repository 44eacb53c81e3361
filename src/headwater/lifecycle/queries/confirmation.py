"""Confirms terminal answers: that an agent does not exist, has finished, or is stopped.

A leader that was isolated and replaced still serves its old log. A barrier gives the true end, and
the question is then asked again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from headwater.errors import AgentFailed, AgentNotFound, AuthenticationFailed, HeadwaterError
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.producer.publish.group_commit import TryAgain, repeat
from headwater.producer.sessions.context import Context
from headwater.recovery import Failed, Recovered
from headwater.recovery.bulk import recover_many


def confirmed[T](
    context: Context,
    agent_id: str,
    ask: Callable[[], T],
    is_terminal: Callable[[T], bool] = lambda _: False,
    timeout_s: float | None = None,
) -> T:
    """The answer of ``ask``; that of :func:`ask_again` if it ``is_terminal``, or such an error."""
    with suppress(AgentNotFound, AgentFailed):
        if not is_terminal(answer := ask()):
            return answer
    return ask_again(context, [agent_id], ask, timeout_s)


def ask_again[T](
    context: Context, agent_ids: Iterable[str], ask: Callable[[], T], timeout_s: float | None = None
) -> T:
    """Call ``ask``, whose reads of these agents include all that was acknowledged before now.
    Raises :class:`Unavailable` if the brokers do not confirm that.

    ``ask`` is repeated if any of its reads reaches a replaced leader, so that must do no harm.
    """
    recovery, ends = context.recovery, {}
    timeout_s = context.config.read_timeout.total_seconds() if timeout_s is None else timeout_s
    deadline_s = time.monotonic() + timeout_s
    try:
        ends = context.inboxes.true_ends(map(recovery.partition_of, agent_ids), deadline_s)
    except AuthenticationFailed:  # a login that may only read can only look for another leader
        recovery.doubt_leaders()

    def attempt() -> T:
        try:
            return ask()
        except LogEndsEarlier as error:
            recovery.doubt_leaders()
            raise TryAgain(error) from None

    with recovery.reaching(ends):
        return repeat(attempt, deadline_s - time.monotonic())


def recover_confirmed(
    context: Context, agent_ids: Iterable[str] | None
) -> Iterator[Recovered | Failed]:
    """:func:`recover_many`, with the agents that it does not find at the end."""
    missing = []
    for each in recover_many(context.recovery, agent_ids):
        if isinstance(each, Failed) and isinstance(each.error, AgentNotFound):
            missing.append(each.agent_id)
        else:
            yield each

    def read() -> list[Recovered | Failed]:
        found = list(recover_many(context.recovery, missing))
        for each in found:
            if isinstance(each, Failed) and isinstance(each.error, LogEndsEarlier):
                raise each.error
        return found

    try:
        yield from ask_again(context, missing, read) if missing else ()
    except HeadwaterError as error:
        yield from (Failed(agent_id=each, error=error) for each in missing)
