"""Which agents are quarantined because their nodes failed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consumers.strategies.actions.quarantine import confirmed_crashers, count_strikes


def test_an_agent_is_quarantined_after_so_many_nodes_in_a_row() -> None:
    """A completed step resets the count."""
    assert count_strikes(["a"], {}, {}).strikes == {"a": 1}
    assert count_strikes(["a"], {}, {"a": 2}).quarantined == ("a",)
    assert count_strikes(["a"], {"a": 1}, {"a": 2}).strikes == {"a": 0}
    assert count_strikes(["a"], {"a": 1}, {}).strikes == {}
    assert count_strikes(["a"], {}, {"a": 9}, limit=0).quarantined == ()
    assert count_strikes(["a"], {}, {}, limit=1).quarantined == ("a",)


def test_agents_close_to_the_limit_start_one_at_a_time() -> None:
    """So that the next failure shows which of them caused it."""
    verdict = count_strikes(["a", "b", "c"], {"c": 5}, {"a": 1, "b": 1, "c": 1})
    assert verdict.trial == ("a", "b")
    assert count_strikes(["a", "c"], {"c": 5}, {"a": 1}).trial == ("a",)


def test_of_two_suspects_neither_is_quarantined() -> None:
    """Chance may put them on the same nodes; an agent with twice as many strikes is quarantined."""
    verdict = count_strikes(["a", "b", "c"], {}, {"a": 2, "b": 2})
    assert (verdict.quarantined, verdict.trial) == ((), ("a", "b"))
    assert verdict.strikes == {"a": 3, "b": 3, "c": 1}
    assert count_strikes(["a", "b"], {}, {"a": 3, "b": 5}).quarantined == ("b",)


@pytest.mark.parametrize(
    ("signal", "blamed"), [("", "ab"), ("SIGKILL", "ab"), ("SIGSEGV", "b"), ("SIGABRT", "b")]
)
def test_a_crash_in_native_code_takes_twice_as_many_strikes(signal: str, blamed: str) -> None:
    """It may be a fault of the Kafka client, but an agent that crashes every process is found."""
    assert confirmed_crashers("ab", {"a": 3, "b": 6}, 3, signal) == set(blamed)


@given(st.data())
def test_only_the_agent_that_crashes_nodes_is_quarantined(data: st.DataObject) -> None:
    """Agents that move along with it are not."""
    herd = [f"agent-{n}" for n in range(data.draw(st.integers(1, 12)))]
    killer = data.draw(st.sampled_from(herd))
    strikes: dict[str, int] = {}
    on_node, died = list(herd), 0
    while True:
        died += 1
        # Nobody completes a step before the killer's first one brings the node down.
        verdict = count_strikes(on_node, {}, strikes)
        strikes |= verdict.strikes
        if verdict.quarantined:
            break
        if verdict.trial:
            # One at a time: those before the killer complete a step each, and it dies alone.
            before = verdict.trial[: verdict.trial.index(killer)]
            strikes |= dict.fromkeys(before, 0)
            on_node = [killer]
    assert verdict.quarantined == (killer,)
    assert died == 3
