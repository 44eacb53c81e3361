"""Lists: which agents of an index partition have a label, kind, stage, wait or due time. Pure.

A *row* is a prefix and an agent's id. Each commit writes how it changes the rows, and each root of
the pages merges these changes into sorted *runs*. A run is a tree, whose leaves map rows to
`ADDED`, `PUT` or `GONE`, and whose other pages map the first row of each child to its offset.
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
"""Before a number, which counts from each root on: the key of one commit's changes."""

EXISTING, STAGED, LABELLED = b"A", b"K", b"L"
DUE = b"T"
"""Before the time at which a sleeping agent is due."""
WAITING = b"W"
"""Before the name of a wait."""
OWING = b"O"
"""Its life owes something, or has a message that is set aside."""
UNMARKED, WITH_POLICY = b"C", b"P"
"""It has changed since its last checkpoint; it has settings of its own for checkpoints."""

ADDED, PUT, GONE = range(3)
"""`ADDED` knows that no older run has the row, so that a `GONE` cancels it."""

Rows = dict[bytes, int]

_NAME_BYTES, _VALUE_BYTES, _TIME_BYTES = 8, 12, 8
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
    """A tree with so many ``rows``, whose top page is ``height`` levels above its leaves."""

    top: int = 0
    height: int = 0
    rows: int = 0


def stage_of(life: LifeEntry, *, is_owned: bool) -> LifeStage:
    """The stage of an existing agent."""
    if life.outcome or life.is_finished:
        return LifeStage.FAILED if life.outcome == FAILED else LifeStage.DONE
    if life.kind:
        return LifeStage.ROUTED if life.sleep is None else LifeStage.ASLEEP
    return LifeStage.OWNED if is_owned else LifeStage.IDLE


def stage_prefix(stage: LifeStage, kind: str | None = None) -> bytes:
    """Of the agents at a stage: of one kind, sorted by id, or of all, sorted by kind."""
    named = b"" if kind is None else kind.encode().replace(b"\0", b"\1") + b"\0"
    return STAGED + stage.value + named


def label_prefix(name: str, value: str | None = None) -> bytes:
    """Of the agents with a label: with one value, sorted by id, or with any."""
    hashed = b"" if value is None else sha256(value.encode()).digest()[:_VALUE_BYTES]
    return LABELLED + sha256(name.encode()).digest()[:_NAME_BYTES] + hashed


def wait_prefix(name: str | None) -> bytes:
    """Of the agents that wait under a name; with None, of those whose entries do not tell."""
    if name is None:
        return WAITING + bytes(_VALUE_BYTES)
    return WAITING + sha256(name.encode(errors="surrogatepass")).digest()[:_VALUE_BYTES]


def wait_rows(key: bytes, life: LifeEntry) -> set[bytes]:
    """The rows of an agent that begin with `WAITING`."""
    names = (None,) if life.waits_for is None else life.waits_for
    return {wait_prefix(name) + key for name in names if life.should_run}


def due_prefix(due_at: int) -> bytes:
    """Of the agents that are due at a time, in ms since 1970."""
    return DUE + min(max(due_at, 0), 2**63).to_bytes(_TIME_BYTES, "big")


def key_in(row: bytes) -> bytes:
    """The id in a row."""
    if row.startswith(STAGED):
        return row.rpartition(b"\0")[2]
    lengths = {LABELLED: _NAME_BYTES + _VALUE_BYTES, DUE: _TIME_BYTES, WAITING: _VALUE_BYTES}
    return row[1 + lengths.get(row[:1], 0) :]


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
        prefixes += EXISTING, stage_prefix(stage_of(life, is_owned=facts.is_owned), life.kind)
        if facts.is_unmarked:
            prefixes.append(UNMARKED)
    if life.sleep is not None and life.sleep.due_at is not None:
        prefixes.append(due_prefix(life.sleep.due_at))
    is_marked = life.lists_set_aside or (life.has_set_aside and not life.outcome)
    if life.owed or is_marked:
        prefixes.append(OWING)
    if facts.has_policy:
        prefixes.append(WITH_POLICY)
    return {prefix + key for prefix in prefixes} | wait_rows(key, life)


def changes_between(before: set[bytes], after: set[bytes]) -> Rows:
    """The changes from some rows to others."""
    return dict.fromkeys(before - after, GONE) | dict.fromkeys(after - before, ADDED)


def _followed_by(older: int | None, newer: int) -> int | None:
    if older is None:
        return newer
    if older == ADDED:
        return None if newer == GONE else ADDED
    return GONE if newer == GONE else PUT


def apply_changes(rows: Rows, changes: Mapping[bytes, int]) -> None:
    """Add later changes to ``rows``."""
    for row, change in changes.items():
        if (result := _followed_by(rows.pop(row, None), change)) is not None:
            rows[row] = result


def merged_rows(*runs: Iterable[tuple[bytes, int]]) -> Iterator[tuple[bytes, int]]:
    """Sorted runs, oldest first, as one."""
    for row, found in groupby(heapq.merge(*runs, key=itemgetter(0)), itemgetter(0)):
        if (change := reduce(_followed_by, map(itemgetter(1), found), None)) is not None:
            yield row, change


def counted(counts: Mapping[bytes, int], changes: Mapping[bytes, int]) -> dict[bytes, int]:
    """The numbers of agents by the value of their stage, after some changes."""
    after = dict(counts)
    for row, change in changes.items():
        if change != PUT and row.startswith(STAGED):
            after[row[1:2]] = after.get(row[1:2], 0) + (1 if change == ADDED else -1)
    return after


def list_key(level: int, number: int) -> bytes:
    """The key of a page. It is used again, so that the brokers' compaction removes the old one."""
    return b"!list/%d/%d" % (level, number)


def encode_rows(rows: Rows) -> bytes:
    """The value of a page, or of a commit's changes."""
    return msgspec.msgpack.encode(rows)


def decode_rows(value: bytes) -> Rows:
    """Raises :class:`UndecodableRecord`."""
    try:
        return _decode(value)
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable page of the index's lists: {error}") from error
