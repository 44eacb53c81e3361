"""Each removal from the public interface shows in the diff, and its names have public paths."""

import re

import pytest

from tools import api_reference, interface


def test_nothing_public_was_removed():
    lost = interface.lost(interface.LIST.read_text().splitlines(), interface.current())
    assert not lost, f"programs use {lost}: keep them, or give an upgrade step"


def test_the_guard_notices_removals_and_accepts_additions():
    def lost(function):
        return interface.lost(
            interface.describe("f", lambda a, *, b: 0), interface.describe("f", function)
        )

    assert lost(lambda a, b, c=1: 0) == []
    assert lost(lambda a, *, c: 0) == ["f b"]
    assert lost(lambda b, a: 0) == ["f a@1"]
    assert interface.lost(["f:", "g:"], ["g:", "h:"]) == ["f"]


@pytest.mark.parametrize("name", ["Checkpoint", "ACKNOWLEDGED", "SchemaTooNew", "aio", "topics"])
def test_a_former_name_is_an_error(name):
    with pytest.raises(ImportError):
        exec(f"from headwater import {name}")


def test_the_reference_shows_no_internal_path():
    page = (interface.ROOT / "docs" / "api.md").read_text()
    shown = set(re.findall(r"(?m)^(?:###|-) `(?:with )?(headwater(?:\.[a-z_]+)*)\.\w+[`(]", page))
    public = {f"headwater{package}" for package in api_reference.PACKAGES}
    assert "headwater.types" in shown
    assert {each for each in shown - public if not each.startswith("headwater.ext.")} == set()
