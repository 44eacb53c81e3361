"""Causal pasts: what they include when they are merged, carried and received."""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.errors import ConfigError
from headwater.log.causal_past import CausalPast, decode_past, parse_token

OFFSETS = st.dictionaries(st.integers(0, 3), st.integers(1, 9))


@st.composite
def pasts(draw: st.DrawFn) -> CausalPast:
    """Closed ones, and open ones with some complete partitions."""
    offsets = draw(OFFSETS)
    if draw(st.booleans()):
        return CausalPast(offsets)
    complete = frozenset(p for p in offsets if draw(st.booleans()))
    return CausalPast(offsets, draw(st.integers(1, 5)), complete)


def needs(past: CausalPast, partition: int) -> tuple[int, float]:
    """What a read of a partition must include: records below an offset, and all that was
    acknowledged before a moment.
    """
    moment = -inf if past.is_known(partition) else past.until_s
    return past.offsets.get(partition, 0), moment


@given(pasts(), pasts())
def test_who_has_seen_both_needs_both(one: CausalPast, other: CausalPast) -> None:
    """In whichever order they were seen."""
    both = one.merged(other)
    assert both == other.merged(one)
    assert both.merged(one) == both
    for partition in range(5):
        offset, moment = needs(both, partition)
        for each in (one, other):
            assert offset >= needs(each, partition)[0]
            assert moment >= needs(each, partition)[1]
        if one.is_known(partition) and other.is_known(partition):
            assert moment == -inf


@given(pasts(), pasts(), st.integers(0, 3))
def test_a_header_adds_what_earlier_ones_lack(
    carried: CausalPast, seen: CausalPast, partition: int
) -> None:
    """A reader that has read the earlier record, and then this one, needs what its writer had seen;
    all of it was acknowledged before the reader received the header, at 10.
    """
    past = carried.merged(seen)
    own = {partition: 100}
    reader = decode_past(carried.encode(), 9, own)
    new = past.since(carried, partition)
    if new is not None:
        reader = reader.merged(decode_past(new.encode(), 10, own))
    for number in {*range(5)} - {partition}:  # there, what it depends on precedes it
        offset, moment = needs(reader, number)
        assert offset >= needs(past, number)[0] or moment >= 9
        assert moment >= 9 or needs(past, number)[1] == -inf


@given(pasts(), st.integers(0, 3), st.integers(1, 9))
def test_a_record_is_a_past_as_well(past: CausalPast, partition: int, offset: int) -> None:
    """Adding it is the same as merging the past that has it alone."""
    assert past.after_record(partition, offset) == past.merged(CausalPast({partition: offset}))


def test_a_barrier_makes_a_partition_known() -> None:
    """If it was sent after the moment up to which the past is open."""
    past = CausalPast({0: 5}, 7.0)
    assert past.after_barrier(0, 8, 6.9) == past
    assert needs(past.after_barrier(0, 8, 7.0), 0) == (8, -inf)
    assert needs(past.after_barrier(1, 8, 7.5), 0) == (5, 7.0)


@given(pasts())
def test_a_token_is_short_text_that_can_be_read_again(past: CausalPast) -> None:
    """By a process with another clock."""
    found = parse_token(past.token, 1000.0)
    assert len(past.token) < 30 and past.token.isascii()
    assert found.is_open == past.is_open
    assert all(found.offsets[p] == past.offsets[p] for p in found.offsets)
    for partition in range(5):
        assert found.is_known(partition) == past.is_known(partition)


@pytest.mark.parametrize("token", ["", "?", "nonsense", "gaFhAQ"])
def test_what_is_no_token_is_refused(token: str) -> None:
    """With an error that says so."""
    with pytest.raises(ConfigError, match="not a token"):
        parse_token(token, 0.0)
