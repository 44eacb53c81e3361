"""The defaults and conversions of arguments that several of the client's calls share."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from datetime import timedelta

from headwater.config.convert import DurationLike, as_duration
from headwater.errors import ConfigError
from headwater.log.records import IdLike, as_id, check_agent_id
from headwater.producer.ownership.claim import Claimant, ClaimPolicy
from headwater.state.input_limits import as_list
from headwater.state.runtime.lifecycle import KindLike, as_selector, kind_name

CLAIM_TIMEOUT = timedelta(seconds=30)
EMERGENCY_TIMEOUT = timedelta(seconds=5)
CLAIM_POLICIES: tuple[ClaimPolicy, ...] = ("wait", "refuse", "steal")


def claimant(
    agent_id: IdLike, session: IdLike | None, request: IdLike | None = None, kind: KindLike = ""
) -> Claimant:
    """Who opens an agent; without ``session``, under a new id."""
    return Claimant(
        agent_id=check_agent_id(agent_id),
        session_id=as_id(session, "session") if session else f"session-{secrets.token_hex(6)}",
        request_id=None if request is None else as_id(request, "request"),
        kind=optional_kind(kind),
    )


def optional_kind(kind: KindLike) -> str:
    """The name of a kind; empty for none."""
    return kind_name(kind) if kind else ""


def as_ids(values: Iterable[IdLike] | IdLike, name: str = "agent id") -> tuple[str, ...]:
    """Ids as text. A single id stands for itself, not for its characters."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        return (as_id(values, name),)
    return tuple(as_list(values, f"{name}s", lambda each: as_id(each, name)))


def optional_ids(values: Iterable[IdLike] | None) -> tuple[str, ...] | None:
    """:func:`as_ids`, where None means all agents."""
    return None if values is None else as_ids(values)


def optional_timeout(timeout: DurationLike | None) -> timedelta | None:
    """The argument ``timeout``, where None is allowed."""
    return None if timeout is None else as_duration(timeout, "timeout")


def cancel_ids(agent_ids: Iterable[IdLike], labels: object) -> list[str]:
    """The ids of a call of ``cancel``, each once."""
    names = list(dict.fromkeys(map(check_agent_id, agent_ids)))
    if labels is not None and (names or not as_selector(labels)):
        raise ConfigError("cancel() takes either ids or at least one label")
    return names


def wake_ids(agent_ids: Iterable[IdLike], kind: object) -> list[str]:
    """The ids of a call of ``wake``, each once."""
    names = list(dict.fromkeys(map(check_agent_id, agent_ids)))
    if names and kind is not None:
        raise ConfigError("wake() takes either ids or a kind, not both")
    return names
