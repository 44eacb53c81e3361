"""Sends commands to nodes and collects their replies."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from headwater.clock import wall_ms
from headwater.config import Config
from headwater.fleet.feed import Feed, Sender, decoded
from headwater.fleet.records import Command, CommandAgent, CommandKind, CommandReply
from headwater.fleet.sizes import pieces
from headwater.kafka.shared_consumer import SharedConsumer

Replies = dict[str, list[CommandReply]]


class CommandClient:
    """Sends commands and reads replies. For one thread.

    A node executes a command id once; if it receives the command again, it repeats its reply.
    """

    def __init__(
        self,
        config: Config,
        issued_by: str,
        sender: Sender | None = None,
        via: SharedConsumer | None = None,
    ) -> None:
        self._sender = sender or Sender(config)
        self._owns_sender = sender is None
        self._issued_by = issued_by
        self._feed = Feed(config, "replies", "end", via)

    def command(
        self,
        node_id: str,
        kind: CommandKind,
        agents: Iterable[tuple[str, str]] = (),
        arguments: Mapping[str, Any] | None = None,
        *,
        command_id: str | None = None,
        reason: str = "",
        failure_id: str = "",
        expires_in_s: float = 0.0,
    ) -> Command:
        """Create a command. ``agents`` are pairs of id and kind; none means all of the node."""
        now = wall_ms()
        return Command(
            command_id=command_id or secrets.token_hex(16),
            node_id=node_id,
            kind=kind,
            agents=[CommandAgent(agent_id=agent, kind=name) for agent, name in agents],
            arguments=dict(arguments or {}),
            reason=reason,
            failure_id=failure_id,
            issued_by=self._issued_by,
            issued_at=now,
            expires_at=now + round(expires_in_s * 1000) if expires_in_s else 0,
        )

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
        commands: Iterable[Command],
        timeout_s: float,
        on_reply: Callable[[CommandReply], None] | None = None,
        *,
        answers: Callable[[str], bool] = lambda _: True,
    ) -> Replies:
        """Wait for the final reply to each command; return the replies by command id, with an empty
        list for a command without a reply. Does not wait for nodes for which ``answers`` is False.
        """
        open_ = {c.command_id: c.node_id for c in commands}
        replies: Replies = {command_id: [] for command_id in open_}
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
        return replies

    def close(self) -> None:
        """Close the connections."""
        self._feed.close()
        if self._owns_sender:
            self._sender.close()
