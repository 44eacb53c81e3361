"""Durations as people write them."""

from __future__ import annotations

from datetime import timedelta

import pytest

from headwater.config.durations import format_duration, parse_duration
from headwater.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("500ms", 0.5), ("30s", 30), ("5m", 300), ("24h", 86_400), ("7d", 604_800), (" 1.5 h ", 5400),
     ("90", 90), ("0", 0), ("1h30m", 5400), ("1 hour, 30 Minutes", 5400), ("2 weeks", 1_209_600),
     ("PT1M30S", 90), (".5s", 0.5), ("1e3", 1000), ("5\u00a0S", 5)],
)  # fmt: skip
def test_each_unit_means_what_it_says(text: str, seconds: float) -> None:
    """A number alone means seconds."""
    assert parse_duration(text) == timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["500ms", "90s", "5m", "25h", "7d", "0s"])
def test_durations_are_shown_as_people_write_them(text: str) -> None:
    assert format_duration(parse_duration(text)) == text


@pytest.mark.parametrize(
    "text",
    ["", "5 months", "6M", "P1M", "1h30", "1,5h", "nan", "-3", "-3s", "m", "1e3s", "9" * 400 + "d"],
)
def test_anything_else_is_refused(text: str) -> None:
    """With an example of what is meant."""
    with pytest.raises(ConfigError, match="500ms"):
        parse_duration(text)
