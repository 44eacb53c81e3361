"""Few marks tell a partition's new records from those that were read."""

import pytest

from headwater.log.fold import apply_stored, new_agent
from headwater.log.messages.source_progress import RecordMark, SourceProgress
from headwater.state.patch import encode_patch

END = 20_000


def old(offset):
    return RecordMark.of(offset, 1000 + offset + offset * 7 % 13, None, b"old")


@pytest.fixture(scope="module")
def progress():
    """As it is read back after rounds of 500 records, and of one."""
    state, before, after = new_agent("p"), None, SourceProgress(topic_id="id", position=0)
    for end in (*range(500, END, 500), *range(END - 100, END + 1)):
        after = after.advanced(end, [3, 4, 9], list(map(old, range(after.position, end))))
        apply_stored(state, encode_patch(after.ops(before)))
        before = after
    assert SourceProgress.of(state.document) == after
    return after


def first_reused(progress, lost_from, at_ms):
    new = (RecordMark.of(n, at_ms(n), None, b"new") for n in range(lost_from, END))
    return next(at for each in new if (at := progress.first_reused(each, -1)) is not None)


def test_the_state_and_the_change_for_one_record_are_small(progress):
    assert (len(progress.marks) < 200, progress.waiting) == (True, ((3, 5), (9, 10)))
    assert len(encode_patch(progress.advanced(END + 1, (), [old(END)]).ops(progress))) < 300


def test_no_record_that_was_read_counts_as_new(progress):
    assert {progress.first_reused(old(n), -1) for n in range(END)} == {None}
    cut = progress.reused_from(7777, 1)
    assert {cut.first_reused(old(n), -1) for n in range(7777)} == {None}
    assert cut.history_at(7776) == progress.history_at(7777) != cut.history_at(7777)


@pytest.mark.parametrize("lost", [1, 64, 100, 1234, END - 5])
def test_later_records_are_found_exactly_and_others_with_few_repeats(progress, lost):
    assert first_reused(progress, END - lost, lambda _: 10**6) == END - lost
    for at_ms in (lambda _: 5, lambda n: old(n).latest_ms):
        repeats = END - lost - first_reused(progress, END - lost, at_ms)
        assert 0 <= repeats <= max(0, lost - 64) / 8


def test_new_records_with_timestamps_among_the_lost_ones_are_not_missed(progress):
    for first in range(END - 5000, END - 100, 97):
        assert first_reused(progress, first, lambda n: old(n).latest_ms + 20) <= first


def test_the_alert_names_the_offsets_that_only_timestamps_decided(progress):
    assert "to 7776 count as old" in progress.reused_from(7777, 1).alert[1]
    assert "count as old" not in progress.reused_from(END - 9, 1).alert[1]
