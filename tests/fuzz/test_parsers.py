"""The fuzzer's targets, on their valid inputs with one byte changed or the end cut off."""

import random

import pytest

from tests.fuzz.parsers import PARSERS


@pytest.mark.parametrize("name", PARSERS)
def test_damaged_bytes_raise_only_typed_errors(name):
    parser, to_begin = PARSERS[name]
    chance = random.Random(1)
    for data in to_begin():
        assert parser(data) is None
        for at in chance.choices(range(len(data)), k=40):
            assert parser(data[:at]) is None
            assert parser(data[:at] + chance.randbytes(1) + data[at + 1 :]) is None
