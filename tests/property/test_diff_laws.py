"""A diff of two related values is exact in both formats, also after packing."""

import os
import random
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest

from headwater.log.fold import FoldedAgent, apply_stored, genesis
from headwater.state.diff import diff
from headwater.state.model import new_document
from headwater.state.patch import ARRANGE, EDIT, MEMBERS, REWRITE, encode_patch, patch_format
from headwater.state.values.codec import decode, pack

SEED = int(os.environ.get("HEADWATER_SEED", "1"))
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
# Python takes many of these for equal, but a state does not.
SCALARS = [
    *(0, 0.0, -0.0, False, 1, 1.0, True, Decimal(1), Decimal("1.0"), float("nan"), None, 2**70),
    *(NOON, NOON.astimezone(timezone(timedelta(hours=1))), "", "a", b"a", "é" * 20),
]
MEMBERS_OF_SETS = [*SCALARS, (1,), (1.0,), (float("nan"),), frozenset({1}), *"uvwxyz"]


def value(rng, depth):
    size = rng.choice([0, 1, 2, 4, 12, 40 if depth == 1 else 3])
    match rng.randrange(9 if depth else 3):
        case 0 | 1:
            return rng.choice([*SCALARS, Decimal("sNaN")])
        case 2:
            text = "".join(rng.choices("abé", k=rng.choice([5, 70, 400])))
            return rng.choice([text, text.encode()])
        case 3:
            return rng.choice([set, frozenset])(rng.choices(MEMBERS_OF_SETS, k=size))
        case 4 | 5:
            return {f"k{rng.randrange(50)}": value(rng, depth - 1) for _ in range(size)}
        case _:
            return rng.choice([list, list, tuple])(value(rng, depth - 1) for _ in range(size))


def edited_items(rng, items, new_item, edit_item):
    for _ in range(rng.choice([1, 1, 2, 6])):
        at = rng.randrange(len(items) + 1)
        match rng.randrange(7):
            case 0:
                items.insert(at, new_item())
            case 1:
                del items[at : at + rng.randrange(4)]
            case 2:
                items = items[at:] + items[:at]
            case 3:
                items = rng.choice([items[::-1], rng.sample(items, len(items))])
            case 4:
                items += items[:1]
            case _:
                items[at : at + 1] = map(edit_item, items[at : at + 1])
    return items


def edited(rng, old):
    """A value that shares its unedited parts with ``old``."""
    if type(old) in (list, tuple):
        items = edited_items(rng, list(old), lambda: value(rng, 1), lambda item: edited(rng, item))
        return type(old)(items)
    if type(old) is dict:
        entries = edited_items(
            rng,
            list(old.items()),
            lambda: (f"k{rng.randrange(50)}", value(rng, 1)),
            lambda entry: (entry[0], edited(rng, entry[1])),
        )
        return dict(entries)
    if type(old) in (set, frozenset):
        kept = [each for each in sorted(old, key=pack) if rng.random() < 0.9]
        return type(old)([rng.choice(MEMBERS_OF_SETS), *kept])
    if type(old) in (str, bytes):
        at = rng.randrange(len(old) + 1)
        return rng.choice([old[at:] + old[:9], old[:at] + old[:5] + old[at + 3 :], old + old[:3]])
    return value(rng, 0)


@pytest.mark.parametrize("count", [400, pytest.param(30_000, marks=pytest.mark.long)])
def test_a_diff_turns_a_value_into_its_edited_form(count):
    codes = set()
    for number in range(count):
        rng = random.Random(f"{SEED}/{number}")
        old = decode(pack(value(rng, 3)))
        new = edited(rng, old)
        base = {**new_document(), "task": old}
        current = {**new_document(), "task": rng.choice([new, decode(pack(new))])}
        for data_format in (4, 5):
            ops = diff(base, current, data_format=data_format)
            patch = encode_patch(ops)
            agent = FoldedAgent(genesis("a"), decode(pack(base)))
            before = agent.share()
            apply_stored(agent, patch)
            assert pack(agent.document) == pack(current), number
            assert pack(before.document) == pack(base), number
            assert agent.inapplicable == 0
            assert patch_format(patch) <= data_format
            codes |= {op[0] for op in ops}
        assert not diff(current, decode(pack(current)), data_format=5), number
    assert codes >= {EDIT, MEMBERS, ARRANGE, REWRITE}
