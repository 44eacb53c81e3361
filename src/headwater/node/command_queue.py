"""Receives a node's commands, executes each once, and sends the replies.

Commands about the same agent are executed in order, all others in parallel. A command that waits
for a call leaves that order meanwhile, so that it never delays a person's command.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.concurrency.threads import pause, wait_until
from headwater.config import Config
from headwater.diagnostics.text import error_text
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.records import HOLDS, AgentResult, Command, CommandKind, CommandReply
from headwater.fleet.sizes import fitting
from headwater.log.lifecycle.causes import ERROR, Cause
from headwater.node.background import TaskPool
from headwater.node.outbox import Outbox

log = logging.getLogger("headwater.node")

_MAX_AGE_S = 60.0
"""At its start, a node ignores commands that are older."""

_REMEMBER_S = 3600.0
_PARALLEL = 64
_GATHER_S = 0.25
"""Between partial replies to a START: each costs as much as the claims of a whole partition."""
_POLL_S, _KEEP_ALIVE_S = 0.05, 2.0
_AUDITED_AGENTS = 20
_NODE_COMMANDS = (CommandKind.DRAIN, CommandKind.READ_ONLY, CommandKind.READ_WRITE)


class CommandRefused(HeadwaterError):
    """The node refuses a command; the message says why."""

    def __init__(self, message: str, cause: Cause = ERROR) -> None:
        super().__init__(message)
        self.cause = cause


class ReplyStream:
    """The results of one command, sent in batches as they arrive."""

    def __init__(self, outbox: Outbox, node_id: str, command_id: str) -> None:
        self._outbox = outbox
        self._node_id = node_id
        self._command_id = command_id
        self._lock = SafeLock()
        self._unsent: list[AgentResult] = []
        self.results: list[AgentResult] = []
        self.error = ""
        self._cause: Cause | None = None
        self.finished = False
        self.finished_s = suspended_clock()
        self.wait_aside: Callable[[Callable[[], bool]], None] | None = None

    @property
    def ok(self) -> bool:
        """Whether there was no error so far."""
        return not self.error and all(result.ok for result in self.results)

    def add(self, result: AgentResult) -> None:
        """Add the result for one agent."""
        with self._lock:
            self.results.append(result)
            self._unsent.append(result)

    def flush(self) -> None:
        """Send the results that were added since the last call."""
        with self._lock:
            if self._unsent and not self.finished:
                self._send(final=False)

    def wait_until(self, is_over: Callable[[], bool]) -> None:
        """Wait for what may take long. The queue executes later commands meanwhile."""
        (self.wait_aside or self.keep_alive_until)(is_over)

    def keep_alive_until(self, is_over: Callable[[], bool]) -> None:
        """Wait, and send replies without results, which extend the wait of the sender."""
        due_s = 0.0
        while not is_over():
            if not self.finished and suspended_clock() >= due_s:
                due_s = suspended_clock() + _KEEP_ALIVE_S
                self.flush()
                self._reply([], final=False)
            pause(_POLL_S)

    def finish(self, error: str = "", cause: Cause = ERROR) -> None:
        """Send the final reply, once; ``error`` says why the command was refused or failed."""
        with self._lock:
            if self.finished:
                return
            self.error, self._cause = error, cause if error else None
            self.finished = True
            self.finished_s = suspended_clock()
            self._send(final=True)

    def repeat(self) -> None:
        """Send all results again, if the command is finished."""
        with self._lock:
            if self.finished:
                self._unsent = list(self.results)
                self._send(final=True)

    def restore(self, reply: CommandReply) -> None:
        """Add a reply that the node's previous process sent."""
        self.results += reply.results
        self.error, self._cause = reply.error, reply.cause
        self.finished = self.finished or reply.final

    def _send(self, *, final: bool) -> None:
        while self._unsent or final:
            batch = fitting(self._unsent)
            self._unsent = self._unsent[len(batch) :]
            last = final and not self._unsent
            self._reply(batch, final=last)
            if last:
                return

    def _reply(self, results: list[AgentResult], *, final: bool) -> None:
        reply = CommandReply(
            command_id=self._command_id,
            node_id=self._node_id,
            final=final,
            ok=self.ok,
            error=self.error,
            cause=self._cause,
            results=results,
            replied_at=wall_ms(),
        )
        self._outbox.reply(reply)


