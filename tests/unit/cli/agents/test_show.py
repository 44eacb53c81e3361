"""The paths of `headwater show --field`."""

from __future__ import annotations

from typing import Any

import click
import pytest

from headwater.cli.agents.show import look_up
from headwater.cli.errors import Exit

STATE: dict[str, Any] = {
    "status": "new",
    "data": {"plan": ["search", {"deep": (1, 2)}], "a": 1, "a.b": {"c": 2}, "k[0]": 3},
}


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("status", "new"),
        ("data.plan", ["search", {"deep": (1, 2)}]),
        ("data.plan[0]", "search"),
        ("data.plan[-1].deep[1]", 2),
        ("data.a", 1),
        ("data.a.b.c", 2),
        ("data.k[0]", 3),
    ],
)
def test_a_path_selects_a_part_of_the_state(path: str, value: Any) -> None:
    """Keys follow dots, positions are in brackets, and keys may contain both."""
    assert look_up(STATE, path) == value


@pytest.mark.parametrize(
    "path", ["nope", "data.nope", "data.plan[2]", "data.plan[x]", "data.plan[0", "status.x"]
)
def test_a_path_without_a_value_is_not_found(path: str) -> None:
    """The error says what the state has at that place."""
    with pytest.raises(click.ClickException, match="nothing at") as caught:
        look_up(STATE, path)
    assert caught.value.exit_code == Exit.NOT_FOUND
