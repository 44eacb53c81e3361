"""Whether stored bytes are nested too deeply does not depend on the interpreter's stack."""

import sys
from datetime import UTC, datetime

import pytest
from hypothesis import given

from headwater.errors import UndecodableRecord
from headwater.log.fold import apply_stored, new_agent
from headwater.log.lifecycle.entry import decode_life_note
from headwater.log.lifecycle.step_marks import decode_mark
from headwater.log.snapshots.full_and_incremental import pack_patches
from headwater.log.snapshots.integrity import split_patches
from headwater.state.patch import SET, encode_patch
from headwater.state.values.codec import MAX_DEPTH, _is_well_formed, pack, shallow
from headwater.wire.added_fields import with_added
from streams.snapshots.planner import payload_of
from tests.property.strategies import documents, patient


@pytest.fixture(params=[(300, 1000), (2000, 1000), (2000, 10_000)], ids=str)
def deep(request):
    """Nested arrays, under some recursion limit."""
    (levels, limit), before = request.param, sys.getrecursionlimit()
    sys.setrecursionlimit(limit)
    yield b"\x91" * levels + b"\x00"
    sys.setrecursionlimit(before)


def test_a_deep_patch_is_left_out_and_does_not_apply_even_behind_a_repeated_key(deep):
    patch = encode_patch([(SET, ("task",), None)])[:-1] + b"\x82\xa1k" + deep + b"\xa1k\x01"
    apply_stored(agent := new_agent("a"), patch)
    assert agent.inapplicable == 1
    assert split_patches(payload_of([deep, patch, b"\x90"])) == [b"\xc0", b"\xc0", b"\x90"]


@patient
@given(documents)
def test_no_valid_value_is_taken_for_a_deep_one(document):
    assert shallow(pack([document, [[0]] * 300]))


def test_long_items_are_not_taken_for_deep_ones():
    for size in (0, 1, 2, 4, 8, 15, 16, 31, 32, 255, 256, 65_536):
        numbers = range(size)
        items = [*(kind(numbers) for kind in (list, tuple, set)), dict.fromkeys(map(str, numbers))]
        assert _is_well_formed(pack([*items, "ё" * size, b"\x91" * size, 1 << size, [[0]] * 300]))


@pytest.mark.parametrize("size", [0, 5000])
@pytest.mark.parametrize("level", [b"\x91", b"\x81\xa1k", b"\xdc\x00\x01"])
def test_the_limit_is_the_same_for_short_and_long_patches(level, size):
    kept, deep = (b"\x92" + pack("x" * size) + level * n + b"\x00" for n in (254, 255))
    assert split_patches(payload_of([kept, deep])) == [kept, b"\xc0"]


def test_the_deepest_valid_patch_is_kept():
    value = datetime.now(UTC)
    for _ in range(MAX_DEPTH - 1):
        value = (value, [1]) if type(value) is tuple else (value,)
    apply_stored(agent := new_agent("a"), patch := encode_patch([(SET, ("task",), value)]))
    assert agent.document["task"] == value
    assert split_patches(payload_of([patch])) == [patch]


def test_a_snapshot_in_which_an_earlier_release_kept_a_deep_patch_is_split(deep):
    payload = pack_patches(patches := [b"\x90", deep, b"\xd4\x02\x91", b"\x91\xa1x"])
    assert split_patches(payload) == patches
    for broken in (payload[:-1], payload[:-2], payload[:-3], payload + b"\x00"):
        with pytest.raises(UndecodableRecord):
            split_patches(broken)


def test_a_header_with_a_deep_unknown_field_is_undecodable(deep):
    header = b"\x82\xa2at\x01\xa1x" + deep
    assert decode_mark(header) is None
    with pytest.raises(UndecodableRecord):
        decode_life_note(header)
    with pytest.raises(UndecodableRecord):
        with_added("Layout", {}, header)


@pytest.mark.parametrize("padding", [0, 500])
def test_a_deep_item_is_found_among_many_shallow_ones(padding):
    messages = pack([{"content": "x" * 300}] * 14)[1:]
    kept, deep = (
        b"\x9f" + messages + b"\x91" * levels + pack("x" * padding) for levels in (254, 255)
    )
    assert split_patches(payload_of([kept, deep])) == [kept, b"\xc0"]
