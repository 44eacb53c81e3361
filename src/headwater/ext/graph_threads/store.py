"""Threads in agents without an owner: compare-and-set, group commit, pages and deletion.

``state.data`` of the agent ``langgraph/THREAD`` has

    langgraph_layout   1
    thread_id          which the agent's id may have only as a hash
    edition            random; new whenever blocks are replaced rather than appended
    blocks             the head segment
    pages, carried     the packed summaries of the pages; the weight with which the head began
    loose              ids of pages that are being written or erased, so that no crash loses one
    labels             as last set on the agent
    host, fence        the hosted agent that runs the thread, and the token of its current run
    copied_for_fork    see `headwater.state.conversations`

Each page is attached to its thread before it is written, and is written only as an agent's version
1. So a deletion reaches all pages, and a stalled writer cannot write one after it.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from msgspec import msgpack

from headwater import (
    AgentNotFound,
    AgentOwned,
    Client,
    Conflict,
    Fenced,
    HeadwaterError,
    Recovered,
    Session,
    Unprovable,
)
from headwater.concurrency.locks import SafeLock
from headwater.ext._common import agent_id
from headwater.ext._unclaimed import without_checkpoints
from headwater.ext.graph_threads.history import (
    LAYOUT,
    PageSummary,
    ThreadHistory,
    blocks_of,
)
from headwater.ext.graph_threads.segment import (
    BlockCodec,
    CheckpointKey,
    HistorySegment,
    TaskWrite,
    WholeCheckpoint,
)
from headwater.producer.publish.group_commit import (
    Contest,
    GroupCommit,
    QueuedWrite,
    TryAgain,
    repeat,
)
from headwater.recovery.history.thread_marks import WORK, ThreadMark, awaits_rewind, before_any_work
from headwater.state.conversations import FORK_COPY
from headwater.state.model import Document
from headwater.state.runtime.belongings import LAYOUT_KEY, PAGE_PREFIX, THREAD_PREFIX, attached_to
from headwater.state.runtime.entries import runtime_of, set_runtime
from headwater.state.values.codec import copy_value

T = TypeVar("T")
type ThreadWrite = Callable[[ThreadHistory], object]
"""Adds to a history, or raises before it does. Is called again after a conflict."""

log = logging.getLogger("headwater.langgraph")

PREFIX = THREAD_PREFIX
_SESSION = "langgraph"  # constant, because retention keeps snapshots for each session id
_PATIENCE_S = 60.0
_EARLY_WRITES_KEPT_S = 3600.0
_THREAD_BYTES = 32 << 10  # in memory, beside its history
_WORKERS = 16


class _Outdated(Exception):
    """Another writer has changed the thread; what was computed from it is void."""


class _PageMissing(Exception):
    """Normally, the thread was pruned or deleted meanwhile."""


class _Stamp(NamedTuple):
    """All of a thread's state that a write depends on."""

    edition: str | None
    blocks: int
    last_block: bytes
    fence: str | None


