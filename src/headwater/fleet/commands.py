"""Commands to nodes: how they are built and sent, and what their replies say about each agent."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import together
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetConsumer, FleetProducer, decoded
from headwater.fleet.records import Command, CommandAgent, CommandKind, CommandReply, Route
from headwater.fleet.sizes import pieces
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.log.lifecycle.causes import ERROR, NODE, PERSON, RECOVERY, Cause

EPOCHS = "epochs"
"""The argument with an epoch of each agent, which names the life that a command is for."""


def new_command(
    command_id: str,
    now_ms: int,
    node_id: str,
    kind: CommandKind,
    agents: Iterable[tuple[str, str]] = (),
    arguments: Mapping[str, Any] | None = None,
    *,
    epochs: Mapping[str, int] | None = None,
    causes: Mapping[str, Cause | None] | None = None,
    issued_by: str = "",
    reason: str = "",
    failure_id: str = "",
    expires_in_s: float | None = None,
) -> Command:
    """A command about ``agents`` (pairs of id and kind), or about all of the node. ``epochs`` are
    the last known ones: the node refuses it for an agent that was deleted since. ``causes`` say
    why agents that move are paused.
    """
    named = [
        CommandAgent(agent_id=agent, kind=name, cause=(causes or {}).get(agent))
        for agent, name in agents
    ]
    known = {a.agent_id: epoch for a in named if (epoch := (epochs or {}).get(a.agent_id))}
    return Command(
        command_id=command_id,
        node_id=node_id,
        kind=kind,
        agents=named,
        arguments={**(arguments or {}), **({EPOCHS: known} if known else {})},
        reason=reason,
        failure_id=failure_id,
        issued_by=issued_by,
        issued_at=now_ms,
        expires_at=now_ms + round(expires_in_s * 1000) if expires_in_s else 0,
    )


def cause_of(command: Command) -> Cause:
    """The cause of a status that a command asks for, whatever its ``reason`` says."""
    if command.failure_id:
        return RECOVERY
    return NODE if command.issued_by.startswith("node:") else PERSON


def epochs_of(routes: Iterable[Route | None]) -> dict[str, int]:
    """An epoch of the life that each route names. A route without a node may have the last epoch of
    the life before, and a restored one has none.
    """
    return {
        route.agent_id: route.epoch if route.node_id else route.epoch + 1
        for route in routes
        if route is not None and route.epoch
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandResult:
    """A node's result for one agent, or for the whole command if ``agent_id`` is None. It is not
    ``reported`` if the node said nothing about the agent, and not ``answered`` if the node did not
    answer in time.
    """

    agent_id: str | None
    node_id: str
    ok: bool
    error: str | None = None
    cause: Cause | None = None
    epoch: int = 0
    version: int = 0
    detail: Mapping[str, Any] = field(default_factory=dict)
    reported: bool = False
    answered: bool = True


def command_results(command: Command, replies: Sequence[CommandReply]) -> Iterator[CommandResult]:
    """The result for each agent of a command, or the one error with which the node refused it. An
    agent that the node did not report has failed.
    """
    node_id = command.node_id
    missing: dict[str | None, None] = dict.fromkeys(agent.agent_id for agent in command.agents)
    for each in (result for reply in replies for result in reply.results):
        missing.pop(each.agent_id, None)
        yield CommandResult(
            agent_id=each.agent_id,
            node_id=node_id,
            ok=each.ok,
            error=None if each.ok else each.error or "refused",
            cause=each.cause,
            epoch=each.epoch,
            version=each.version,
            detail=each.detail,
            reported=True,
        )
    final = next((reply for reply in reversed(replies) if reply.final), None)
    if final is None:
        error = "the node did not answer in time; see `headwater nodes`"
        missing = missing or {None: None}
    elif final.error:
        error, missing = final.error, {None: None}
    else:
        error = "the node did not report a result for this agent"
    for agent_id in missing:
        yield CommandResult(
            agent_id=agent_id,
            node_id=node_id,
            ok=False,
            error=error,
            cause=None if final is None else final.cause,
            answered=final is not None,
        )


def awaits_calls(replies: Sequence[CommandReply]) -> bool:
    """Whether a node has executed a command for all agents but those in a call that is not
    idempotent. It says so by replies without results.
    """
    return bool(replies) and not (replies[-1].final or replies[-1].results)


class AgentReplies(dict[str, list[CommandReply]]):
    """The replies to commands by command id, and what they say.

    ``outcomes`` has the results of all commands. By agent, ``ok`` has the node that succeeded,
    ``errors`` the error, ``causes`` its cause, and ``details`` what the node reported.
    """

    def __init__(self, commands: Iterable[Command], replies: Mapping[str, Sequence[CommandReply]]):
        self.outcomes: list[CommandResult] = []
        self.ok: dict[str, str] = {}
        self.errors: dict[str, str] = {}
        self.causes: dict[str, Cause] = {}
        self.details: dict[str, dict[str, Any]] = {}
        for command in commands:
            found = self[command.command_id] = list(replies.get(command.command_id, ()))
            for result in command_results(command, found):
                self._take(command, result)

    def _take(self, command: Command, result: CommandResult) -> None:
        self.outcomes.append(result)
        agent_id = result.agent_id
        if agent_id is not None and result.reported:
            numbers = {"epoch": result.epoch, "version": result.version}
            self.details[agent_id] = {**numbers, **result.detail}
            if result.ok:
                self.ok[agent_id] = result.node_id
                self.errors.pop(agent_id, None)
                self.causes.pop(agent_id, None)
            else:
                self.errors[agent_id] = result.error or ""
                self.causes[agent_id] = result.cause or ERROR
            return
        error = result.error if result.answered else f"node {result.node_id} did not answer in time"
        for name in [agent_id] if agent_id is not None else (a.agent_id for a in command.agents):
            if name not in self.ok:
                self.errors.setdefault(name, error or "")
                self.causes.setdefault(name, result.cause or ERROR)


class CommandClient:
    """Sends commands and reads replies. For one thread.

    A node executes a command id once; if it receives the command again, it repeats its reply.
    """

    def __init__(
        self,
        config: Config,
        issued_by: str,
        sender: FleetProducer | None = None,
        via: SharedConsumer | None = None,
    ) -> None:
        self._sender = sender or FleetProducer(config)
        self._owns_sender = sender is None
        self._issued_by = issued_by
        replies = partial(FleetConsumer, config, "replies", "end", via)
        if not self._owns_sender:
            self._feed = replies()
            return
        try:
            self._feed, _ = together(replies, self._warm)
        except BaseException:
            self._sender.disconnect()
            raise

    def _warm(self) -> None:
        with suppress(HeadwaterError):  # sending reports it, if it lasts
            self._sender.warm("commands")

    def command(
        self,
        node_id: str,
        kind: CommandKind,
        agents: Iterable[tuple[str, str]] = (),
        arguments: Mapping[str, Any] | None = None,
        *,
        command_id: str | None = None,
        **more: Any,
    ) -> Command:
        """Create a command, as :func:`new_command` does."""
        name, by = command_id or secrets.token_hex(16), self._issued_by
        return new_command(name, wall_ms(), node_id, kind, agents, arguments, issued_by=by, **more)

    def commands(
        self,
        node_id: str,
        kind: CommandKind,
        agents: Sequence[tuple[str, str]],
        arguments: Mapping[str, Any] | None = None,
        **more: Any,
    ) -> list[Command]:
        """Create as many commands as the list of agents needs."""
        return [
            self.command(node_id, kind, piece, arguments, **more)
            for piece in (pieces(agents) if agents else [[]])
        ]

    def send(self, *commands: Command) -> None:
        """Send commands and wait until they are in the log."""
        sents = [self._sender.send("commands", c.node_id, c) for c in commands]
        self._sender.settle(*sents)

    def read(self, timeout_s: float) -> list[CommandReply]:
        """New replies to any sender's commands; waits up to ``timeout_s`` for the first."""
        replies = []
        for message in self._feed.read(timeout_s):
            reply = decoded(CommandReply, message)
            if reply is not None:
                replies.append(reply)
        return replies

    def wait(
        self,
        commands: Sequence[Command],
        timeout_s: float,
        on_reply: Callable[[CommandReply], None] | None = None,
        *,
        answers: Callable[[str], bool] = lambda _: True,
    ) -> AgentReplies:
        """Wait for the final reply to each command, but not for nodes for which ``answers`` is
        False.
        """
        open_ = {c.command_id: c.node_id for c in commands}
        replies: dict[str, list[CommandReply]] = {command_id: [] for command_id in open_}
        deadline = time.monotonic() + timeout_s
        while (
            any(answers(node_id) for node_id in set(open_.values()))
            and (left := deadline - time.monotonic()) > 0
        ):
            for reply in self.read(min(left, 0.1)):
                if reply.command_id not in replies:
                    continue
                replies[reply.command_id].append(reply)
                if on_reply is not None:
                    on_reply(reply)
                if reply.final:
                    open_.pop(reply.command_id, None)
        return AgentReplies(commands, replies)

    def ask(
        self,
        commands: Sequence[Command],
        timeout_s: float,
        *,
        answers: Callable[[str], bool] = lambda _: True,
    ) -> AgentReplies:
        """Send commands, and :meth:`wait`."""
        self.send(*commands)
        return self.wait(commands, timeout_s, answers=answers)

    def close(self) -> None:
        """Close the connections."""
        self._feed.close()
        if self._owns_sender:
            self._sender.close()
