"""Derives what the pages and lists need from a whole index partition: after a restore, or after a
compactor that writes neither. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping

from headwater.errors import HeadwaterError
from headwater.log.checkpoints import POLICY_KEY
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import (
    LIFE_KEY,
    LOST_LIFE,
    SLEEPER_KEY,
    LifeEntry,
    encode_life,
    life_in,
)
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.log.snapshots.index_lists import ADDED, AgentFacts, Rows, rows_of

UNREADABLE = AgentFacts(exists=True)
"""Of an agent whose entry is undecodable."""


def facts_of(head: Head, marked_version: int, own_policy: bytes) -> AgentFacts:
    """Of an agent whose last checkpoint is at ``marked_version``."""
    return AgentFacts(head.exists, head.owned, head.version > marked_version, bool(own_policy))


def rebuilt(index: Mapping[bytes, bytes], partitions: int) -> tuple[Rows, dict[bytes, bytes]]:
    """All rows of the lists, and the records to write with them. An agent that has had a record or
    a message since it fell asleep is awake in these, and a lost life entry owes its derivation.
    """
    rows: Rows = {}
    records: dict[bytes, bytes] = {}
    keys = {key.removeprefix(LIFE_KEY).removeprefix(POLICY_KEY) for key in index}
    slept = {value for key, value in index.items() if key.startswith(SLEEPER_KEY)}
    for key in (each for each in keys if each and not each.startswith(b"!") and not is_inbox(each)):
        life, own = life_in(index.get(LIFE_KEY + key, b"")), index.get(POLICY_KEY + key, b"")
        if (entry := _entry(index, key)) is not None:
            facts = facts_of(entry.head, entry.checkpoint_version, own)
        else:
            facts = UNREADABLE if index.get(key) else AgentFacts(has_policy=bool(own))
        if life is LOST_LIFE or (key in slept and facts.exists and not index.get(LIFE_KEY + key)):
            records[LIFE_KEY + key] = encode_life(life := LOST_LIFE)
        elif life.sleep is not None:
            inbox = inbox_id(key.decode(), partitions).encode()
            if _still_sleeps(life, entry, _entry(index, inbox)):
                records[SLEEPER_KEY + inbox] = key
            else:
                records[LIFE_KEY + key] = encode_life(life := life.awake())
        rows.update(dict.fromkeys(rows_of(key, facts, life), ADDED))
    return rows, dict(sorted(records.items()))


def _entry(index: Mapping[bytes, bytes], key: bytes) -> IndexEntry | None:
    try:
        return decode_entry(value) if (value := index.get(key)) else None
    except HeadwaterError:
        return None  # reported at the agent's next event


def _still_sleeps(life: LifeEntry, entry: IndexEntry | None, inbox: IndexEntry | None) -> bool:
    if life.sleep is None or entry is None or not life.sleep.holds(entry.head):
        return False
    return life.sleep.inbox_version == (0 if inbox is None else inbox.head.version)