class ThreadStore:
    """A process's access to threads, with the recently used ones in memory."""

    def __init__(self, connect: Callable[[], Client], codec: BlockCodec, cache_bytes: int) -> None:
        self.connect, self.codec = connect, codec
        self.workers = ThreadPoolExecutor(_WORKERS, "headwater-langgraph")
        self._lock = SafeLock()
        self._threads: WeakValueDictionary[str, StoredThread] = WeakValueDictionary()
        self._cached: OrderedDict[StoredThread, int] = OrderedDict()
        self._free_bytes = cache_bytes
        self._early: dict[tuple[str, CheckpointKey], tuple[float, list[TaskWrite]]] = {}

    def thread(self, thread_id: object) -> StoredThread:
        """The one object for a thread. No I/O."""
        name = str(thread_id)
        with self._lock:
            if (thread := self._threads.get(name)) is None:
                thread = self._threads[name] = StoredThread(self, name)
            return thread

    def note_use(self, thread: StoredThread, size_bytes: int) -> None:
        """Keep a thread in memory, in place of the least recently used ones."""
        evicted = []
        with self._lock:
            self._free_bytes += self._cached.pop(thread, 0) - size_bytes
            self._cached[thread] = size_bytes
            while self._free_bytes < 0 and len(self._cached) > 1:
                oldest, freed = self._cached.popitem(last=False)
                self._free_bytes += freed
                evicted.append(oldest)
        for oldest in evicted:
            oldest.evict()

    def keep_early(self, thread_id: str, key: CheckpointKey, writes: list[TaskWrite]) -> None:
        """Keep writes until their checkpoint or its child is stored, which may be never."""
        now = time.monotonic()
        with self._lock:
            self._early.setdefault((thread_id, key), (now, []))[1].extend(writes)
            while True:
                oldest, (since, _) = next(iter(self._early.items()))
                if now - since < _EARLY_WRITES_KEPT_S or oldest == (thread_id, key):
                    return
                del self._early[oldest]

    def early(self, thread_id: str, key: CheckpointKey) -> list[TaskWrite]:
        """The writes that are kept for a checkpoint."""
        with self._lock:
            return self._early.get((thread_id, key), (0.0, []))[1].copy()

    def drop_early(self, thread_id: str, key: CheckpointKey, stored: list[TaskWrite]) -> None:
        """Stop keeping these writes."""
        with self._lock:
            kept = self._early.get((thread_id, key), (0.0, []))[1]
            kept[:] = [write for write in kept if write not in stored]
            if not kept:
                self._early.pop((thread_id, key), None)

    def load_page(self, page_id: str) -> HistorySegment:
        """Read a page from the brokers."""
        try:
            data = self.connect().recover(page_id, upgrade=False).state.data
        except AgentNotFound:
            raise _PageMissing(page_id) from None
        return HistorySegment(self.codec, blocks_of(data))

    def history_of(self, data: Mapping[str, Any]) -> ThreadHistory:
        """The history in a thread's ``state.data``."""
        return ThreadHistory(
            HistorySegment(self.codec, blocks_of(data)),
            _pages_of(data),
            self.load_page,
            self.connect().config.max_state_bytes,
            data.get("carried", 0),
        )

    def thread_ids(self, labels: Mapping[str, Any] | None) -> list[str]:
        """All threads, or those with these labels. Reads only states whose id is a hash."""
        hw = self.connect()
        ids = {id_ for id_ in hw.agents(labels=labels or None) if id_.startswith(PREFIX)}
        hashed = {id_ for id_ in ids if agent_id(PREFIX, id_.removeprefix(PREFIX)) != id_}
        names = [id_.removeprefix(PREFIX) for id_ in ids - hashed]
        return sorted(names + [data["thread_id"] for data in self._data_of(hashed)])

    def search(self, wanted: Callable[[HistorySegment], bool]) -> list[str]:
        """The threads whose head is ``wanted``, and those with pages. Reads every thread."""
        ids = [id_ for id_ in self.connect().agents() if id_.startswith(PREFIX)]
        return [
            data["thread_id"]
            for data in self._data_of(ids)
            if wanted(HistorySegment(self.codec, blocks_of(data))) or _pages_of(data)
        ]

    def _data_of(self, agent_ids: Collection[str]) -> Iterator[Mapping[str, Any]]:
        for found in self.connect().recover_many(agent_ids) if agent_ids else ():
            if isinstance(found, Recovered):
                if LAYOUT_KEY in (data := found.state.data):
                    yield data
            elif not isinstance(found.error, AgentNotFound):
                raise found.error


