"""Lost, doubled and repeated changes are counted from the log of the shadows' steps."""

from __future__ import annotations

from pathlib import Path

from headwater.drill.step_log import (
    BEGUN,
    DONE,
    StepLog,
    StepLogReader,
    StepRecord,
    losses,
    read_step_log,
    resumed_s,
)


def done(agent: str, node: str, number: int, at_s: float) -> list[StepRecord]:
    """The records of a step that was started and acknowledged."""
    return [
        StepRecord(BEGUN, agent, node, number, at_s),
        StepRecord(DONE, agent, node, number, at_s + 0.25),
    ]


def test_agents_have_resumed_once_each_completed_a_step_on_another_node() -> None:
    notes = [
        *done("a", "victim", 1, 1.0),
        *done("a", "victim", 2, 5.0),
        *done("a", "other", 3, 6.0),
        StepRecord(BEGUN, "b", "other", 1, 6.5),
    ]
    assert resumed_s(notes, ["a", "b"], 5.0, not_on="victim") is None
    assert resumed_s([*notes, *done("b", "other", 1, 7.0)], ["a", "b"], 5.0, "victim") == 7.25
    assert resumed_s(notes, ["a"], 5.0) == 5.25


def test_an_unacknowledged_step_may_be_repeated() -> None:
    """It may be in the state or not."""
    notes = [*done("a", "v", 1, 1.0), StepRecord(BEGUN, "a", "v", 2, 2.0), *done("a", "h", 2, 3.0)]
    found = losses(notes, {"a": [1, 2]})
    assert (found.changes, found.lost, found.doubled, found.repeated) == (2, 0, 0, 1)


def test_missing_changes_are_lost_and_repeated_ones_doubled() -> None:
    notes = [*done("a", "v", 1, 1.0), *done("a", "v", 2, 2.0), *done("b", "v", 1, 1.0)]
    found = losses(notes, {"a": [1, 1]})
    assert (found.lost, found.doubled) == (2, 1)


def test_an_incomplete_last_line_is_ignored(tmp_path: Path) -> None:
    """The lines of several processes are sorted by time."""
    StepLog(tmp_path, "n1").note(BEGUN, "a", 1)
    StepLog(tmp_path, "n2").note(DONE, "b", 1)
    with (tmp_path / "n1.notes").open("ab") as file:
        file.write(b'["done", "a"')
    notes = read_step_log(tmp_path)
    assert [(note.what, note.agent_id, note.node_id) for note in notes] == [
        (BEGUN, "a", "n1"),
        (DONE, "b", "n2"),
    ]
    assert notes[0].at_s <= notes[1].at_s


def test_a_reader_returns_each_line_once_when_it_is_complete(tmp_path: Path) -> None:
    reader = StepLogReader(tmp_path)
    StepLog(tmp_path, "n1").note(BEGUN, "a", 1)
    with (tmp_path / "n1.notes").open("ab", buffering=0) as file:
        file.write(b'["done", "a"')
        assert [note.what for note in reader.read()] == [BEGUN]
        assert reader.read() == []
        file.write(b', "n1", 1, 2.0]\n')
    assert reader.read() == [StepRecord(DONE, "a", "n1", 1, 2.0)]
