"""Increments: how their patches become state, and how a chain of them is proved."""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from unittest import mock

import pytest
from msgspec.structs import replace

from headwater.errors import InvalidState
from headwater.log.fold import FoldedAgent, apply_stored, new_agent
from headwater.log.snapshots.chunks import Sealed, decode_snapshot, seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import full_snapshot, increment, pack_patches
from headwater.log.snapshots.integrity import (
    VERIFICATION_ERRORS,
    check_payload,
    extend_agent,
    verify_chain,
    verify_records,
)
from headwater.state.patch import SET, encode_patch

GOOD = [encode_patch([(SET, ("data", key), key)]) for key in "abc"]
NO_DATE = b"\xc7\x01\x06x"  # an extension whose content is not valid
NO_PATCH = b"\xc0"
TUPLE = b"\xc7\x01\x02\x90"  # a value like any other, but not an array of operations


@pytest.mark.parametrize("bad", [NO_DATE, NO_PATCH, TUPLE])
def test_a_patch_that_does_not_apply_leaves_the_others_of_its_increment(bad: bytes) -> None:
    """As if each patch had been applied by itself."""
    agent, expected = new_agent("a"), new_agent("a")
    patches = [GOOD[0], bad, *GOOD[1:]]
    for patch in patches:
        apply_stored(expected, patch)
    extend_agent(agent, _increment(patches))
    assert agent.document == expected.document
    assert (agent.document["data"], agent.inapplicable) == ({"a": "a", "b": "b", "c": "c"}, 1)


def _increment(patches: list[bytes]) -> Snapshot:
    begun = new_agent("a").head
    return increment(
        begun,
        from_version=0,
        from_hash=begun.hash,
        change_count=len(patches),
        payload=pack_patches(patches),
        events_offset=0,
        node_id="n",
        created_at=0,
    )


def _chain() -> tuple[list[Snapshot], IndexEntry]:
    """A full snapshot and two increments, and their entry in the index."""
    agent = FoldedAgent(replace(new_agent("a").head, nonce=bytes(16), version=7), {"data": {}}, 3)
    chain = [full_snapshot(agent, events_offset=9, node_id="n", created_at=1000)]
    for number, patch in enumerate(GOOD[:2], 1):
        head = replace(agent.head, version=7 + number, hash=bytes([number]) * 32)
        chain.append(
            increment(
                head,
                from_version=chain[-1].to_version,
                from_hash=chain[-1].to_hash,
                change_count=1,
                payload=pack_patches([patch, NO_PATCH]),
                events_offset=9,
                node_id="n",
                created_at=1000 + number,
            )
        )
    pointers = [Pointer(0, s.from_version, s.to_version, len(s.payload)) for s in chain]
    return chain, IndexEntry(head, head.hash, tuple(pointers))


def test_records_prove_what_their_snapshots_prove() -> None:
    """With the time of the last one."""
    chain, entry = _chain()
    agent, created_at = verify_records([seal(s).value() for s in chain], entry) or (None, 0)
    assert (agent, created_at) == (verify_chain(chain, entry), 1002)
    assert agent is not None and agent.inapplicable == 5


def test_other_records_prove_nothing() -> None:
    """Neither compressed ones, nor in another order, nor for another head."""
    chain, entry = _chain()
    values = [seal(s).value() for s in chain]
    packed = Sealed(snapshot=chain[0], codec="lz4", stored=b"x").value()
    for records in ([packed, *values[1:]], [values[0], *values[:0:-1]], [values[0]] * 3):
        assert _proved(records, entry) is None
    assert _proved(values, replace(entry, snapshot_hash=bytes(32))) is None


def test_damaged_records_prove_no_other_state() -> None:
    """Whichever byte was changed or is missing: the state is right, or there is none."""
    chain, entry = _chain()
    values = [seal(s).value() for s in chain]
    document = verify_chain(chain, entry).document
    for number, value in enumerate(values):
        for at in range(10, len(value)):
            flipped = value[:at] + bytes([value[at] ^ 0x81]) + value[at + 1 :]
            for damaged in (flipped, value[:at] + value[at + 1 :]):
                records = [*values[:number], damaged, *values[number + 1 :]]
                agent = _proved(records, entry)
                assert agent is None or agent.document == document
                with suppress(*VERIFICATION_ERRORS):
                    snapshots = [decode_snapshot(record) for record in records]
                    assert agent is None or verify_chain(snapshots, entry).document == document


def _proved(records: list[bytes], entry: IndexEntry) -> FoldedAgent | None:
    with suppress(LookupError, ValueError, *VERIFICATION_ERRORS):
        agent, _ = verify_records(records, entry) or (None, 0)
        return agent
    return None


def test_the_payload_of_a_changed_copy_is_checked() -> None:
    """Only the snapshot that was made together with its checksum is trusted."""
    made = _increment(GOOD)
    check_payload(made)
    with pytest.raises(InvalidState, match="checksum"):
        check_payload(replace(made, payload=made.payload[:-1] + b"x"))


def test_a_payload_is_hashed_until_it_has_matched_once() -> None:
    read = replace(_increment(GOOD))
    corrupt = replace(read, payload=b"x")
    with mock.patch("headwater.log.snapshots.integrity.sha256", wraps=sha256) as hashed:
        for _ in range(2):
            check_payload(read)
            with pytest.raises(InvalidState, match="checksum"):
                check_payload(corrupt)
    assert [call.args[0] for call in hashed.call_args_list] == [read.payload, b"x", b"x"]