class StoredThread(GroupCommit[ThreadWrite]):
    """One thread. Any number of callers may use it; they take turns."""

    def __init__(self, store: ThreadStore, thread_id: str) -> None:
        super().__init__(_PATIENCE_S)
        self._store, self.thread_id = store, thread_id
        self._agent_id = agent_id(PREFIX, thread_id)
        self._lock = SafeLock()
        self._session: Any = None
        self._history: ThreadHistory | None = None
        self._viewed: tuple[ThreadHistory | None, str | None] = None, None
        """The history of the last :meth:`view`, and its edition."""
        self._stamp = _stamp_of({})
        self._stamp_version = -1
        """The session's version at that stamp, to skip comparing it."""
        self.had_checkpoints = False
        """Whether this process has seen a checkpoint of the root graph since a run last began."""
        self.last_put: CheckpointKey | None = None
        """Set before that checkpoint is queued."""
        self._labels: dict[str, str] = {}
        self._added: list[tuple[CheckpointKey, list[TaskWrite]]] = []
        self._unused: set[str] = set()
        """The pages that this process's last edition has made useless, until they are erased."""
        self._needs_validation = False
        self._is_stale = False
        """Whether the next attempt begins with a refresh."""

    # The session, and the history in memory.

    @property
    def _agent(self) -> Any:
        if self._session is None:
            self._session = self._store.connect().open(self._agent_id, session=_SESSION, claim=None)
        return self._session

    def _current(self) -> ThreadHistory:
        """The history in the session's state; decodes only blocks that are new."""
        if self._history is not None and self._agent.version == self._stamp_version:
            return self._history
        stamp = _stamp_of(data := self._agent.state.data)
        history = self._history = self._extended(self._history, self._stamp.edition, data)
        self._stamp, self._stamp_version = stamp, self._agent.version
        self.had_checkpoints |= "" in history.head.latest
        return history

    def _extended(
        self, history: ThreadHistory | None, edition: str | None, data: Mapping[str, Any]
    ) -> ThreadHistory:
        blocks, known = blocks_of(data), [] if history is None else history.head.blocks
        # A restore of the agent keeps the edition.
        extends = len(known) <= len(blocks) and (not known or known[-1] == blocks[len(known) - 1])
        if history is None or data.get("edition") != edition or not extends:
            history = self._store.history_of(data)
        for block in blocks[len(history.head.blocks) :]:
            history.head.take(block)
        return history

    def _is_outdated(self) -> bool:
        self._agent.refresh()
        return _stamp_of(self._agent.state.data) != self._stamp

    def _forget(self) -> None:
        session, self._session, self._history = self._session, None, None
        self._stamp_version, self._viewed = -1, (None, None)
        if session is not None:
            session.release_soon()

    def evict(self) -> None:
        """Free the memory, unless a call is running."""
        # The lock is reentrant, and the running call may be this thread's.
        if not self._lock.locked() and self._lock.acquire(blocking=False):
            try:
                self._forget()
            finally:
                self._lock.release()

    def _attempt(self, work: Callable[[], T], *, fresh: bool) -> T:
        """With the lock: call ``work``, and again while other writers come first."""
        self._is_stale |= fresh
        return repeat(partial(self._attempt_once, work), _PATIENCE_S)

    def _attempt_once(self, work: Callable[[], T]) -> T:
        try:
            if self._is_stale and self._session is not None:
                self._session.refresh()
            self._is_stale = False
            try:
                return work()
            except (_PageMissing, _Outdated, AgentOwned) as error:  # a deletion claims it briefly
                if isinstance(error, _PageMissing) and not self._is_outdated():
                    raise Unprovable(
                        f"thread {self.thread_id!r}: the agent {error} with a part of its "
                        "history is missing; restore it, or delete the thread"
                    ) from None
                self._history, self._is_stale = None, True
                why = f"thread {self.thread_id!r}: other writers kept coming first; try again"
                raise TryAgain(Conflict(why), error) from error
        except TryAgain:
            raise
        except BaseException:
            self._forget()  # a change in doubt may still count, as that of any other writer
            raise
        finally:
            self._note_use()

    def _note_use(self) -> None:
        weight = sum(each.weight for each in (self._history, self._viewed[0]) if each)
        self._store.note_use(self, _THREAD_BYTES + 3 * weight)

    def view(self, data: Mapping[str, Any], select: Callable[[ThreadHistory], T]) -> T:
        """:meth:`read` for a state that the caller has read. It writes no barrier."""
        with self._lock:
            before, self._viewed = self._viewed, (None, None)
            self._viewed = (history := self._extended(*before, data)), data.get("edition")
            try:
                return select(history)
            finally:
                self._note_use()

    def read(self, select: Callable[[ThreadHistory], T], *, fresh: bool = True) -> T:
        """What ``select`` takes from the history: the newest, or else the one last read."""
        with self._lock:
            return self._attempt(lambda: select(self._current()), fresh=fresh)

    def _change(self, edit: Callable[[Any], T], after: _Stamp | None = None) -> T:
        """Edit the state, provided that the history is still the one last read. ``after`` is
        the stamp that results, if the caller knows it.
        """
        agent = self._agent
        while agent.version == self._stamp_version or _stamp_of(agent.state.data) == self._stamp:
            is_new = self._stamp.edition is None
            with suppress(Conflict), without_checkpoints(agent) if is_new else nullcontext():
                with agent._internal_change() as state:
                    if is_new:
                        state.data = _new_data(self.thread_id)
                    result = edit(state)
                self._stamp = after or _stamp_of(agent.state.data)
                self._stamp_version = agent.version
                return result
        raise _Outdated

    # Group commit: one change of all waiting writes.

    def write(self, *writes: ThreadWrite) -> None:
        """Apply writes in order, and wait until they are stored."""
        self._write_all(writes)

    def write_soon(self, write: ThreadWrite) -> Future[None]:
        """:meth:`write` by a worker. It cannot be cancelled."""
        return self._write_soon(write, self._store.workers.submit)

    def defer(self, key: CheckpointKey, writes: list[TaskWrite]) -> bool:
        """Leave writes to the change that stores their checkpoint's child, if that is to come.
        They replace those that a failed run has left for the same task.
        """
        paths, kept = {write[0] for write in writes}, self._store.early(self.thread_id, key)
        if stale := [write for write in kept if write[0] in paths]:
            self._store.drop_early(self.thread_id, key, stale)
        if self.last_put != key:
            return False
        self._store.keep_early(self.thread_id, key, writes)
        return self.last_put == key  # else the child may have missed them

    def _contest(self) -> Contest | None:
        if (session := self._session) is None:
            return None
        rivals, catch_up = session._contest()

        def read() -> None:
            with self._lock:
                catch_up()

        return Contest(rivals, read if catch_up and rivals.is_contended else None)

    def _commit(self, batch: Sequence[QueuedWrite[ThreadWrite]]) -> None:
        with self._lock:
            errors = self._attempt_once(partial(self._apply, [each.write for each in batch]))
        for each, error in zip(batch, errors, strict=False):
            each.end(error=error)

    def _apply(self, writes: list[ThreadWrite]) -> list[Exception | None]:
        """Store as many of the writes as the head has room for; returns the outcome of each."""
        history = self._current()
        if history.is_full:
            self._unused = self._replace(history, ())
            history = self._current()
        self._labels, self._added, self._needs_validation = {}, [], False
        stored = len(history.head.blocks)
        errors: list[Exception | None] = []
        for write in writes:
            errors.append(_refusal_of(write, history))
            if history.is_full:
                break
        if blocks := history.head.seal()[stored:]:
            self._append(blocks)
            self.had_checkpoints |= "" in history.head.latest
        elif (self._needs_validation or any(errors)) and self._is_outdated():
            raise _Outdated
        for key, added in self._added:
            self._store.drop_early(self.thread_id, key, added)
        self._erase_unused()
        return errors

    def _erase_unused(self) -> None:
        """Last, since erasures take so long that the writes would lose to other writers."""
        unused, self._unused = self._unused, set()
        try:
            self._erase_loose(unused)
        except HeadwaterError as error:
            log.warning("thread %r: unused pages stay for now: %s", self.thread_id, error)
            self._forget()

    def _append(self, blocks: list[bytes]) -> None:
        labels = self.labels | self._labels if self._labels else {}
        if relabelled := bool(labels and labels != self.labels):
            if self._stamp.edition is not None and self._is_outdated():
                raise _Outdated
            # First, so that a thread with content can always be found by its labels.
            self._store.connect().set_labels(self._agent_id, labels)

        def edit(state: Any) -> None:
            state.data["blocks"].extend(blocks)
            if relabelled:
                state.data["labels"] = labels

        edition, count, _, fence = self._stamp
        after = _Stamp(edition, count + len(blocks), blocks[-1], fence)
        self._change(edit, after if edition else None)

    # Within a read or write.

    @property
    def labels(self) -> dict[str, str]:
        """The thread's labels."""
        return dict(self._agent.state.data.get("labels", {}))

    def check_fence(self, token: str | None) -> None:
        """Raise if the write is that of a hosted run that was replaced."""
        if token is not None and token != self._stamp.fence:
            raise Fenced(f"thread {self.thread_id!r} was deleted, or a newer run continues it")

    def check_no_rewind_is_due(self) -> None:
        """For a writer other than the thread's hosted graph, whose rewind would drop the write."""
        thread = self._agent._document
        if thread["data"].get("host") != self.thread_id or WORK not in runtime_of(thread):
            return
        host = self._store.connect()._recovery.recover_or_empty(self.thread_id).agent.document
        if awaits_rewind(self.thread_id, host, thread):
            raise Conflict(
                f"thread {self.thread_id!r}: its agent was restored, and rewinds the thread when "
                "it next runs, which would drop this write; let the agent run first"
            )

    def add(
        self,
        whole: WholeCheckpoint,
        labels: dict[str, str],
        history: ThreadHistory,
        *,
        follows_tasks: bool = False,
    ) -> None:
        """Add a checkpoint, with the writes that came before it. Those of its parent count only if
        it ``follows_tasks``: a delta channel replays all writes, also those of an abandoned run.
        """
        history.add(whole)
        parent = whole.info.ns, whole.info.parent or ""
        for key in (parent, whole.info.key) if follows_tasks else (whole.info.key,):
            if writes := self._store.early(self.thread_id, key):
                history.add_writes(key, writes)
                self._added.append((key, writes))
        self._labels |= labels

    def add_writes(
        self, key: CheckpointKey, writes: list[TaskWrite], history: ThreadHistory, *, in_run: bool
    ) -> None:
        """Add writes, or keep them in memory until this process adds their checkpoint: no one can
        read them before that, and if it was deleted they must not be stored.
        """
        if history.add_writes(key, writes):
            self._added.append((key, writes))
        else:
            self._store.keep_early(self.thread_id, key, writes)
        # A run has read or made its checkpoints here; other callers may know of newer ones.
        self._needs_validation |= not in_run

    # Pages.

    def _replace(self, history: ThreadHistory, more: Iterable[WholeCheckpoint]) -> set[str]:
        """Replace the history by ``history`` and ``more``, atomically; returns unused pages."""
        written: list[str] = []
        try:
            history = self._with_room(history, written)
            for whole in more:
                history = self._with_room(history, written)
                history.add(whole)
            unused = self._change(partial(self._begin_edition, history))
        except _Outdated, _PageMissing:
            # The writer of the next edition erases the loose ones.
            in_use = {page.agent_id for page in _pages_of(self._agent.state.data)}
            for each in set(written) - in_use - self._loose():
                self._erase(each)
            raise
        self._history = history
        return unused

    def _begin_edition(self, history: ThreadHistory, state: Any) -> set[str]:
        """Returns the unused pages, but for those that a fork shares with its original."""
        unused = _install(history, state.data)
        own = unused & attached_to(self._agent_id, state._recorder.document).keys()
        if own != unused:
            state.data["loose"] = sorted(own)
        return own

    def _with_room(self, history: ThreadHistory, written: list[str]) -> ThreadHistory:
        if not history.is_full:
            return history
        page_id = PAGE_PREFIX + secrets.token_hex(16)

        def announce(state: Any) -> None:
            state.data["loose"].append(page_id)
            state.attach(page_id)

        self._change(announce)
        written.append(page_id)
        if not self._write_page(page_id, history.head.seal()):
            raise _Outdated
        return history.after_paging(page_id)

    def _write_page(self, page_id: str, blocks: Sequence[bytes]) -> bool:
        """False if a deletion or another writer has come first."""
        with self._store.connect().agent(page_id, session=_SESSION, claim=None) as page:
            if page.version == 0:
                with suppress(Conflict), without_checkpoints(page):
                    with page._internal_change(expected_version=0) as state:
                        state.data = {LAYOUT_KEY: LAYOUT, "blocks": blocks}
                    return True
        return False

    def _erase(self, agent_id: str) -> bool:
        """Whether there was anything to erase."""
        try:
            self._store.connect().delete(agent_id, erase=True)
        except AgentNotFound:
            return False
        return True

    def _loose(self) -> set[str]:
        return set(self._agent.state.data.get("loose", ()))

    def _erase_loose(self, page_ids: set[str]) -> None:
        """Erase pages that are still listed. Each leaves the list at once, whatever other writers
        have added meanwhile, or the writer of each new edition would erase it again.
        """
        for page_id in page_ids:
            if page_id in self._loose() and not self._erase(page_id):  # its writer may be stalled
                self._write_page(page_id, [])
                self._erase(page_id)
            while page_id in self._loose():
                with suppress(Conflict), self._agent.change() as state:
                    state.data["loose"] = [each for each in state.data["loose"] if each != page_id]
                    state.detach(page_id)

    # Whole threads.

    def keep(self, choose: Callable[[ThreadHistory], Collection[CheckpointKey]]) -> None:
        """Delete all checkpoints but those that ``choose`` returns."""

        def rewrite(history: ThreadHistory) -> None:
            kept = choose(history)
            loose = self._agent.state.data.get("loose")
            if loose or any(key not in kept for key in history.newest_first()):
                self._erase_loose(self._replace(history.emptied(), history.only(kept)))

        self.read(rewrite)

    def delete(self) -> None:
        """Erase the thread, its pages and its hosted agent. Decodes nothing, so needs no key."""

        def is_hosted() -> bool:
            blocks_of(data := self._agent.state.data)
            return bool(data.get("host") == self.thread_id)  # a fork names the original's host

        with self._lock:
            has_host = self._attempt(is_hosted, fresh=True)
        if has_host:
            self._erase(self.thread_id)  # without the lock: its step may be writing
        with self._lock:
            self._forget()
            self._erase(self._agent_id)

    def copy_from(self, host: Session, mark: ThreadMark) -> None:
        """Become a copy of another thread as it was at ``mark``, atomically. Older releases leave
        that to a fork's first run. What the fork itself or a program has put here stays instead.
        """
        hw, source = self._store.connect(), self._store.thread(mark.thread)
        newest = source.read(lambda _: copy_value(source._agent._document))

        def copy(history: ThreadHistory) -> None:
            own = self._agent._document
            if FORK_COPY in own["data"] or (history.latest("") and WORK not in runtime_of(own)):
                return
            if (found := mark.find(hw.at, source._agent_id, newest)) is None:
                raise mark.lost()
            past = self._store.history_of(found["data"])
            host.ensure_ownership()
            if labels := found["data"].get("labels"):
                hw.set_labels(self._agent_id, labels)
            try:
                unused = self._replace(history.emptied(), past.only({*past.newest_first()}))
            except _PageMissing:
                raise mark.lost() from None
            self._erase_loose(unused)

        self.read(copy)

    def fence(self, host: Session, mark: ThreadMark | None = None) -> tuple[str, bool]:
        """Refuse the writes of earlier hosted runs from now on, and return to ``mark`` if the
        thread has passed it. Returns the new run's token, and whether its work began so.
        """
        token, read = secrets.token_hex(8), self._store.connect().at
        mark = mark or ThreadMark(self.thread_id, token, token, None)

        def take(past: Document | None, state: Any) -> None:
            # Between reading and compare-and-set, so that a former owner can neither undo its
            # successor's token nor create the thread after an erasure.
            host.ensure_ownership()
            state.data.update(host=host.agent_id, fence=token)
            if past is not None:
                self._rewind(state, past["data"] or _new_data(self.thread_id), mark)
            if mark.work_in(state._recorder.document) != mark.work:
                entry = {"life": mark.life, "work": mark.work, "after": self._agent.version}
                set_runtime(state._recorder, WORK, entry | {"rewind": past is not None})

        def attempt(_: ThreadHistory) -> bool:
            found = present = self._agent._document
            if mark.thread == self.thread_id:
                found = mark.find(read, self._agent_id, present)
            elif FORK_COPY in present["data"]:  # the fork may have been restored to its beginning
                found = before_any_work(read, self._agent_id, present, mark)
            self._change(partial(take, None if found is present else found))
            return bool(runtime_of(self._agent._document)[WORK]["rewind"])

        return token, self.read(attempt)

    def _rewind(self, state: Any, past: Mapping[str, Any], mark: ThreadMark) -> None:
        """Later pages stay attached, so that the restore can be undone."""
        attached = attached_to(self._agent_id, state._recorder.document)
        kept = attached.keys() - set(state.data["loose"])
        if any(page.agent_id not in kept for page in _pages_of(past)):
            raise mark.lost()
        for page in _pages_of(state.data):
            state.attach(page.agent_id)
        state.data.update({name: past[name] for name in ("blocks", "pages", "carried")})
        state.data["edition"], self._history = secrets.token_hex(8), None


