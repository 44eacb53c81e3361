"""Inside a change, Python's own rules hold: a new client recovers what plain objects would hold."""

import os
import random
from contextlib import contextmanager, suppress

import pytest

import headwater
from headwater.producer.sessions import working_copy
from headwater.state import diff
from headwater.state.drafts import draft, sequence_views
from headwater.testing import Harness
from tests.property.edit_programs import (
    FIELDS,
    TYPES,
    PlainState,
    Program,
    frozen_state,
    unshared,
)
from tests.support.clusters import fresh_config
from tests.support.progress import note_progress

SEED = int(os.environ.get("HEADWATER_SEED", "1"))
BLOCKS = 8


class Undone(Exception):
    """Ends a block after its program has run."""


def by_owner(hw, agent_id):
    return by_session(hw, agent_id, "wait")


def without_claim(hw, agent_id):
    return by_session(hw, agent_id, None)


@contextmanager
def by_session(hw, agent_id, claim):
    with hw.agent(agent_id, claim=claim) as agent:
        yield agent.change


@contextmanager
def by_transaction(hw, agent_id):
    @contextmanager
    def change():
        with hw.transaction() as tx:
            yield tx.change(agent_id)

    yield change


def run_blocks(change, seed):
    """The state that Python gives, and how many blocks were refused."""
    model, refused = PlainState(), 0
    with change() as state:
        state.step = 1
    for block in range(BLOCKS):
        name, refusals = f"{seed}/{block}", []
        edited = PlainState(**{each: unshared(getattr(model, each)) for each in FIELDS})
        expected = Program(name, edited, refusals).run()
        try:
            with suppress(Undone), change() as state:
                assert Program(name, state, refusals).run() == expected, name
                assert frozen_state(state) == frozen_state(edited), name
                if block % 4 == 2:
                    raise Undone
        except headwater.ChangeRejected as error:
            if "pop it before that assignment" not in str(error):
                raise
            refused += 1
        else:
            model = model if block % 4 == 2 else edited
    return frozen_state(model), refused


@pytest.mark.parametrize(
    "count",
    [25, pytest.param(300, marks=pytest.mark.slow), pytest.param(4000, marks=pytest.mark.long)],
)
@pytest.mark.parametrize("entry", [by_owner, without_claim, by_transaction])
def test_a_state_ends_as_plain_objects_do(entry, count):
    refused = 0
    for number in range(count):
        seed = f"{SEED}/{entry.__name__}/{count}/{number}"
        with Harness(types=TYPES) as harness:
            with entry(harness.hw, "a") as change:
                expected, more = run_blocks(change, seed)
            assert frozen_state(harness.hw.recover("a").state) == expected, seed
        refused += more
        note_progress()
    assert refused <= 2 + count * BLOCKS // 50


@pytest.mark.parametrize("count", [15, pytest.param(2000, marks=pytest.mark.long)])
@pytest.mark.parametrize("formats", [[4], [5], [4, 5]], ids=["4", "5", "either"])
def test_a_state_ends_alike_if_every_assignment_is_compared(monkeypatch, formats, count):
    for module in (diff, draft, sequence_views):
        monkeypatch.setattr(module, "DIFF_FROM", 0)
    rng = random.Random(SEED)
    monkeypatch.setattr(working_copy, "data_format", lambda _: rng.choice(formats))
    for number in range(count):
        seed = f"{SEED}/{formats}/{count}/{number}"
        with Harness(types=TYPES) as harness:
            with by_owner(harness.hw, "a") as change:
                expected, _ = run_blocks(change, seed)
            assert frozen_state(harness.hw.recover("a").state) == expected, seed
        note_progress()


@pytest.mark.kafka
@pytest.mark.parametrize("entry", [by_owner, without_claim, by_transaction])
def test_a_new_client_recovers_what_plain_objects_hold(headwater_kafka, entry):
    config, expected = fresh_config(headwater_kafka), {}
    with headwater.connect(config, types=TYPES) as hw:
        for number in range(10):
            with entry(hw, f"a-{number}") as change:
                expected[f"a-{number}"] = run_blocks(change, f"{SEED}/{number}")[0]
    with headwater.connect(config, types=TYPES) as hw:
        assert {each: frozen_state(hw.recover(each).state) for each in expected} == expected
