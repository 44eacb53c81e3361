"""LangGraph's ``BaseCheckpointSaver`` on Headwater."""

from __future__ import annotations

import asyncio
import builtins
import copy
import os
import random
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from concurrent.futures import Future
from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar
from uuid import UUID

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from headwater import AgentNotFound, AsyncClient, Client, ConfigError, Conflict
from headwater.concurrency.threads import WakeUp
from headwater.errors import describe
from headwater.ext._common import client_of
from headwater.ext._owned import attach_to_owner, attach_to_owner_async
from headwater.ext._serialized import load, unwrapped
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.segment import (
    BlockCodec,
    CheckpointInfo,
    CheckpointKey,
    WholeCheckpoint,
)
from headwater.ext.graph_threads.store import StoredThread, ThreadStore, ThreadWrite
from headwater.ext.langgraph._checkpoints import (
    PAST,
    NewCheckpoint,
    Transcript,
    TranscriptEntry,
    config_of,
    deleted_parent,
    dump_writes,
    has_past,
    is_in_run,
    load_past,
    load_tuple,
    place_of,
)
from headwater.ext.langgraph._ordering import (
    as_addressed,
    as_listed,
    check_follows_parent,
    check_no_refused_call,
    check_no_rival,
    check_no_rival_answer,
    check_no_rival_writes,
    follow_ids,
    is_continuation,
)
from headwater.state.input_limits import as_list

if TYPE_CHECKING:
    from langgraph.checkpoint.base import DeltaChannelHistory
    from langgraph.checkpoint.serde.types import _Transcript, _TranscriptRef

T = TypeVar("T")

FENCE = "__headwater_fence"
"""In ``configurable``: the token of a hosted run."""

_START_PATH = "~__pregel_pull, __start__"
_LISTED_AT_ONCE = 200
_COPIED_AT_ONCE = 16


