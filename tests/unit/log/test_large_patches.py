"""Patches in several records: cut, named, joined, and refused where that fails."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.errors import Unprovable
from headwater.log.fold import Admission, fold, new_agent
from headwater.log.large_patches import cut, decode_large, encode_large, joined
from headwater.log.records import parse
from headwater.state.patch import SET, encode_patch
from tests.support.compaction import STARTS, Author

PATCH = encode_patch([*STARTS, (SET, ["data"], {"text": "x" * 500}), (SET, ["step"], 7)])


@given(st.binary(max_size=300), st.integers(1, 40))
def test_the_parts_are_the_patch(patch: bytes, size: int) -> None:
    """None is larger than allowed, none is empty, and together they are what was cut."""
    parts = cut(patch, size)
    assert b"".join(parts) == patch
    assert all(0 < len(part) <= size for part in parts)


class Log:
    """An agent's log in memory: its offsets are places in a list."""

    def __init__(self) -> None:
        self.author, self.agent = Author("a"), new_agent("a")
        self.values = [self.author.claim()]
        fold(self.agent, parse(b"a", self.values[0]))
        self.gone = 0

    def read(self, agent_id: str, offsets: Sequence[int]) -> dict[int, bytes]:
        """Values of events."""
        return {offset: self.values[offset] for offset in offsets if offset >= self.gone}

    def take(self, value: bytes) -> Admission:
        """Fold the next record."""
        self.values.append(value)
        change = joined(self.agent.head, parse(b"a", value), len(self.values) - 1, self.read)
        return fold(self.agent, change)

    def write_parts(self, patch: bytes, count: int = 3) -> list[int]:
        """Write the parts of a patch; their offsets."""
        start = len(self.values)
        for part in self.author.parts(patch, count):
            assert self.take(part) is Admission.BARRIER
        return list(range(start, len(self.values)))


@given(st.integers(1, 20), st.sampled_from(["CHANGE", "RESTORE"]))
def test_a_patch_in_parts_is_one_change(count: int, kind: str) -> None:
    """The same state as by one record, one version more, whatever stands in between."""
    log = Log()
    offsets = log.write_parts(PATCH, count)
    log.take(log.author.raw("CHECKPOINT"))
    assert log.agent.head.version == 0
    assert log.take(log.author.large(kind, PATCH, offsets)) is Admission.ADMITTED
    whole = Log()
    whole.take(whole.author.raw(kind, PATCH))
    assert log.agent.document == whole.agent.document
    assert (log.agent.head.version, log.agent.inapplicable) == (1, 0)


def test_parts_that_are_not_what_the_record_says_change_nothing() -> None:
    """Others, none, in another order, or such as are still to come: counted as inapplicable."""
    log = Log()
    first, second, third = log.write_parts(PATCH)
    for offsets in ([first, second], [second, first, third], [0, 1, 2], [], [first, second, 99]):
        assert log.take(log.author.large("CHANGE", PATCH, offsets)) is Admission.ADMITTED
    assert log.agent.inapplicable == log.agent.head.version == 5
    assert log.agent.document == new_agent("a").document
    assert log.take(log.author.raw("CHANGE", b"\x81\xa1x\x01")) is Admission.ADMITTED
    assert log.agent.inapplicable == 6


def test_parts_that_were_deleted_prove_nothing() -> None:
    """The agent is as before; a record that is refused anyway needs no parts."""
    log = Log()
    offsets = log.write_parts(PATCH)
    log.gone = 2
    value = log.author.large("CHANGE", PATCH, offsets)
    before = log.agent.head
    with pytest.raises(Unprovable, match="offset 1"):
        log.take(value)
    with pytest.raises(Unprovable, match="not read"):
        fold(log.agent, parse(b"a", value))
    assert log.agent.head == before
    stale = Author("a")
    stale.claim()
    stale.claim()
    assert log.take(stale.large("CHANGE", PATCH, offsets)) is Admission.CONFLICT


def test_status_and_step_can_be_told_without_the_parts() -> None:
    """They are what checkpoint policies and metrics look for."""
    large = decode_large(encode_large(PATCH, [3, 4]), 5)
    assert large is not None
    assert large.summary == encode_patch([STARTS[1], (SET, ["step"], 7)])
    assert decode_large(encode_large(PATCH, [3, 5]), 5) is None
    much = encode_patch([(SET, ["status"], "x" * 10_000)])
    assert len(encode_large(much, [1])) < 100
