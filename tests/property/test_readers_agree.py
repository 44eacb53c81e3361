"""Readers with other settings, databases and limits fold the same patches to the same state."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from headwater.state.patch import SET, encode_patch
from headwater.state.values.codec import pack
from tests.property import strategies as own
from tests.property.reader import SETTINGS, outcome

Reader = subprocess.Popen[str]


@pytest.fixture(scope="module")
def readers() -> Iterator[dict[str, Reader]]:
    """One process for each of the settings, and each with a hash seed of its own."""
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(_start(name, str(seed)))
            for seed, name in enumerate(SETTINGS, start=1)
        }


def _start(name: str, seed: str) -> Reader:
    return subprocess.Popen(
        [sys.executable, "-m", "tests.property.reader", name],
        env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def _ask(reader: Reader, patches: list[str]) -> list[Any]:
    assert reader.stdin is not None and reader.stdout is not None
    reader.stdin.write(json.dumps(patches) + "\n")
    reader.stdin.flush()
    answer: list[Any] = json.loads(reader.stdout.readline())
    return answer


sets = st.sets(own.everything.hashables, max_size=4).map(lambda value: [(SET, ["task"], value)])
mutated = st.tuples(st.binary(min_size=1, max_size=3), st.floats(0, 1, exclude_max=True))


def _mutate(patch: bytes, change: tuple[bytes, float] | None) -> bytes:
    if change is None:
        return patch
    data, where = change
    at = int(len(patch) * where)
    return patch[:at] + data + patch[at + len(data) :]


patches = st.lists(
    st.builds(
        _mutate,
        st.one_of(sets, st.lists(own.ops | own.rubbish, max_size=4)).map(
            lambda ops: pack([list(op) if type(op) is tuple else op for op in ops])
        ),
        st.none() | mutated,
    ),
    max_size=4,
)


@settings(parent=own.patient, max_examples=own.examples(150))
@given(patches)
def test_readers_agree(readers: dict[str, Reader], patches: list[bytes]) -> None:
    """Patches good and bad, whole and damaged: no reader skips one that another applies."""
    texts = [patch.hex() for patch in patches]
    expected = list(outcome(texts))
    assert {name: _ask(reader, texts) for name, reader in readers.items()} == dict.fromkeys(
        readers, expected
    )


@pytest.mark.parametrize("depth", [10, 40, 90])
def test_nested_values_on_a_deep_stack(readers: dict[str, Reader], depth: int) -> None:
    """Near the recursion limit a reader fails, and never takes the patch for a bad one."""
    value: Any = 1
    for _ in range(depth):
        value = (value,)
    patch = encode_patch([(SET, ["task"], value)]).hex()
    assert _ask(readers["deep stack"], [patch]) == list(outcome([patch]))