@dataclass(slots=True, eq=False)
class QueuedCommand:
    """A command that waits for ``blockers`` others, or is being executed."""

    command: Command
    reply: ReplyStream
    agents: frozenset[str]
    flushed_s: float = 0.0
    blockers: int = 0
    dependents: list[QueuedCommand] = field(default_factory=list)
    proceed: Callable[[QueuedCommand], object] = lambda _: None
    """Called when it has no more blockers."""

    @property
    def is_about_node(self) -> bool:
        """Whether it changes the mode of the whole node."""
        return self.command.kind in _NODE_COMMANDS and not self.agents

    def must_follow(self, earlier: QueuedCommand) -> bool:
        """Whether it must wait for an earlier command."""
        if HOLDS in self.agents or HOLDS in earlier.agents:
            return False
        if self.is_about_node:
            # It must not wait for claims, which may take long.
            return earlier.is_about_node
        return not self.agents or not earlier.agents or bool(self.agents & earlier.agents)


Execute = Callable[[Command, ReplyStream], None]


class CommandQueue:
    """Calls ``execute`` for each command. A command waits for earlier ones that it depends on.
    ``on_open`` is called when a command arrives; the owner then calls :meth:`flush` until it ends.
    """

    def __init__(
        self,
        node_id: str,
        outbox: Outbox,
        execute: Execute,
        on_open: Callable[[], None],
        tasks: TaskPool | None = None,
    ) -> None:
        self._node_id = node_id
        self._outbox = outbox
        self._execute, self._on_open = execute, on_open
        self.tasks = tasks or TaskPool(_PARALLEL)
        self._lock = SafeLock()
        self._open: list[QueuedCommand] = []
        self._replies: dict[str, ReplyStream] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a command is not done yet."""
        return bool(self._open)

    def restore(self, replies: Iterable[CommandReply]) -> None:
        """Remember the commands that the node's previous process finished."""
        found: dict[str, ReplyStream] = {}
        for reply in replies:
            command_id = reply.command_id
            # The topic may be read again later: this process knows its own replies already.
            if reply.node_id == self._node_id and command_id not in self._replies:
                if command_id not in found:
                    found[command_id] = ReplyStream(self._outbox, self._node_id, command_id)
                found[command_id].restore(reply)
        self._replies |= {i: stream for i, stream in found.items() if stream.finished}

    def add(self, command: Command) -> None:
        """Add a command from the log. One that is known already is not executed again, only
        answered.
        """
        if command.node_id != self._node_id:
            return
        if (known := self._replies.get(command.command_id)) is not None:
            known.repeat()
            return
        self._forget()
        reply = ReplyStream(self._outbox, self._node_id, command.command_id)
        self._replies[command.command_id] = reply
        if command.expires_at and wall_ms() > command.expires_at:
            reply.finish("the command had expired when the node received it")
            return
        agents = frozenset(each.agent_id for each in command.agents)
        queued = QueuedCommand(command, reply, agents, suspended_clock())
        self._enter(queued, lambda each: self.tasks.submit(partial(self._run, each)))

    def _enter(self, queued: QueuedCommand, proceed: Callable[[QueuedCommand], object]) -> None:
        with self._lock:
            queued.proceed = proceed
            blockers = [each for each in self._open if queued.must_follow(each)]
            self._open.append(queued)
            queued.blockers = len(blockers)
            for each in blockers:
                each.dependents.append(queued)
        self._on_open()
        if not blockers:
            proceed(queued)

    def _wait_aside(self, queued: QueuedCommand, is_over: Callable[[], bool]) -> None:
        """Take a command out of the order until ``is_over``, and then put it last."""
        is_admitted = SafeEvent()
        self._remove(queued)
        with self.tasks.spare_thread():
            try:
                queued.reply.keep_alive_until(is_over)
            finally:
                self._enter(queued, lambda _: is_admitted.set())
            queued.reply.keep_alive_until(is_admitted.is_set)

    def flush(self) -> None:
        """Send new results. Call this every few milliseconds."""
        now_s = suspended_clock()
        for queued in list(self._open):
            if (
                queued.command.kind is not CommandKind.START
                or now_s >= queued.flushed_s + _GATHER_S
            ):
                queued.flushed_s = now_s
                queued.reply.flush()

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until all commands are done; whether they were in time."""
        return wait_until(lambda: not self._open, 0.02, timeout_s)

    def _forget(self) -> None:
        now_s = suspended_clock()
        for command_id, reply in list(self._replies.items()):  # oldest first
            if not reply.finished or now_s - reply.finished_s < _REMEMBER_S:
                break
            del self._replies[command_id]

    def _run(self, queued: QueuedCommand) -> None:
        error, cause, reply = "", ERROR, queued.reply
        reply.wait_aside = partial(self._wait_aside, queued)
        try:
            self._execute(queued.command, queued.reply)
        except CommandRefused as refusal:
            error, cause = str(refusal), refusal.cause
        except HeadwaterError as refusal:
            error = str(refusal)
        except BaseException as bug:
            log.exception("command %s failed unexpectedly", queued.command.command_id)
            error = f"unexpected error: {error_text(bug)}"
        finally:
            reply.wait_aside = None  # the reply is kept for long, but not the command
            reply.finish(error, cause)
            self._audit(queued)
            self._remove(queued)

    def _audit(self, queued: QueuedCommand) -> None:
        command, reply = queued.command, queued.reply
        if command.kind is CommandKind.VERIFY and not command.failure_id:
            return  # detectors compare states all the time, and report what differs
        failed = {r.agent_id: r.error for r in reply.results if not r.ok}
        ended = "is done" if reply.ok else "has failed"
        self._outbox.audit(
            "command.done" if reply.ok else "command.failed",
            message=f"the command {command.kind.value} from {command.issued_by} {ended}"
            + (f": {reply.error}" if reply.error else ""),
            failure_id=command.failure_id,
            reason=command.reason,
            command_id=command.command_id,
            agents=len(reply.results),
            agent_ids=sorted(queued.agents)[:_AUDITED_AGENTS],  # an erasure finds it by these
            failed=dict(list(failed.items())[:_AUDITED_AGENTS]),
        )

    def _remove(self, queued: QueuedCommand) -> None:
        with self._lock:
            self._open.remove(queued)
            ready = []
            for each in queued.dependents:
                each.blockers -= 1
                if each.blockers == 0:
                    ready.append(each)
            queued.dependents = []
        for each in ready:
            each.proceed(each)


class CommandFeed:
    """Reads the commands topic into a queue."""

    def __init__(self, config: Config, commands: CommandQueue) -> None:
        since_ms = wall_ms() - round(_MAX_AGE_S * 1000)
        replies = FleetConsumer(config, "replies", since_ms)
        try:
            found = [decoded(CommandReply, m) for m in replies.read_all()]
        finally:
            replies.close()
        commands.restore(reply for reply in found if reply is not None)
        self._commands = commands
        self._feed = FleetConsumer(config, "commands", since_ms)
        self.share = self._feed.share

    def read(self) -> None:
        """Add the commands that have arrived."""
        for message in self._feed.read(0.2):
            command = decoded(Command, message)
            if command is not None:
                self._commands.add(command)

    def close(self) -> None:
        """Close the consumer."""
        self._feed.close()
