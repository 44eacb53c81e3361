"""Turns that earlier releases left unfinished continue here, and make no finished call again.

The application is ``tests/support/stored_shop.py``.
"""

import json
from collections import defaultdict

import pytest

import headwater
from tests.support.processes import PATIENCE_S, count_down, eventually, programs
from tests.support.stored import installed
from tools.write_function_fixture import NODE_ID, copy_shop, read_books, read_function_fixture

pytestmark = pytest.mark.kafka

CAUGHT = {
    "own": ["SoldOut", "car", False],
    "own terminal": ["Declined", "no funds"],
    "own retry": ["Throttled", 30.0],
    "retry": ["RetryAfter", 60.0],
    "cause": ["SoldOut", "train", True],
    "cancelled": ["AgentCancelled", "other", "by a person"],
    "full": ["InboxFull", "too many messages"],
    "missing": ["AgentNotFound"],
}
AUDITED = [
    *("LifeStatus", "Checkpoint", "Prediction", "FleetPrediction"),
    *("Repaired", "Difference", "SnapshotInfo", "Message"),
]
RESULTS_SINCE_0_12 = {
    "researcher": ["look up", "think", True, "lambda", "AttemptsExhausted"],
    "configurer": "CheckpointPolicy",
}


def by_agent(books):
    found = defaultdict(list)
    for who, what, reference in books:
        found[who].append((what, reference))
    return dict(found)


def stored_reference(books, who, what):
    return dict(books[who])[what]


def continue_agents(hw, others):
    """``others`` are the further agents that wait for the topic "go"."""
    for agent_id in ("cancelled", "cancelled-trip", "cancelled-locker"):
        hw.cancel(agent_id)
    for agent_id in ("trip", "locker", "refused", "courier", "auditor", *others):
        hw.send(agent_id, None, topic="go")
    hw.send("approved", True, topic="approval")
    hw.send("rejected", False, topic="approval")

    # An answer that is sent before its question is refused.
    eventually(
        lambda: "in-idempotent-call" in hw.agents(waiting_for="approval"),
        PATIENCE_S,
        "the interrupted charge is repeated",
    )
    hw.send("in-idempotent-call", True, topic="approval")

    assert hw.call("chat", True, topic="approval", timeout=PATIENCE_S) == "answer 3"
    assert hw.stop_turn("stopped-chat")
    # The stopped turn leaves two messages, as a finished one does.
    assert hw.call("stopped-chat", "again", topic="user", timeout=PATIENCE_S) == "answer 5"


def expected_results(books, children):
    """Of the agents that finish as done."""
    locks = [stored_reference(books, child, "lock") for child in children]
    return {
        "approved": stored_reference(books, "approved", "charge"),
        "in-idempotent-call": stored_reference(books, "in-idempotent-call", "charge"),
        "in-checked-call": "found",
        "trip": "booked",
        "locker": stored_reference(books, "locker", "lock"),
        "refused": CAUGHT,
        "family": [["out of stock", "a step failed: SoldOut: boat"], locks],
        "courier": [True, True],
        "auditor": AUDITED,
    }


def expected_calls(books, children):
    """All that the books gain. The only repeated call is the idempotent one without a result."""
    receipt = stored_reference(books, "in-idempotent-call", "charge")
    calls = {
        "in-idempotent-call": [("charge", receipt)],
        # The order in which its tasks have booked.
        "cancelled-trip": [
            (what.replace("book", "cancel"), "") for what, _ in reversed(books["cancelled-trip"])
        ],
        "stopped-chat": [("answer 5", "")],
    }
    for who in ("rejected", "cancelled", "in-failing-undo"):
        calls[who] = [("refund", stored_reference(books, who, "charge"))]
    for who in ("locker", "cancelled-locker", *children):
        calls[who] = [("unlock", stored_reference(books, who, "lock"))]
    return calls


def await_statuses(hw, statuses):
    def wrong():
        found = {agent_id: hw.status(agent_id) for agent_id in statuses}
        differing = {name: status for name, status in found.items() if status != statuses[name]}
        paused = [name for name, status in differing.items() if status == "paused"]
        assert not paused, "\n".join(
            f"{each.agent_id}: {each.reason}" for each in hw.routes() if each.agent_id in paused
        )
        return differing

    count_down(lambda: len(wrong()), PATIENCE_S, lambda: f"statuses: {wrong()}", step_s=0.2)


@pytest.mark.parametrize("version", ["0.11.0", "0.12.0"])
def test_unfinished_turns_of_a_release_continue_with_exact_books(
    headwater_kafka, tmp_path, version
):
    fixture = read_function_fixture(version)
    config = installed(headwater_kafka, fixture["topics"])
    shop = copy_shop(tmp_path)
    lines = [json.dumps(entry) + "\n" for entry in fixture["books"]]
    (tmp_path / "books.jsonl").write_text("".join(lines))

    books = by_agent(fixture["books"])
    children = stored_reference(books, "family", "spawn").split()
    newer = {} if version == "0.11.0" else RESULTS_SINCE_0_12
    results = expected_results(books, children) | newer
    statuses = dict.fromkeys([*results, *children], "done")
    statuses |= dict.fromkeys(["failed", "rejected"], "failed")
    statuses |= dict.fromkeys(["chat", "stopped-chat"], "waiting")
    statuses |= dict.fromkeys(
        ["cancelled", "cancelled-trip", "cancelled-locker", "in-failing-undo"], "cancelled"
    )

    with programs(config, tmp_path) as started, headwater.connect(config) as hw:
        started.compactor()
        node = ["node", "run", str(shop), "--node-id", NODE_ID, "--no-supervise"]
        started.start("node", "headwater", [*node, "--data-dir", str(tmp_path)])
        continue_agents(hw, [*children, *newer])
        await_statuses(hw, statuses)

        assert {agent_id: hw.result(agent_id) for agent_id in results} == results
        with pytest.raises(headwater.AgentFailed, match="out of stock"):
            hw.result("failed")
        assert [each.label for each in hw.checkpoints("failed")].count("audit") == 1
        new_calls = by_agent(read_books(tmp_path)[len(lines) :])
        assert new_calls == expected_calls(books, children)
