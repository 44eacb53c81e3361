"""Lists an agent's snapshots: the last ones of each session, newest first."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from headwater.errors import AgentNotFound, ConfigError
from headwater.log.messages.inboxes import is_inbox
from headwater.log.snapshots.chunks import is_chunk_key
from headwater.log.snapshots.encoding import Pointer, Snapshot
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.log.snapshots.outline import Outline, outline_of
from headwater.recovery.bulk import read_head_and_life
from headwater.recovery.chains import SnapshotChain, walk_back
from headwater.recovery.history.past import Past
from headwater.recovery.history.time_travel import past_of
from headwater.recovery.recover import Recovery
from headwater.state.change_summary import Changes
from headwater.wire import codec

_MOST_SNAPSHOTS = 1000
"""A listing looks at no more than this many of an agent's newest snapshots."""
_PAGE_ROWS, _PAGE_BYTES = 30, 8 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotInfo:
    """One snapshot. ``snapshot_id`` is its range of versions, unique for the agent.

    ``kind`` is "full" or "incremental", ``base_id`` the snapshot that an incremental one extends,
    ``records`` the number of snapshots to read for its state, ``size_bytes`` its own size.
    ``changes`` summarises an incremental one. If the snapshot or an earlier one of its chain is
    damaged, ``status`` and ``step`` are None and ``error`` says why.
    """

    snapshot_id: str
    agent_id: str
    session_id: str
    kind: str
    base_id: str | None
    version: int
    status: str | None
    step: int | None
    created_at: datetime
    size_bytes: int
    records: int
    changes: Changes | None = None
    error: str | None = None


def list_snapshots(
    recovery: Recovery, agent_id: str | None, session: str | None = None, limit: int | None = None
) -> list[SnapshotInfo]:
    """The last ``limit`` snapshots of each session, or of ``session`` only, newest first.

    ``limit`` defaults to the setting ``snapshots_listed``. Snapshots that retention would not keep
    under this configuration are left out, and only the agent's newest thousand are considered.
    Without ``agent_id``, this lists the session across its agents. Raises :class:`AgentNotFound`.
    """
    limit = recovery.config.snapshots_listed if limit is None else limit
    if agent_id is None:
        if session is None:
            raise ConfigError("listing snapshots requires an agent id, a session, or both")
        return _list_session(recovery, session, limit)
    past = past_of(recovery, agent_id)
    if past.entry is None and read_head_and_life(recovery, agent_id)[0].sequence == 0:
        raise AgentNotFound(f"agent {agent_id!r} is not in the log")
    config = recovery.config
    since = time.time() - config.snapshots_keep.total_seconds()
    deletion = recovery.deletions.last(agent_id)
    first_version = 0 if deletion is None else deletion.version  # older ones are a deleted agent's
    newest = islice(newest_first(past, since), _MOST_SNAPSHOTS)
    since_deletion = takewhile(lambda info: info.version >= first_version, newest)
    return last_of_each(since_deletion, session, limit)


class SnapshotPage(NamedTuple):
    """Whole chains of snapshots, newest first. Older ones may precede the full one ``last``."""

    snapshots: list[SnapshotInfo]
    last: Pointer | None
    warnings: list[str]


def snapshot_page(recovery: Recovery, agent_id: str, before: Pointer | None) -> SnapshotPage:
    """The agent's newest chains, or those before a page's ``last``. The page ends with the chain
    that fills it, so its cost does not depend on how many others there are.
    """
    past = past_of(recovery, agent_id)
    chains = past.chains()
    if before is not None and past.entry is not None:
        entry = replace(past.entry, snapshots=(before,))
        chains = islice(walk_back(entry, past.reader, past.warnings.append), 1, None)
    since = time.time() - recovery.config.snapshots_keep.total_seconds()
    deletion = recovery.deletions.last(agent_id)
    first_version = 0 if deletion is None else deletion.version
    found: list[SnapshotInfo] = []
    for chain in chains:
        infos = [each for each in _describe_chain(past, chain) if each.version >= first_version]
        found += reversed(infos)
        if not infos or infos[0].created_at.timestamp() < since:
            break
        is_full = len(found) >= _PAGE_ROWS or sum(e.size_bytes for e in found) >= _PAGE_BYTES
        if is_full and past.read(chain.pointers[0]).previous:
            return SnapshotPage(found, chain.pointers[0], past.warnings)
    return SnapshotPage(found, None, past.warnings)


