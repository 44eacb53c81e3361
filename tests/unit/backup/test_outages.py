"""What deletes from a backup loses nothing, whichever call of the tier fails."""

from itertools import count

import pytest

from headwater.backup.archive import Archive
from headwater.backup.format import SNAPSHOTS, Kept
from headwater.backup.hosted_routes import load_hosted, save_hosted
from headwater.backup.merge import clean, merge
from headwater.backup.names import Offsets
from headwater.errors import Unavailable
from headwater.fleet.records import Route
from headwater.tiers import Tier, open_tier
from tests.support.outage import failing_call

TIER = {Tier: "save load list delete"}
KEYS = [b"a", b"b", b"c", b"d"]


def filled():
    archive = Archive(open_tier("memory:"))
    for n, key in enumerate(KEYS):
        record = Kept(SNAPSHOTS, n, 0, key, key * 100)
        archive.write(0, Offsets(0, n, 0), Offsets(0, n + 1, 0), [record])
    return Archive(archive.tier)


def keys(archive):
    fresh = Archive(archive.tier)
    return sorted({r.key for name in fresh.chain(0) for r in fresh.read(name).records()})


@pytest.mark.parametrize("lasting", [False, True])
@pytest.mark.parametrize("segment_bytes", [150, 1 << 20])
@pytest.mark.parametrize("first", [0, 1])
def test_a_merge_and_its_cleanup_keep_all_records(first, segment_bytes, lasting):
    seen = set()
    for number in count():
        archive = filled()
        with failing_call(number, TIER, lasting=lasting) as failed:
            merge(archive, archive.chain(0)[first:], segment_bytes, whole=not first)
            clean(archive, 0)
        assert keys(archive) == KEYS, failed
        clean(archive, 0)
        assert keys(archive) == KEYS, failed
        if not failed:
            break
        seen.update(failed)
    assert seen == {"save", "load", "list", "delete"}


def test_a_merge_deletes_nothing_if_the_tier_drops_its_writes(monkeypatch):
    archive = filled()
    monkeypatch.setattr(Tier, "save", lambda *_: None)
    with pytest.raises(Unavailable):
        merge(archive, archive.chain(0), 1 << 20, whole=True)
    assert keys(archive) == KEYS


@pytest.mark.parametrize("call", ["list", "save", "delete"])
def test_new_routes_never_leave_a_backup_without_any(call):
    archive = filled()
    save_hosted(archive, [Route(agent_id="a", kind="K", node_id="old")])
    with failing_call(0, {Tier: call}) as failed:
        save_hosted(archive, [Route(agent_id="a", kind="K", node_id="new")])
    assert failed
    assert [each.agent_id for each in load_hosted(archive)] == ["a"]
