"""What `headwater prune` says that it will do."""

from __future__ import annotations

from typing import Any

from headwater.cli.run.services import summarize_pass


def plan(*, records: int = 0, copies: int = 0, low_water: int = 0) -> dict[str, Any]:
    """The plan of a pass."""
    total = {"records": records, "events": 0, "bytes": 0, "points_lost": 0, "checkpoints_lost": []}
    partition = {"events_start": 0, "low_water": low_water}
    return {"total": total, "partitions": [partition], "checkpoints_to_hold": copies}


def test_the_summary_of_a_pass_names_what_it_does() -> None:
    """Deletions, copies of states, or nothing."""
    assert summarize_pass(plan()) == ""
    assert summarize_pass(plan(records=2, copies=1)).startswith("delete 2 records")
    assert summarize_pass(plan(low_water=3)).startswith("delete")
    copying = summarize_pass(plan(copies=1))
    assert copying == "write copies of the states of 1 checkpoint, and delete nothing"
