"""Which version of a thread belongs to a version of its hosted agent.

The thread's runtime entry `WORK` names the work that has last fenced it, and the thread's version
before that. Those versions form a chain, which a restore of the thread alone does not change.
"""

from __future__ import annotations

from typing import NamedTuple

from headwater import AgentNotFound, Client, CodeMismatch, PointNotFound
from headwater.state.model import Document, new_document
from headwater.state.runtime import runtime_of

MARK = "thread_mark"
"""In ``state.data`` of a hosted graph: the fields of `ThreadMark`; ``task``, the digest of a
finished graph's task; and ``travelled``, once the agent has been restored or forked."""
WORK = "graph_work"
"""Has ``life``, ``work``, ``after`` (a version), and whether the work began by a ``rewind``."""


class ThreadMark(NamedTuple):
    """Where an agent expects a thread to be: in its current ``work``, or the one that ``ended``."""

    thread: str
    life: str
    work: str
    ended: str | None

    def work_in(self, thread: Document) -> str | None:
        """A thread's last work; None before the first one of this agent."""
        entry = runtime_of(thread).get(WORK)
        return entry["work"] if entry and entry["life"] == self.life else None

    def find(self, hw: Client, agent_id: str, thread: Document) -> Document | None:
        """The newest state of a thread that is at this mark; None if it never was."""
        while (work := self.work_in(thread)) not in (self.work, self.ended):
            if work is None:
                return None
            version = runtime_of(thread)[WORK]["after"]
            try:
                thread = hw.at(agent_id, version).agent.document if version else new_document()
            except (PointNotFound, AgentNotFound) as error:
                raise self.lost() from error
        return thread

    def lost(self) -> CodeMismatch:
        """The error that pauses the agent if the thread cannot be brought to this mark."""
        return CodeMismatch(
            f"thread {self.thread!r} no longer has the checkpoint of the version that was restored "
            "or forked: it was pruned or deleted, or its retention has ended; undo the restore, or "
            "use a later version"
        )
