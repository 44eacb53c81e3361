"""A snapshot's time is part of what makes it valid."""

from __future__ import annotations

from headwater.log.snapshots.integrity import check_time

DAY = 86_400_000
NOW = 1_700_000_000_000


def test_times() -> None:
    """The present is fine; more than a week ago warns, and so does the future."""

    def made(at: int) -> str | None:
        return check_time("a", at, NOW)

    assert made(NOW) is None
    assert made(NOW + 60_000) is None, "clocks differ"
    assert made(NOW - 7 * DAY) is None
    assert "8 days old" in (made(NOW - 8 * DAY) or "")
    assert "1,440 minutes in the future" in (made(NOW + DAY) or "")