def _list_session(recovery: Recovery, session: str, limit: int) -> list[SnapshotInfo]:
    listed: list[SnapshotInfo] = []
    for agent_id, newest_ms in _agents_of(recovery, session).most_common():
        # Agents come newest first, so once one is too old for a full list, the rest are too.
        is_full = limit > 0 and len(listed) == limit
        if is_full and newest_ms < listed[-1].created_at.timestamp() * 1000:
            break
        with suppress(AgentNotFound):
            listed += list_snapshots(recovery, agent_id, session, limit)
        listed = sorted(listed, key=lambda info: info.created_at, reverse=True)[:limit]
    return listed


def _agents_of(recovery: Recovery, session: str) -> Counter[str]:
    """The agents with a snapshot of a session, each with the time of the newest.

    Reads all snapshots, because the index has only each agent's last session.
    """
    newest: Counter[str] = Counter()
    name = session.encode()
    for partition in range(recovery.partitions):
        for batch in recovery.read_decided("snapshots", partition):
            for message in batch:
                key, value = message.key() or b"", message.value() or b""
                # The search for the name spares decoding most records.
                if name not in value or is_chunk_key(key) or is_inbox(key):
                    continue
                with suppress(*VERIFICATION_ERRORS):
                    record = codec("Snapshot").decode(value)
                    if record["session_id"] == session:
                        agent_id = record["agent_id"]
                        newest[agent_id] = max(newest[agent_id], record["created_at"])
    return newest


def last_of_each(
    infos: Iterable[SnapshotInfo], session: str | None, limit: int
) -> list[SnapshotInfo]:
    """Select the last ``limit`` of each session from ``infos``, which are newest first."""
    selected: list[SnapshotInfo] = []
    counts: Counter[str] = Counter()
    for info in infos:
        if session in (None, info.session_id) and counts[info.session_id] < limit:
            counts[info.session_id] += 1
            selected.append(info)
        if session is not None and counts[session] >= limit:
            break
    return selected


def newest_first(past: Past, since: float = 0) -> Iterator[SnapshotInfo]:
    """Every snapshot in an agent's current chain, and in the chains that were replaced after
    ``since`` (seconds since 1970). Reads them chain by chain.
    """
    for chain in past.chains():
        infos = list(_describe_chain(past, chain))
        yield from reversed(infos)
        if infos and infos[0].created_at.timestamp() < since:
            return  # this chain replaced the older one before `since`


def _describe_chain(past: Past, chain: SnapshotChain) -> Iterator[SnapshotInfo]:
    """Describe the snapshots of a chain, oldest first, up to the first unreadable one.

    Once a snapshot fails verification, it and all later ones have its error and no state.
    """
    outline: Outline | None = None
    base_id: str | None = None
    error: str | None = None
    for records, pointer in enumerate(chain.pointers, 1):
        try:
            snapshot = past.read(pointer)
        except VERIFICATION_ERRORS as problem:
            past.warnings.append(str(problem))
            return
        if error is None:
            try:
                outline = outline_of(snapshot, outline)
            except VERIFICATION_ERRORS as problem:
                outline, error = None, str(problem)
        yield _info(snapshot, pointer, outline, base_id=base_id, records=records, error=error)
        base_id = short_id(pointer)


def short_id(pointer: Pointer) -> str:
    """A snapshot's id without the agent's."""
    return f"{pointer.from_version}-{pointer.to_version}"


def _info(
    snapshot: Snapshot,
    pointer: Pointer,
    outline: Outline | None,
    *,
    base_id: str | None,
    records: int,
    error: str | None,
) -> SnapshotInfo:
    return SnapshotInfo(
        snapshot_id=short_id(pointer),
        agent_id=snapshot.agent_id,
        session_id=snapshot.session_id,
        kind=snapshot.kind.lower(),
        base_id=base_id,
        version=snapshot.to_version,
        status=None if outline is None else outline.status,
        step=None if outline is None else outline.step,
        created_at=datetime.fromtimestamp(snapshot.created_at / 1000, UTC),
        size_bytes=len(snapshot.payload),
        records=records,
        changes=None if outline is None else outline.changes,
        error=error,
    )
