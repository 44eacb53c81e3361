import random

import pytest

from headwater.ext.graph_threads.delta import apply, cost, diff


def checked_cost(old, new):
    delta, buffer = diff(old, new), bytearray(old)
    apply(buffer, delta)
    assert buffer == new
    return cost(delta)


def test_any_delta_gives_the_value_back():
    rng = random.Random(1)
    parts = [bytes(700), b"ab" * 300, *(rng.randbytes(rng.randrange(900)) for _ in range(12))]
    for _ in range(300):
        checked_cost(*(b"".join(rng.choices(parts, k=rng.randrange(40))) for _ in range(2)))


@pytest.mark.parametrize(
    "edit",
    [
        lambda items, new: [*items, new],
        lambda items, new: [new, *items],
        lambda items, new: [*items[30:], new],
        lambda items, new: [*items[:50], new, *items[51:]],
        lambda items, new: items[::-1],
        lambda items, new: [b"x" + item[1:] for item in items],
    ],
    ids=["append", "prepend", "window", "replace", "reorder", "touch each"],
)
def test_a_delta_is_about_as_large_as_the_edit(edit):
    new, *items = (random.Random(n).randbytes(1000) for n in range(101))
    assert checked_cost(b"1" + b"".join(items), b"2" + b"".join(edit(items, new))) < 1400
