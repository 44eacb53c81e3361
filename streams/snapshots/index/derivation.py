"""Derives the content of the pages and lists from a whole index partition. Pure.

This is needed after a restore, and after a compactor that writes neither pages nor lists.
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
"""The facts of an agent whose index entry is undecodable."""


def facts_of(head: Head, marked_version: int, own_policy: bytes) -> AgentFacts:
    """What an agent's rows in the lists depend on, besides its life entry. Its last checkpoint is
    at ``marked_version``.
    """
    return AgentFacts(
        exists=head.exists,
        is_owned=head.owned,
        is_unmarked=head.version > marked_version,
        has_policy=bool(own_policy),
    )


def rebuilt(index: Mapping[bytes, bytes], partitions: int) -> tuple[Rows, dict[bytes, bytes]]:
    """Return all rows of the lists, and the index records to write with them.

    The records wake each agent that has had a record or a message since it fell asleep, and link
    each other sleeping agent to its inbox, whose next message wakes it. They also mark each lost
    life entry, so that the reconciler derives it again.
    """
    rows: Rows = {}
    records: dict[bytes, bytes] = {}
    keys = {key.removeprefix(LIFE_KEY).removeprefix(POLICY_KEY) for key in index}
    have_slept = {value for key, value in index.items() if key.startswith(SLEEPER_KEY)}
    for key in keys:
        if not key or key.startswith(b"!") or is_inbox(key):
            continue
        encoded_life = index.get(LIFE_KEY + key, b"")
        life = life_in(encoded_life)
        entry = _entry(index, key)
        facts = _facts_in(index, key, entry)
        # An agent that has slept must have had a life entry.
        lacks_life = key in have_slept and facts.exists and not encoded_life
        if life is LOST_LIFE or lacks_life:
            life = LOST_LIFE
            records[LIFE_KEY + key] = encode_life(life)
        elif life.sleep is not None:
            inbox = inbox_id(key.decode(), partitions).encode()
            if _still_sleeps(life, entry, _entry(index, inbox)):
                records[SLEEPER_KEY + inbox] = key
            else:
                life = life.awake()
                records[LIFE_KEY + key] = encode_life(life)
        rows.update(dict.fromkeys(rows_of(key, facts, life), ADDED))
    return rows, dict(sorted(records.items()))


def _facts_in(index: Mapping[bytes, bytes], key: bytes, entry: IndexEntry | None) -> AgentFacts:
    """An agent's facts. ``entry`` is None if its index entry is missing or undecodable."""
    own_policy = index.get(POLICY_KEY + key, b"")
    if entry is not None:
        return facts_of(entry.head, entry.checkpoint_version, own_policy)
    if index.get(key):
        return UNREADABLE
    return AgentFacts(has_policy=bool(own_policy))


def _entry(index: Mapping[bytes, bytes], key: bytes) -> IndexEntry | None:
    value = index.get(key)
    if not value:
        return None
    try:
        return decode_entry(value)
    except HeadwaterError:
        return None  # reported at the agent's next event


def _still_sleeps(life: LifeEntry, entry: IndexEntry | None, inbox: IndexEntry | None) -> bool:
    if life.sleep is None or entry is None or not life.sleep.holds(entry.head):
        return False
    inbox_version = 0 if inbox is None else inbox.head.version
    return life.sleep.inbox_version == inbox_version
