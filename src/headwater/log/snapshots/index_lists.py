"""Lists: which agents of an index partition have a label, kind, stage, wait or due time. Pure.

A *row* is a prefix followed by an agent's id, and a list is all rows with one prefix. Each commit
writes its changes to the rows. Each new root of the pages merges these changes into sorted *runs*.

A run is a tree of pages. Its leaves map rows to `ADDED`, `PUT` or `GONE`. Its other pages map the
first row of each child to that child's offset.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from functools import reduce
from hashlib import sha256
from itertools import groupby
from operator import itemgetter

import msgspec

from headwater.errors import UndecodableRecord
from headwater.log.lifecycle.entry import FAILED, LifeEntry

CHANGES_KEY = b"!listed/"
"""The key of one commit's changes is this prefix and a number, which restarts at each root."""

# The first byte of a row says which agents its list has.
EXISTING = b"A"
"""All agents that exist."""
STAGED = b"K"
"""Agents by stage and kind; see `stage_prefix`."""
LABELLED = b"L"
"""Agents by label; see `label_prefix`."""
DUE = b"T"
"""Sleeping agents by due time; see `due_prefix`."""
WAITING = b"W"
"""Waiting agents by the names of their wait; see `wait_prefix`."""
OWING = b"O"
"""Agents whose life entry has a duty, or that have a message which is set aside."""
UNMARKED = b"C"
"""Agents that have changed since their last checkpoint."""
WITH_POLICY = b"P"
"""Agents with their own checkpoint settings."""

# The changes to a row.
ADDED = 0
"""The row exists, and no older run has it. So a later `GONE` cancels this change."""
PUT = 1
"""The row exists, and may have existed before. So a later `GONE` must be kept."""
GONE = 2
"""The row was removed."""

Rows = dict[bytes, int]
"""By row, one of these changes."""

_NAME_BYTES, _VALUE_BYTES, _TIME_BYTES = 8, 12, 8
_ARGUMENT_BYTES = {LABELLED: _NAME_BYTES + _VALUE_BYTES, DUE: _TIME_BYTES, WAITING: _VALUE_BYTES}
"""By a row's first byte, the number of further bytes before the agent's id."""
_decode = msgspec.msgpack.Decoder(Rows).decode


class LifeStage(Enum):
    """What the log alone says about an existing agent. The last two are not run by nodes."""

    ROUTED = b"R"
    ASLEEP = b"W"
    DONE = b"D"
    FAILED = b"F"
    OWNED = b"O"
    IDLE = b"I"


class ListRun(msgspec.Struct, frozen=True, array_like=True):
    """The location of one run, which is a tree of pages."""

    top: int = 0
    """The offset of the top page."""
    height: int = 0
    """How many levels the top page is above the leaves."""
    rows: int = 0
    """The number of rows."""


def stage_of(life: LifeEntry, *, is_owned: bool) -> LifeStage:
    """The stage of an existing agent."""
    if life.outcome or life.is_finished:
        return LifeStage.FAILED if life.outcome == FAILED else LifeStage.DONE
    if life.kind:
        return LifeStage.ROUTED if life.sleep is None else LifeStage.ASLEEP
    return LifeStage.OWNED if is_owned else LifeStage.IDLE


def stage_prefix(stage: LifeStage, kind: str | None = None) -> bytes:
    """The prefix of the agents at a stage.

    With a ``kind``, it selects that kind's agents, sorted by id. Without one, it selects all,
    sorted by kind.
    """
    if kind is None:
        return STAGED + stage.value
    # A zero byte ends the kind, so the kind must not contain one.
    return STAGED + stage.value + kind.encode().replace(b"\0", b"\1") + b"\0"


def label_prefix(name: str, value: str | None = None) -> bytes:
    """The prefix of the agents with a label. With a ``value``, their rows are sorted by id."""
    hashed = b"" if value is None else sha256(value.encode()).digest()[:_VALUE_BYTES]
    return LABELLED + sha256(name.encode()).digest()[:_NAME_BYTES] + hashed


def wait_prefix(name: str | None) -> bytes:
    """The prefix of the agents that wait under a name. None selects the agents whose life entries
    do not have the names of their wait.
    """
    if name is None:
        return WAITING + bytes(_VALUE_BYTES)
    return WAITING + sha256(name.encode(errors="surrogatepass")).digest()[:_VALUE_BYTES]


