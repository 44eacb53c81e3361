"""StateChange records: the quick encoder, and what parsing refuses."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.errors import ConfigError, UndecodableRecord, UnsupportedFormat
from headwater.log.large_patches import encode_large
from headwater.log.records import (
    FOLD_VERSION,
    NEWEST_FOLD,
    Encoder,
    check_agent_id,
    fold_for,
    parse,
)
from headwater.wire import codec
from tests.support.formats import NEW_PATCH, OLD_PATCH

SESSION = {
    "agent_id": "a-1",
    "epoch": 7,
    "nonce": b"n" * 16,
    "session_id": "s",
    "request_id": None,
    "node_id": "node",
    "incarnation": b"i" * 16,
    "lease_ms": 3000,
}


def record(**fields: object) -> dict[str, object]:
    return {
        **SESSION,
        "fold": FOLD_VERSION,
        "kind": "CHANGE",
        "prev": bytes(32),
        "sequence": 1,
        "patch": b"",
        "created_at": 0,
        **fields,
    }


@given(
    kind=st.sampled_from(
        ["CHANGE", "RELEASE", "DELETE", "RESTORE", "CHECKPOINT", "BARRIER", "PART"]
    ),
    prev=st.binary(min_size=32, max_size=32),
    sequence=st.integers(0, 2**62),
    patch=st.binary(max_size=300),
    created_at=st.integers(0, 2**62),
    nonce=st.none() | st.binary(min_size=16, max_size=16),
    request_id=st.none() | st.text(max_size=20),
)
def test_the_quick_encoder_writes_what_fastavro_writes(
    kind: str,
    prev: bytes,
    sequence: int,
    patch: bytes,
    created_at: int,
    nonce: bytes | None,
    request_id: str | None,
) -> None:
    """Concatenating pre-encoded constants gives fastavro's own bytes."""
    session = {**SESSION, "nonce": nonce, "request_id": request_id}
    quick = Encoder(**session).record(kind, prev, sequence, patch, created_at)  # type: ignore[arg-type]
    whole = record(
        fold=fold_for(patch) if kind in ("CHANGE", "RESTORE") else FOLD_VERSION,
        nonce=nonce,
        request_id=request_id,
        kind=kind,
        prev=prev,
        sequence=sequence,
        patch=patch,
        created_at=created_at,
    )
    assert quick == codec("StateChange").encode(whole)
    claim = whole | {
        "fold": FOLD_VERSION,
        "kind": "CLAIM",
        "prev": None,
        "sequence": 0,
        "patch": b"",
    }
    assert Encoder(**session).claim(created_at) == codec("StateChange").encode(claim)


@pytest.mark.parametrize("kind", ["CHANGE", "RESTORE"])
@pytest.mark.parametrize("is_large", [False, True])
def test_only_a_record_with_a_new_operation_names_fold_4(kind: str, is_large: bool) -> None:
    encoder = Encoder(**SESSION)  # type: ignore[arg-type]
    patches = [OLD_PATCH, NEW_PATCH, OLD_PATCH]
    if is_large:
        patches = [encode_large(patch, [0]) for patch in patches]
    changes = [parse(b"a-1", encoder.record(kind, bytes(32), 1, patch, 0)) for patch in patches]
    assert [(each.fold, each.patch) for each in changes] == [*zip((3, 4, 3), patches, strict=True)]


def test_a_reference_to_a_patch_of_format_4_has_no_new_field() -> None:
    assert b"fold" not in encode_large(OLD_PATCH, [0])


def test_a_claim_is_parsed_as_written() -> None:
    """A claim has a nonce, no prev, and the session's fields."""
    change = parse(b"a-1", Encoder(**SESSION).claim(5))  # type: ignore[arg-type]
    assert (change.kind, change.prev, change.nonce, change.epoch) == ("CLAIM", None, b"n" * 16, 7)
    assert len(change.digest) == 32


def test_a_newer_schema_is_told_from_rubbish() -> None:
    """An unknown fingerprint may hold acknowledged changes; bytes without the marker cannot."""
    with pytest.raises(UnsupportedFormat):
        parse(b"a", b"\xc3\x01" + os.urandom(8) + b"body")
    with pytest.raises(UndecodableRecord):
        parse(b"a", b"hello")
    with pytest.raises(UndecodableRecord):
        parse(b"a", None)


def test_a_newer_fold_is_not_folded() -> None:
    """A record for a newer fold version stops the reader, whatever its schema."""
    with pytest.raises(UnsupportedFormat, match="fold version"):
        parse(b"a-1", codec("StateChange").encode(record(fold=NEWEST_FOLD + 1)))


@pytest.mark.parametrize(
    ("key", "fields"),
    [
        (b"other", {}),
        (b"a-1", {"prev": None}),
        (b"a-1", {"kind": "CLAIM"}),
        (b"a-1", {"kind": "CLAIM", "prev": None, "nonce": None}),
        (b"!a", {"agent_id": "!a"}),
    ],
)
def test_impossible_records_are_refused(key: bytes, fields: dict[str, object]) -> None:
    """A record whose parts contradict each other belongs in dead-letters."""
    with pytest.raises(UndecodableRecord):
        parse(key, codec("StateChange").encode(record(**fields)))


@pytest.mark.parametrize("cut", [9, 20, 60, -1])
def test_truncated_records_are_refused(cut: int) -> None:
    """A record cut anywhere is undecodable, never misread."""
    value = codec("StateChange").encode(record(patch=b"x" * 50))
    with pytest.raises(UndecodableRecord):
        parse(b"a-1", value[:cut])


@pytest.mark.parametrize("agent_id", ["", "!x", "x" * 600, "\ud800", 7])
def test_agent_ids_that_cannot_be(agent_id: str) -> None:
    """Ids are non-empty, not Headwater's own, not too long, valid Unicode."""
    with pytest.raises(ConfigError):
        check_agent_id(agent_id)