class HeadwaterSaver(BaseCheckpointSaver[Any]):
    """Stores LangGraph's threads in Headwater, for synchronous and asynchronous graphs.

    ``hw`` is a connection; without one, the first call connects with the settings of the
    environment. Of two runs that overlap on a thread, the one that saves second raises
    :class:`~headwater.Conflict`. With ``on_conflict="fork"``, both are stored as branches, and the
    thread's latest state has only one of them.
    ``labels`` are keys of a run's ``configurable`` or ``metadata`` whose values label its thread,
    for :meth:`threads`. Recently used threads stay in memory, up to about ``cache_bytes``.

    Notes:
    - ``hw`` can be synchronous or asynchronous, and ideally has ``follow_index=True`` and no
      ``migrations``. ``setup()`` and ``with`` are optional. They connect at once, and leaving the
      block closes nothing. If a call is interrupted, repeat it.
    - A refused run's work is not undone, and the other run may continue from what it has stored. A
      run or an ``update_state`` that names a ``checkpoint_id`` makes a branch in both modes.
    - Reading a thread moves LangGraph's counter of checkpoint ids past that thread's ids, for the
      whole process. So a wrong clock changes neither the order nor the latest checkpoint.
    - A thread that an agent writes under its own id is attached to that agent.
    - A label has the value from the last run that set it. :meth:`threads` may list a thread whose
      first write failed.
    - Older history moves to agents named ``langgraph-page/...``, which are deleted with the thread.
    - A checkpoint that does not fit, with its pending writes and transcripts, raises
      :class:`~headwater.TooLarge`. The ``START`` task's writes are stored with the next checkpoint.
    - The command line and the console show the ``messages`` channel without importing your classes.
      For a delta channel, they assume a reducer like ``add_messages``.
    - The Agent Server (langgraph-api 0.16) forwards only basic methods. It rebuilds a
      ``DeltaChannel`` from each checkpoint since the last snapshot, and cannot read a
      ``TranscriptChannel``.
    - An ``EncryptedSerializer`` encrypts the deltas. Thread ids, labels, times and sizes stay
      readable. ``compress`` deflates each change against earlier ones, so sizes reveal repeated
      content. Turn it off if an attacker can both put text into a thread and read the topics. Only
      the deltas of values above 512 bytes then leak.
    - Threads have layout version 1, which the promise on stored data covers.
    """

    _pinned: Any = None
    """In a copy that reads one version of a thread: what replaces the store."""

    def __init__(
        self,
        hw: Client | AsyncClient | None = None,
        *,
        serde: SerializerProtocol | None = None,
        on_conflict: Literal["fork", "refuse"] = "refuse",
        labels: Iterable[str] = (),
        compress: bool = True,
        cache_bytes: int = 256 << 20,
    ) -> None:
        if on_conflict not in ("fork", "refuse"):
            raise ConfigError(
                f"on_conflict must be 'fork' or 'refuse', not {describe(on_conflict)}"
            )
        if isinstance(labels, Mapping):
            raise ConfigError("labels are keys of a run's config, such as ['user_id'], not values")
        if type(cache_bytes) is not int or cache_bytes < 0:
            raise ConfigError(f"cache_bytes must be a number of bytes, not {describe(cache_bytes)}")
        super().__init__(serde=serde)
        self._hw = None if hw is None else client_of(hw)
        self._refuses, self._label_keys = on_conflict == "refuse", as_names(labels)
        self._compress, self._cache_bytes = compress, cache_bytes
        self._stores: dict[tuple[int, Client | None, int], ThreadStore] = {}
        """Shared with the shallow copies that LangGraph makes, but not with forked processes."""

    @property
    def _store(self) -> ThreadStore:
        # Ciphertexts have no deltas, so the thread encrypts its deltas instead.
        cipher = unwrapped(self.serde)[1]
        key = os.getpid(), self._hw, id(cipher)
        if (store := self._pinned or self._stores.get(key)) is None:
            for old in [each for each in [*self._stores] if each[1] and each[1]._blocked]:
                self._stores.pop(old, None)  # its connection is closed; this ends its threads
            codec = BlockCodec(cipher=cipher, compress=self._compress)
            store = ThreadStore(partial(client_of, self._hw), codec, self._cache_bytes)
            store = self._stores.setdefault(key, store)
        return store

    @property
    def _serde(self) -> SerializerProtocol:
        return unwrapped(self.serde)[0]

    def _with_default(self, hw: Client) -> Self:
        """This saver, with ``hw`` unless it was given a connection."""
        bound = copy.copy(self)
        bound._hw = self._hw or hw
        return bound

    def setup(self) -> Any:
        """Connect now, not at the first call. In an event loop, await the result."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            client_of(self._hw)
        return _OptionalCoroutine(self.asetup)

    async def asetup(self) -> None:
        """See :meth:`setup`."""
        await asyncio.to_thread(client_of, self._hw)

    def __enter__(self) -> Self:
        self.setup()
        return self

    def __exit__(self, *_: object) -> None:
        """Close nothing: the connection is the caller's, or that of the process."""

    async def __aenter__(self) -> Self:
        await self.asetup()
        return self

    async def __aexit__(self, *_: object) -> None:
        """See :meth:`__exit__`."""

    def get_next_version(self, current: Any, channel: None = None) -> Any:
        """A version in the form of LangGraph's own savers; a number after a number."""
        if isinstance(current, int | float):
            return current + 1
        number = 0 if current is None else int(current.partition(".")[0])
        return f"{number + 1:032}.{random.getrandbits(32):08x}"

    # Reading.

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """The checkpoint that ``config`` names, or the thread's latest, by any process."""
        thread_id, ns, id_ = place_of(config)
        thread = self._store.thread(thread_id)
        if id_ is not None and id_.endswith(PAST):
            if is_in_run(config):
                raise deleted_parent(thread_id)
            heir = thread.read(partial(ThreadHistory.whole, ns=ns, id_=id_.removesuffix(PAST)))
            return load_past(self._serde, thread_id, heir) if heir and has_past(heir) else None

        def select(history: ThreadHistory) -> WholeCheckpoint | None:
            if not ns and is_in_run(config):
                thread.had_checkpoints = history.latest("") is not None
            follow_ids(history.highest_id)
            return history.whole(ns, id_ or history.latest(ns))

        if (whole := thread.read(select)) is None:
            return None
        found = load_tuple(self._serde, thread_id, whole)
        if id_ and self._refuses:
            found = as_addressed(found, config)
        if has_past(whole):
            return found._replace(parent_config=config_of(thread_id, ns, whole.info.id + PAST))
        return found

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002 - LangGraph's name
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Checkpoints, newest first. Without a thread in ``config``, it reads every thread."""
        given = (config or {}).get("configurable", {})
        ns, id_ = given.get("checkpoint_ns"), str(given.get("checkpoint_id") or "")
        bound = str((before or {}).get("configurable", {}).get("checkpoint_id") or "")
        limit = None if limit is None else max(limit, 0)

        def matches(info: CheckpointInfo) -> bool:
            if (id_ and info.id != id_) or (bound and info.id >= bound):
                return False
            metadata = load(self._serde, info.metadata) if filter else {}
            return all(metadata.get(key) == value for key, value in (filter or {}).items())

        def of(thread_id: str) -> Iterator[tuple[str, str, str]]:
            keys = _listed(self._store.thread(thread_id), ns, id_ or bound, matches, limit)
            return ((key[1], key[0], thread_id) for key in islice(keys, limit))

        found: Iterable[tuple[str, str, str]]
        if given.get("thread_id") is not None:
            found = of(str(given["thread_id"]))
        else:
            found = sorted((k for t in self._search(matches) for k in of(t)), reverse=True)[:limit]
        for each_id, each_ns, thread_id in found:
            select = partial(ThreadHistory.whole, ns=each_ns, id_=each_id)
            if whole := self._store.thread(thread_id).read(select, fresh=False):
                yield as_listed(load_tuple(self._serde, thread_id, whole), config)

    def _search(self, matches: Callable[[CheckpointInfo], bool]) -> Sequence[str]:
        return self._store.search(
            lambda head: any(matches(entry.info) for entry in head.checkpoints.values())
        )

    def threads(self, labels: Mapping[str, Any] | None = None) -> builtins.list[str]:
        """The ids of all threads, or of those with these labels; ``...`` matches any value."""
        wanted = {key: v if v in (None, ...) else str(v) for key, v in (labels or {}).items()}
        return self._store.thread_ids(wanted)

    def agent_id(self, thread_id: object) -> str:
        """The id of the agent that holds a thread, as for ``state.attach``."""
        return self._store.thread(thread_id)._agent_id

    def get_transcript(self, *, config: RunnableConfig, ref: _TranscriptRef) -> _Transcript:
        """The messages that a checkpoint's ``TranscriptChannel`` points to."""
        thread_id, ns, _ = place_of(config)
        rows = self._store.thread(thread_id).read(
            lambda history: tuple(history.transcript(ns, ref.transcript_id) or ()),
            fresh=not is_in_run(config),
        )
        if not 0 <= ref.head <= len(rows):
            raise ValueError(f"transcript {ref.transcript_id} ends at {len(rows)}, not {ref.head}")
        entries = [
            TranscriptEntry(seq, id_, load(self._serde, value))
            for seq, (id_, value) in enumerate(rows[: ref.head], 1)
        ]
        found: _Transcript = Transcript(ref.transcript_id, entries, len(rows) > ref.head)
        return found

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """For each ``DeltaChannel``: its last value before a checkpoint, and the writes since."""
        thread_id, ns, id_ = place_of(config)
        pasts = self._store.thread(thread_id).read(
            lambda history: history.past((ns, id_ or history.latest(ns) or ""), channels),
            fresh=not is_in_run(config),
        )
        found: dict[str, DeltaChannelHistory] = {}
        for name, (seed, writes) in pasts.items():
            found[name] = {
                "writes": [(task, name, load(self._serde, value)) for task, value in writes]
            }
            if seed is not None:
                found[name]["seed"] = load(self._serde, seed)
        return found

    # Writing.

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint. Raises :class:`~headwater.PointNotFound` if its parent is deleted."""
        thread, write = self._putting(config, checkpoint, metadata, new_versions)
        if FENCE not in config["configurable"]:  # a hosted graph has attached its thread
            attach_to_owner(thread._agent_id)
        thread.write(write)
        return config_of(*place_of(config)[:2], checkpoint["id"])

    def _putting(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> tuple[StoredThread, ThreadWrite]:
        thread = self._store.thread(place_of(config)[0])
        metadata = get_checkpoint_metadata(config, metadata)
        new = NewCheckpoint(self._serde, config, checkpoint, metadata, new_versions)
        thread.last_put = new.info.key
        labels = self._labels_in(config["configurable"], config.get("metadata") or {}, metadata)
        follows_tasks = metadata.get("source") not in ("input", "update", "fork")
        keeps_order = is_continuation(config, metadata)
        if keeps_order:
            check_follows_parent(config, new.info)

        def write(history: ThreadHistory) -> None:
            thread.check_fence(fence := config["configurable"].get(FENCE))
            if fence is None:
                thread.check_no_rewind_is_due()
            new.check_not_late(history, thread.had_checkpoints)
            if keeps_order and self._refuses:
                check_no_rival(config, new.info, history)
            thread.add(new.whole(history), labels, history, follows_tasks=follows_tasks)

        return thread, write

    def _labels_in(self, *sources: Mapping[str, Any]) -> dict[str, str]:
        keys = self._label_keys
        return {k: str(each[k]) for each in sources for k in keys if each.get(k) is not None}

    def put_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        """Store a task's writes. Writes that precede their checkpoint are stored with it."""
        thread, write = self._putting_writes(config, writes, task_id, task_path)
        if write is not None:
            thread.write(write)

    def _putting_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, path: str
    ) -> tuple[StoredThread, ThreadWrite | None]:
        thread_id, ns, id_ = place_of(config)
        if id_ is None:
            raise ConfigError("put_writes needs a config with a checkpoint_id")
        thread = self._store.thread(thread_id)
        rows = dump_writes(self._serde, writes, task_id, path)
        # That task only distributes the stored input, and the next checkpoint follows at once.
        is_start = path == _START_PATH and is_in_run(config) and all(r[2] >= 0 for r in rows)
        if is_start and thread.defer((ns, id_), rows):
            return thread, None

        def write(history: ThreadHistory) -> None:
            thread.check_fence(fence := config["configurable"].get(FENCE))
            if self._refuses and is_in_run(config):
                check_no_refused_call(config, rows)
                check_no_rival_writes(config, rows, history)
                if fence is None:  # a hosted run rearranges its answers, and has no rival
                    check_no_rival_answer(config, rows, history, self._serde)
            thread.add_writes((ns, id_), rows, history, in_run=is_in_run(config))

        return thread, write

    # Whole threads.

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Add a thread's history and labels to another. If it is interrupted, call it again."""
        source = self._store.thread(source_thread_id)
        keys, labels = source.read(lambda history: ([*history.newest_first()], source.labels))
        if not keys:
            raise AgentNotFound(f"thread {source.thread_id!r} has no checkpoints to copy")

        def copies() -> Iterator[tuple[WholeCheckpoint, dict[str, str]]]:
            for ns, id_ in reversed(keys):
                whole = source.read(partial(ThreadHistory.whole, ns=ns, id_=id_), fresh=False)
                if whole is None:
                    raise Conflict(f"thread {source.thread_id!r} was pruned while it was copied")
                yield whole, labels

        if source.thread_id != str(target_thread_id):
            self._add_all(target_thread_id, copies())

    def _add_all(
        self, thread_id: str, labelled: Iterator[tuple[WholeCheckpoint, dict[str, str]]]
    ) -> None:
        thread = self._store.thread(thread_id)
        while batch := [partial(thread.add, *each) for each in islice(labelled, _COPIED_AT_ONCE)]:
            attach_to_owner(thread._agent_id)
            thread.write(*batch)

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Keep only what the threads need to continue. With ``"delete"``, delete the threads.

        Notes:
        - It keeps the latest checkpoint of the thread, and of each unfinished or persistent
          subgraph. It also keeps those since a delta channel's snapshot if their writes exceed an
          eighth of ``max_state_bytes``.
        - Like :meth:`delete_for_runs`, it does not erase content. Deleted checkpoints stay in past
          versions until retention removes them.
        - If a delta channel needs writes of deleted checkpoints, ``get_state`` names a parent
          ``ID:past``. That is not in the history, and running from it raises ``PointNotFound``.
        - The strategy ``"delete_all"``, which the Agent Server uses, means the same as
          ``"delete"``.
        """
        if strategy not in ("keep_latest", "delete", "delete_all"):  # the Agent Server's word
            raise ValueError(
                f"strategy must be 'keep_latest' or 'delete', not {describe(strategy)}"
            )
        for thread in map(self._store.thread, as_names(thread_ids)):
            if strategy != "keep_latest":
                thread.delete()
            else:
                thread.keep(ThreadHistory.current)

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of runs; later ones keep their state. Reads every thread."""
        runs = set(as_names(run_ids))

        def matches(info: CheckpointInfo) -> bool:
            run_id = load(self._serde, info.metadata).get("run_id")
            return run_id is not None and str(run_id) in runs

        for thread in map(self._store.thread, self._search(matches) if runs else ()):
            thread.keep(lambda history: {i.key for i in history.infos() if not matches(i)})

    def delete_thread(self, thread_id: str) -> None:
        """Erase a thread, and the hosted agent that runs it. A run in progress fails.

        Notes:
        - That run gets ``PointNotFound``, and its writes are dropped. You can reuse the id.
        """
        self._store.thread(thread_id).delete()

    # The same for asyncio. A call that is cancelled still ends, in the background.

    async def _call(self, call: Callable[..., T], *args: Any, **options: Any) -> T:
        return await _result_of(self._store.workers.submit(call, *args, **options))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """See :meth:`get_tuple`."""
        return await self._call(self.get_tuple, config)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002 - LangGraph's name
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        """See :meth:`list`."""
        found = self.list(config, filter=filter, before=before, limit=limit)
        while each := await self._call(lambda: next(found, None)):
            yield each

    async def athreads(self, labels: Mapping[str, Any] | None = None) -> builtins.list[str]:
        """See :meth:`threads`."""
        return await asyncio.to_thread(self.threads, labels)

    async def aget_transcript(self, *, config: RunnableConfig, ref: _TranscriptRef) -> _Transcript:
        """See :meth:`get_transcript`."""
        return await self._call(self.get_transcript, config=config, ref=ref)

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """See :meth:`get_delta_channel_history`."""
        return await self._call(self.get_delta_channel_history, config=config, channels=channels)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """See :meth:`put`."""
        thread, write = self._putting(config, checkpoint, metadata, new_versions)
        if FENCE not in config["configurable"]:
            await attach_to_owner_async(thread._agent_id)
        await _result_of(thread.write_soon(write))
        return config_of(*place_of(config)[:2], checkpoint["id"])

    async def aput_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        """See :meth:`put_writes`."""
        thread, write = self._putting_writes(config, writes, task_id, task_path)
        if write is not None:
            await _result_of(thread.write_soon(write))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """See :meth:`copy_thread`."""
        await asyncio.to_thread(self.copy_thread, source_thread_id, target_thread_id)

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """See :meth:`prune`."""
        await asyncio.to_thread(self.prune, thread_ids, strategy=strategy)

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """See :meth:`delete_for_runs`."""
        await asyncio.to_thread(self.delete_for_runs, run_ids)

    async def adelete_thread(self, thread_id: str) -> None:
        """See :meth:`delete_thread`."""
        await asyncio.to_thread(self.delete_thread, thread_id)