def wait_rows(key: bytes, life: LifeEntry) -> set[bytes]:
    """The rows of an agent that begin with `WAITING`."""
    names = (None,) if life.waits_for is None else life.waits_for
    if not names or not life.should_run:
        return set()
    return {wait_prefix(name) + key for name in names}


def due_prefix(due_at: int) -> bytes:
    """The prefix of the agents that are due at a time, in ms since 1970. Rows sort by time."""
    return DUE + min(max(due_at, 0), 2**63).to_bytes(_TIME_BYTES, "big")


def key_in(row: bytes) -> bytes:
    """The agent's id in a row."""
    if row.startswith(STAGED):
        return row.rpartition(b"\0")[2]
    prefix_bytes = 1 + _ARGUMENT_BYTES.get(row[:1], 0)
    return row[prefix_bytes:]


class AgentFacts(msgspec.Struct, frozen=True, gc=False):
    """What an agent's rows depend on, besides its life."""

    exists: bool = False
    is_owned: bool = False
    is_unmarked: bool = False
    has_policy: bool = False


def rows_of(key: bytes, facts: AgentFacts, life: LifeEntry) -> set[bytes]:
    """The rows of an agent. An id may have labels and duties while no agent has it."""
    prefixes = [label_prefix(name, value) for name, value in life.labels.items()]
    if facts.exists:
        stage = stage_of(life, is_owned=facts.is_owned)
        prefixes += EXISTING, stage_prefix(stage, life.kind)
        if facts.is_unmarked:
            prefixes.append(UNMARKED)
    if life.sleep is not None and life.sleep.due_at is not None:
        prefixes.append(due_prefix(life.sleep.due_at))
    # An older release's entry has no `lists_set_aside`, and must keep the rows that it was given.
    lists_set_aside = life.lists_set_aside or (life.has_set_aside and not life.outcome)
    if life.owed or lists_set_aside:
        prefixes.append(OWING)
    if facts.has_policy:
        prefixes.append(WITH_POLICY)
    return {prefix + key for prefix in prefixes} | wait_rows(key, life)


def changes_between(before: set[bytes], after: set[bytes]) -> Rows:
    """The changes that turn the rows ``before`` into the rows ``after``."""
    return dict.fromkeys(before - after, GONE) | dict.fromkeys(after - before, ADDED)


def _followed_by(older: int | None, newer: int) -> int | None:
    """The one change that equals two consecutive changes of a row. None stands for no change."""
    if older is None:
        return newer
    if older == ADDED:
        return None if newer == GONE else ADDED
    return GONE if newer == GONE else PUT


def apply_changes(rows: Rows, changes: Mapping[bytes, int]) -> None:
    """Add later changes to ``rows``."""
    for row, change in changes.items():
        combined = _followed_by(rows.pop(row, None), change)
        if combined is not None:
            rows[row] = combined


def merged_rows(*runs: Iterable[tuple[bytes, int]]) -> Iterator[tuple[bytes, int]]:
    """Merge sorted runs of rows with their changes into one. The runs must be oldest first."""
    row_of, change_of = itemgetter(0), itemgetter(1)
    # The merge is stable, so the changes of one row stay in the order of their runs.
    for row, items in groupby(heapq.merge(*runs, key=row_of), row_of):
        combined = reduce(_followed_by, map(change_of, items), None)
        if combined is not None:
            yield row, combined


def counted(counts: Mapping[bytes, int], changes: Mapping[bytes, int]) -> dict[bytes, int]:
    """The numbers of agents by the value of their `LifeStage`, after ``changes``."""
    after = dict(counts)
    for row, change in changes.items():
        if change != PUT and row.startswith(STAGED):
            stage = row[1:2]
            after[stage] = after.get(stage, 0) + (1 if change == ADDED else -1)
    return after


def list_key(level: int, number: int) -> bytes:
    """The key of a page. It is used again, so that the brokers' compaction removes the old one."""
    return b"!list/%d/%d" % (level, number)


def encode_rows(rows: Rows) -> bytes:
    """The value of a page, or of a commit's changes."""
    return msgspec.msgpack.encode(rows)


def decode_rows(value: bytes) -> Rows:
    """Decode a page, or a commit's changes. Raises :class:`UndecodableRecord`."""
    try:
        return _decode(value)
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable page of the index's lists: {error}") from error
