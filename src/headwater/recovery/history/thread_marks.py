"""Which version of a LangGraph thread belongs to a version of its hosted agent.

An agent gives its graph's runs a random *work* id, and keeps that id in a *mark* in its state. The
thread's runtime entry `WORK` names the work that last fenced the thread, and the thread's version
before that work. These versions form a chain, which a restore of the thread alone does not change.
The mark and that entry also have a random *life* id, which tells the agent's work from that of an
earlier agent with the same id.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from headwater.errors import AgentNotFound, CodeMismatch, PointNotFound
from headwater.recovery.recover import Recovered
from headwater.state.model import Document, new_document
from headwater.state.runtime.entries import runtime_of

MARK = "thread_mark"
"""In ``state.data`` of a hosted graph: the fields of `ThreadMark`; ``task``, the digest of a
finished graph's task; and ``travelled``, once the agent has been restored or forked."""
WORK = "graph_work"
"""A runtime entry of a thread. It has ``life``, ``work``, ``after`` (the thread's version before
the work), and whether the work began with a ``rewind``.
"""
LIFE = "graph_life"
"""A runtime entry that distinguishes an agent that was restored to its start from a new agent with
the same id.
"""

ReadVersion = Callable[[str, int], Recovered]


class ThreadMark(NamedTuple):
    """Where an agent expects a thread to be: in its current ``work``, or the one that ``ended``."""

    thread: str
    life: str
    work: str
    ended: str | None

    @classmethod
    def of(cls, document: Document) -> ThreadMark | None:
        """The mark in an agent's state; None unless it is a hosted graph that has one."""
        stored = document["data"].get(MARK)
        if not isinstance(stored, dict) or not stored.keys() >= {"thread", "life"}:
            return None
        return cls(
            thread=stored["thread"],
            life=stored["life"],
            work=stored.get("work", ""),
            ended=stored.get("ended"),
        )

    def work_in(self, thread: Document) -> str | None:
        """The id of a thread's last work; None if this agent has not worked on it yet."""
        entry = runtime_of(thread).get(WORK)
        return entry["work"] if entry and entry["life"] == self.life else None

    def find(self, read: ReadVersion, agent_id: str, thread: Document) -> Document | None:
        """The newest state of a thread that is at this mark; None if it never was."""
        while (work := self.work_in(thread)) not in (self.work, self.ended):
            if work is None:
                return None
            thread = _before_last_work(read, agent_id, thread, self)
        return thread

    def lost(self) -> CodeMismatch:
        """The error that pauses the agent if the thread cannot be brought to this mark."""
        return CodeMismatch(
            f"thread {self.thread!r} no longer has the checkpoint of the version that was restored "
            "or forked: it was pruned or deleted, or its retention has ended; undo the restore, or "
            "use a later version"
        )


def next_mark(document: Document, agent_id: str) -> ThreadMark:
    """Where a graph's next run will expect its thread. This does not change the agent."""
    data = document["data"]
    mark = data.get(MARK)
    if mark:
        is_own = mark["thread"] == agent_id
        # A fork keeps the mark of its origin only if it has to continue the origin's work.
        if is_own or "work" in mark or data.get("interrupts"):
            return _as_mark(mark)
    # After its first step, a state without a mark gets a new life, which no thread has yet.
    gets_new_life = not mark and document["step"]
    life = None if gets_new_life else runtime_of(document).get(LIFE)
    return _as_mark({"thread": agent_id, "life": life})


def _as_mark(fields: Any) -> ThreadMark:
    """A mark from a mapping of its fields, with None for the missing ones."""
    return ThreadMark(*map(fields.get, ThreadMark._fields))


def awaits_rewind(agent_id: str, document: Document, thread: Document) -> bool:
    """Whether a hosted graph was restored, so that its next run returns its thread to the past.
    That would drop other writes to the thread, so they are refused until then.
    """
    mark = next_mark(document, agent_id)
    if mark.thread != agent_id:  # a fork at its beginning
        return mark.work_in(thread) is not None
    return mark.work_in(thread) not in (None, mark.work, mark.ended)


def before_any_work(
    read: ReadVersion, agent_id: str, thread: Document, mark: ThreadMark
) -> Document:
    """A fork's thread before the fork first ran: the copy of its origin's thread at ``mark``.

    The caller has checked that ``thread`` began as such a copy.
    """
    while WORK in runtime_of(thread):
        thread = _before_last_work(read, agent_id, thread, mark)
    return thread


def _before_last_work(
    read: ReadVersion, agent_id: str, thread: Document, mark: ThreadMark
) -> Document:
    """A thread's state before its last work. Raises ``mark.lost()`` if that version is not kept."""
    version = runtime_of(thread)[WORK]["after"]
    try:
        return read(agent_id, version).agent.document if version else new_document()
    except (PointNotFound, AgentNotFound) as error:
        raise mark.lost() from error