class _OptionalCoroutine(Coroutine[Any, Any, None]):
    """A coroutine that need not be awaited: programs call ``setup()`` with and without await."""

    def __init__(self, call: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._call = call

    @cached_property
    def _started(self) -> Coroutine[Any, Any, None]:
        return self._call()

    def __await__(self) -> Generator[Any]:
        return self._started.__await__()

    def send(self, value: Any) -> Any:
        return self._started.send(value)

    def throw(self, *error: Any) -> Any:
        return self._started.throw(*error)

    def close(self) -> None:
        self._started.close()


async def _result_of[T](future: Future[T]) -> T:
    """As ``asyncio.wrap_future``, but calls that end together wake the event loop once."""
    future.add_done_callback((ended := WakeUp()).set)
    try:
        await ended.wait_async()
    finally:
        future.cancel()  # unless it has begun
    return future.result()


def as_names(given: Iterable[object] | UUID) -> list[str]:
    """Several names, or one: a text is not taken for its characters."""
    return [str(given)] if isinstance(given, str | UUID) else as_list(given, "names", str)


def _listed(
    thread: StoredThread,
    ns: str | None,
    until: str,
    matches: Callable[[CheckpointInfo], bool],
    limit: int | None,
) -> Iterator[CheckpointKey]:
    """Matching checkpoints, newest first, read in batches: the thread is not locked between."""
    count = min(limit or _LISTED_AT_ONCE, _LISTED_AT_ONCE)
    last: CheckpointKey | None = None

    def select(history: ThreadHistory) -> list[CheckpointKey]:
        infos = history.infos(ns, last[1] if last else until)
        unseen = (info for info in infos if last is None or (info.id, info.ns) < last[::-1])
        return [info.key for info in islice(filter(matches, unseen), count)]

    while True:
        batch = thread.read(select, fresh=last is None)
        yield from batch
        if len(batch) < count:
            return
        last = batch[-1]
