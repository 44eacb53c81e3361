"""Values as people write them."""

import enum
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from headwater import STRONG, Level
from headwater.config import convert
from headwater.errors import ConfigError
from headwater.log.records import as_id, check_agent_id

NINE = datetime(2026, 3, 1, 9, tzinfo=UTC)
Role = enum.Enum("Role", {"PLANNER": "planner"}, type=str)


@pytest.mark.parametrize(
    ("function", "spellings", "expected"),
    [
        (convert.as_level, [STRONG, "STRONG", "strong", " Strong\r"], STRONG),
        (convert.as_duration, [90, 90.0, "90", "1m30s", "1.5 min"], timedelta(seconds=90)),
        (convert.as_size, [64 << 20, "67108864", "64 MiB", "64Mi", "0.0625gib"], 64 << 20),
        (convert.as_size, [1e6, "1_000_000", "1 MB", "1000k", "1000000 bytes"], 10**6),
        (convert.as_count, [12, 12.0, " 12 "], 12),
        (convert.as_share, [0.05, "0.05", "5 %"], 0.05),
        (convert.as_switch, [True, 1, "Yes", "ON", "true"], True),
        (convert.as_switch, [False, 0, "no", "off", "False"], False),
        (convert.as_text, [7, "7\r"], "7"),
        (convert.as_moment, [7, "7", "v7"], 7),
        (convert.as_moment, ["20260301-12"], "20260301-12"),
        (convert.as_moment, ["2026-03-01 UTC"], NINE.replace(hour=0)),
        (convert.as_moment, [NINE, "2026-03-01 09:00 UTC", "2026-03-01 9:00:00z"], NINE),
        (convert.as_moment, ["2026-03-01 10:00:00 +0100", "2026-03-01 04:00 UTC-05:00"], NINE),
        (as_id, [Role.PLANNER, "planner"], "planner"),
    ],
)
def test_all_spellings_give_one_value_of_one_type(function, spellings, expected):
    for spelling in spellings:
        found = function(spelling, "x")
        assert (found, type(found)) == (expected, type(expected)), spelling


@pytest.mark.parametrize(
    ("function", "values"),
    [
        (convert.as_level, ["strongest", 1, True]),
        (convert.as_duration, [True, -1, float("inf"), "soon"]),
        (convert.as_size, [True, 1.5, "64.000", "1,5 MB", "64 Mbit"]),
        (convert.as_count, [True, 1.5, "1.000", "1,000"]),
        (convert.as_share, [True, "0,5"]),
        (convert.as_switch, [2, "perhaps"]),
        (convert.as_text, [True, 1.10]),
        (convert.as_moment, [True, 1.5, "01/02/2026", "2026-03-01 09:00 CST", "10 minutes"]),
        (as_id, [7, "\ud83d"]),
    ],
)
def test_anything_else_is_refused_by_name_and_containers_are_not_shown(function, values):
    for value in [*values, None, b"hunter2", {"password": "hunter2"}]:
        with pytest.raises(ConfigError, match=r"^the_name") as caught:
            function(value, "the_name")
        assert "hunter2" not in str(caught.value)


def test_a_level_is_found_in_any_case():
    assert Level("strong") is STRONG


def test_a_time_ago_may_be_spelled_out():
    assert convert.parse_moment("1 hour 10 minutes ago", lambda: NINE) == NINE.replace(
        hour=7, minute=50
    )


def test_a_uuid_is_an_agent_id():
    assert check_agent_id(UUID(int=1)) == "00000000-0000-0000-0000-000000000001"
