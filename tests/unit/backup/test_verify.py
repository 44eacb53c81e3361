"""What a backup proves by itself, without events."""

from __future__ import annotations

import msgspec
import pytest

from headwater.backup.names import Manifest
from headwater.backup.verify import AgentVerification, verify_states
from headwater.errors import Unavailable
from headwater.log.snapshots.full_and_incremental import encode_entry
from tests.support.backup import Bench
from tests.support.compaction import Author
from tests.support.rig import Rig


def test_a_head_behind_the_last_snapshot_is_proved_and_a_changed_one_refused() -> None:
    """A release that was committed by itself moves the head and writes no snapshot."""
    rig, a = Rig(), Author("a")
    bench = Bench(rig)
    bench.archive.begin(Manifest(partitions=1, prefix="", cluster_id="", created_at=1))
    rig.add(a, a.claim(), a.say("1"))
    rig.add(a, a.raw("RELEASE"))
    bench.copy()
    (found,) = verify_states(bench.archive)
    assert isinstance(found, AgentVerification)
    assert (found.hash, found.problem) == (a.hash, None)

    entry = rig.store.entry("a")
    other = msgspec.structs.replace(entry.head, hash=bytes(32))
    rig.store.index[b"a"] = encode_entry(msgspec.structs.replace(entry, head=other))
    bench.copy()
    (found,) = verify_states(bench.archive)
    assert isinstance(found, AgentVerification)
    assert "indexed head" in (found.problem or "")


def test_what_was_saved_is_not_saved_again_if_retention_cannot_be_told(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A topic may have too few replicas for the pin, which is written with the next records."""
    rig, a = Rig(), Author("a")
    bench = Bench(rig)
    bench.archive.begin(Manifest(partitions=1, prefix="", cluster_id="", created_at=1))
    bench.copy()
    rig.add(a, a.claim(), a.say("1"))

    def fail(*_: object) -> None:
        raise Unavailable("not enough replicas")

    with monkeypatch.context() as broken:
        broken.setattr(bench.pins, "write", fail)
        with pytest.raises(Unavailable):
            bench.copy()
    saved = len(bench.archive.all(0))
    bench.copy()
    assert len(bench.archive.all(0)) == saved == 1
