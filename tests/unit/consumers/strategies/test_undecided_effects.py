"""The failure that reports undecided effects: only a person, or the agent's code, can end it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from consumers.strategies.data_inconsistency import DataInconsistencyStrategy
from headwater.errors import Unavailable
from headwater.fleet.failures.unknown_effects import unknown_effects_failure
from headwater.state.runtime.ledger import CLEAN_UP, LEDGER, RecordedEffect


@pytest.mark.parametrize("ended_at", [None, 7])
def test_it_ends_once_all_effects_are_decided(ended_at: int | None) -> None:
    effect = RecordedEffect(key="k", name="send", epoch=3, version=5, began_at=1, ended_at=ended_at)
    document = {"tool_contexts": {LEDGER: {"k": effect.entry()}}}
    found = SimpleNamespace(agent=SimpleNamespace(document=document))
    context: Any = SimpleNamespace(client=SimpleNamespace(recover=lambda *_, **__: found))
    failure = unknown_effects_failure("a", [effect], 9, "n1")
    result = DataInconsistencyStrategy().recover(failure, context)
    assert (result.success, result.again) == ((True, True) if ended_at else (False, False))
    assert ended_at or "send ('k')" in result.message


def test_the_alert_names_the_effects_even_if_the_state_cannot_be_read():
    def recover(*_, **__):
        raise Unavailable("no keys")

    effect = RecordedEffect(key="k", name="send", epoch=3, version=5, began_at=1)
    context = SimpleNamespace(client=SimpleNamespace(recover=recover))
    failure = unknown_effects_failure("a", [effect], 9, "n1")
    result = DataInconsistencyStrategy().recover(failure, context)
    assert (result.success, result.again, result.error) == (False, True, "no keys")
    assert "send ('k')" in result.message


def test_every_node_reports_the_same_failure() -> None:
    """By the effects and their tokens; a later intent is another failure."""
    effect = RecordedEffect(key="k", name="send", epoch=3, version=5, began_at=1)
    later = RecordedEffect(key="k", name="send", epoch=4, version=9, began_at=1)
    one, same, other = (
        unknown_effects_failure("a", [each], 9, node).failure_id
        for each, node in ((effect, "n1"), (effect, "n2"), (later, "n1"))
    )
    assert one == same != other


def test_a_restored_clean_up_is_another_failure_than_its_first_effect():
    """Both have the same token."""
    keys = "undo", CLEAN_UP
    effects = [RecordedEffect(key=key, name="x", epoch=3, version=5, began_at=1) for key in keys]
    assert len({unknown_effects_failure("a", [each], 9, "n").failure_id for each in effects}) == 2


def test_a_failures_id_confirms_no_guess_of_an_effects_key() -> None:
    effects = [RecordedEffect(key=key, name="send", epoch=3, version=5, began_at=1) for key in "kl"]
    ids = [
        unknown_effects_failure("a", each, 9, "n").failure_id
        for each in (effects[:1], effects[1:], effects)
    ]
    assert ids[0] == ids[1] != ids[2]
