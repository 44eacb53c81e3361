"""A tier whose directory or file vanishes while it is open, as that of an unmounted disk does."""

from __future__ import annotations

from pathlib import Path

import pytest

from headwater import Unavailable
from headwater.errors import KeyNotFound
from headwater.tiers import open_tier
from tests.support.tiers import CALLS

PLACES = {"file": "{}/tier", "sqlite": "sqlite:///{}/tier"}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("kind", PLACES)
def test_a_tier_is_never_made_again(kind: str, call: str, tmp_path: Path) -> None:
    """Nothing can be done while it is gone, and nothing is made in its place; once it is back, all
    is as it was.
    """
    place, away = tmp_path / "tier", tmp_path / "away"
    with open_tier(PLACES[kind].format(tmp_path)) as tier:
        tier.save("a", b"1")
        place.rename(away)
        with pytest.raises(Unavailable, match="is gone"):
            CALLS[call](tier)
        assert not place.exists()
        away.rename(place)
        assert [entry.key for entry in tier.list()] == ["a"]
        assert tier.load("a") == b"1"


def test_an_empty_mount_point_is_not_the_tier(tmp_path: Path) -> None:
    """The directory is there without its disk: nothing is written below it."""
    place = tmp_path / "tier"
    with open_tier(place) as tier:
        tier.save("a", b"1")
        place.rename(tmp_path / "away")
        place.mkdir()
        for call in CALLS.values():
            with pytest.raises(Unavailable, match="is gone"):
                call(tier)
        assert not any(place.iterdir())


def test_reading_makes_nothing(tmp_path: Path) -> None:
    """Who looks for a backup at a wrong address leaves no directory there."""
    with open_tier(tmp_path / "nothing") as tier:
        assert list(tier.list()) == []
        with pytest.raises(KeyNotFound):
            tier.load("a")
        assert not (tmp_path / "nothing").exists()
        with open_tier(tmp_path / "nothing") as other:
            other.save("a", b"1")
        assert tier.load("a") == b"1"
        tier.save("b", b"2")
        assert [entry.key for entry in tier.list()] == ["a", "b"]


@pytest.mark.parametrize("kind", PLACES)
def test_storage_that_must_exist(kind, tmp_path):
    url = PLACES[kind].format(tmp_path)
    with open_tier(url) as tier:
        assert (list(tier.list()), tier.delete("a"), tier.sweep()) == ([], None, 0)
        with pytest.raises(Unavailable, match="is gone"):
            open_tier(url, must_exist=True)
        assert not any(tmp_path.iterdir())
        tier.save("a", b"1")
    with open_tier(url, must_exist=True) as tier, pytest.raises(KeyNotFound):
        tier.load("b")


def test_a_mount_point_is_told_from_a_copy_without_empty_folders(tmp_path):
    (tmp_path / "lost+found").mkdir()
    with pytest.raises(Unavailable, match="is gone"):
        open_tier(tmp_path, must_exist=True)
    with open_tier(tmp_path) as tier:
        tier.save("a/b", b"1")
    (tmp_path / ".partial").rmdir()
    with open_tier(tmp_path, must_exist=True) as tier:
        assert tier.load("a/b") == b"1"
