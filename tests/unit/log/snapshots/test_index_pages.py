"""Runs of rows find each key's newest offset, and no other key."""

from hypothesis import given
from hypothesis import strategies as st

from headwater.log.snapshots import index_pages

OFFSETS = st.dictionaries(st.binary(max_size=2), st.integers(0, index_pages.REMOVED), max_size=60)


@given(OFFSETS, OFFSETS, st.integers(0, 5), st.binary(max_size=2))
def test_the_pages_of_merged_runs_are_a_map(newer, older, bits, other):
    rows = index_pages.merged(index_pages.rows_of(newer), index_pages.rows_of(older))
    both = older | newer
    assert rows == index_pages.rows_of(both)
    cut = list(index_pages.cut(rows, bits))
    for key in (*both, other):
        hashed = index_pages.key_hash(key)
        assert index_pages.offset_in(
            cut[index_pages.page_number(hashed, bits)], hashed
        ) == both.get(key)


def test_large_runs_are_merged_in_parts():
    older = {b"%d" % number: number for number in range(20_000)}
    newer = {b"%d" % number: 1 for number in range(15_000, 25_000)}
    assert index_pages.merged(
        index_pages.rows_of(newer), index_pages.rows_of(older)
    ) == index_pages.rows_of(older | newer)


def test_a_hash_that_spans_two_rows_is_not_found():
    page = index_pages.rows_of({b"a": 1, b"b": 2})
    assert index_pages.offset_in(page, page[10:26]) is None