def _refusal_of(write: ThreadWrite, history: ThreadHistory) -> Exception | None:
    try:
        write(history)
    except _PageMissing:
        raise
    except Exception as error:  # noqa: BLE001 - raised in its caller
        return error
    return None


def _new_data(thread_id: str) -> dict[str, Any]:
    data = {LAYOUT_KEY: LAYOUT, "thread_id": thread_id, "loose": []}
    _install(None, data)
    return data


def _install(history: ThreadHistory | None, data: Any) -> set[str]:
    """Begin a new edition. Returns the pages that are of no use from now on: those that it lacks,
    and those that other writers are preparing from the old edition.
    """
    pages = history.pages if history else []
    unused = {*data["loose"], *(page.agent_id for page in _pages_of(data))}
    unused -= {page.agent_id for page in pages}
    data.update(
        edition=secrets.token_hex(8),
        pages=msgpack.encode(pages),
        carried=history.carried_bytes if history else 0,
        loose=sorted(unused),
        blocks=history.head.seal() if history else [],
    )
    return unused


def _pages_of(data: Mapping[str, Any]) -> list[PageSummary]:
    return msgpack.decode(data["pages"], type=list[PageSummary]) if "pages" in data else []


def _stamp_of(data: Mapping[str, Any]) -> _Stamp:
    blocks = data.get("blocks", ())
    last = blocks[-1] if blocks else b""
    return _Stamp(data.get("edition"), len(blocks), last, data.get("fence"))
