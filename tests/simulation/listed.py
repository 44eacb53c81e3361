"""Compares the lists of the index with its entries."""

from collections import Counter

from headwater.log.checkpoints import POLICY_KEY
from headwater.log.fold import genesis
from headwater.log.lifecycle.waits import wait_names_in
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.log.snapshots.index_lists import key_in, rows_of, stage_of
from streams.snapshots.index.derivation import facts_of


def mislisted(hw):
    """What is wrong with the lists; a commit meanwhile can make them seem so."""
    recovery = hw._recovery
    for partition in range(recovery.partitions):
        index, found = recovery.current_index(partition), recovery.lists(partition)
        if found is None:
            yield from [f"partition {partition} has no lists"] * bool(index.next_offset)
            continue
        lists, _ = found
        rows, wanted, stages = set(lists.rows(b"")), set(), Counter()
        for key in {*index.entries, *index.lives, *map(key_in, rows)}:
            if not key.startswith(b"headwater.inbox:"):
                facts, life = _facts(index, key), index.life(key)
                wanted |= rows_of(key, facts, life)
                stages[stage_of(life, is_owned=facts.is_owned).value] += facts.exists
        if rows != wanted or +stages != +Counter(lists.counts()):
            wrong = f"lists {rows - wanted}, lacks {wanted - rows}, counts {lists.counts()}"
            yield f"partition {partition} {wrong}"
        for key in index.lives if lists.has_waits else ():
            if (life := index.life(key)).should_run and life.waits_for is not None:
                found = recovery.recover_or_empty(key.decode())
                is_current = found.version == index.entry(key).head.version
                if is_current and life.waits_for != wait_names_in(found.agent.document):
                    yield f"the entry of {key} has the outdated wait {life.waits_for}"


def _facts(index, key):
    entry = decode_entry(index.entries[key]) if key in index.entries else None
    own = index.others.get(POLICY_KEY + key, b"")
    return (
        facts_of(entry.head, entry.checkpoint_version, own)
        if entry
        else facts_of(genesis(""), 0, own)
    )
