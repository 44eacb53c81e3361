"""The errors of requests that need a node, for an agent that a live program owns.

A program executes no commands. If its agent is not hosted, a request is refused. If it has only
borrowed a hosted agent, a request waits for the release, or is stored for the agent's node.
"""

from __future__ import annotations

from contextlib import suppress

from headwater.errors import AgentNotFound, AgentOwned, AuthenticationFailed, Unavailable
from headwater.lifecycle.queries.finder import route_by_log
from headwater.lifecycle.queries.status import StatusReader
from headwater.log.fold import Head
from headwater.recovery import Recovered, Recovery
from headwater.state.runtime.lifecycle import start_of


def program_refusal(statuses: StatusReader, head: Head) -> str:
    """The message if a live program owns the agent. It is empty for any other agent, and if the
    heartbeats cannot be read: the caller then reports what it knows without them.
    """
    with suppress(AuthenticationFailed, Unavailable):
        if statuses.is_owned_by_program(head):
            return (
                f"agent {head.agent_id!r} is owned by the program {head.node_id!r}, not by a node; "
                "end that program, or change it to run the agent with `headwater.host`"
            )
    return ""


def not_hosted(statuses: StatusReader, head: Head, otherwise: str) -> AgentNotFound:
    """The error for an agent that no node has run."""
    return AgentNotFound(program_refusal(statuses, head) or otherwise)


def not_released(statuses: StatusReader, head: Head, error: AgentOwned) -> AgentOwned:
    """The error after a wait for the owner in ``head``. ``error`` is that of the claim."""
    refusal = program_refusal(statuses, head) if head.epoch == error.epoch else ""
    return AgentOwned(refusal, error.epoch) if refusal else error


def refuse_unhosted(statuses: StatusReader, recovery: Recovery, found: Recovered) -> None:
    """Raise :class:`AgentNotFound` if a program owns an agent that is not hosted. Call it before
    storing a request that only a node executes.
    """
    if start_of(found.agent.document) is None:
        refusal = program_refusal(statuses, found.head)
        if refusal and route_by_log(recovery, found.agent_id) is None:
            raise AgentNotFound(refusal)
