"""The routes of hosted agents on a tier."""

from __future__ import annotations

import pytest

from headwater.backup import hosted_routes
from headwater.backup.archive import Archive
from headwater.backup.hosted_routes import load_hosted, save_hosted
from headwater.errors import CorruptData
from headwater.fleet.records import Route
from headwater.tiers import open_tier


def routes(*nodes: str) -> list[Route]:
    """One agent for each node."""
    return [
        Route(agent_id=f"a-{n}", kind="K", node_id=node, epoch=7) for n, node in enumerate(nodes)
    ]


def test_they_are_saved_when_they_have_changed() -> None:
    """And when the tier has lost them, or has them of another time."""
    archive = Archive(open_tier("memory:"))
    assert not save_hosted(archive, [])
    assert load_hosted(archive) == ()
    assert save_hosted(archive, routes("n1"))
    (older,) = archive.tier.list(hosted_routes.FOLDER)
    value = archive.tier.load(older.key)
    assert not save_hosted(archive, routes("n1"))
    assert save_hosted(archive, routes("n1", "n2"))
    assert [each.node_id for each in load_hosted(archive)] == ["n1", "n2"]
    (newer,) = archive.tier.list(hosted_routes.FOLDER)
    archive.tier.delete(newer.key)
    archive.tier.save(older.key, value)
    assert save_hosted(archive, routes("n1", "n2"))
    assert [entry.key for entry in archive.tier.list(hosted_routes.FOLDER)] == [newer.key]


def test_the_newest_counts_where_a_save_was_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between saving the new ones and deleting the old ones."""
    archive = Archive(open_tier("memory:"))
    for moment, node in enumerate(("z", "a", "m")):
        monkeypatch.setattr(hosted_routes, "wall_ms", lambda moment=moment: moment)
        save_hosted(archive, routes(node))
        if node != "m":
            monkeypatch.setattr(archive.tier, "delete", lambda key: None)
    assert [each.node_id for each in load_hosted(archive)] == ["m"]


def test_damage_is_reported() -> None:
    """Bytes that are no routes."""
    archive = Archive(open_tier("memory:"))
    archive.tier.save(f"{hosted_routes.FOLDER}x", b"\xc1")
    with pytest.raises(CorruptData, match="cannot be read"):
        load_hosted(archive)


def test_one_more_route_replaces_one_small_part() -> None:
    archive = Archive(open_tier("memory:"))
    many = routes(*["n"] * 5000)
    save_hosted(archive, many)
    before = {entry.key for entry in archive.tier.list(hosted_routes.FOLDER)}
    save_hosted(archive, [*many, Route(agent_id="a-17x", kind="K", node_id="n")])
    (new,) = (entry for entry in archive.tier.list(hosted_routes.FOLDER) if entry.key not in before)
    assert new.size_bytes < 30_000
    assert len(load_hosted(archive)) == 5001


def test_long_labels_make_no_large_value() -> None:
    archive = Archive(open_tier("memory:"))
    long = [Route(agent_id=f"a-{n}", kind="", node_id="", reason="x" * 70_000) for n in range(9)]
    save_hosted(archive, long)
    assert max(entry.size_bytes for entry in archive.tier.list(hosted_routes.FOLDER)) < 71_000
    assert [each.route() for each in load_hosted(archive)] == long
