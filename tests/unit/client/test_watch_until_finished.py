"""A watch with ``until_finished`` ends with its agent, and says how."""

import asyncio
import json
from datetime import date, timedelta

import pytest

from headwater import AsyncClient, ConfigError, Done, Failed, HostedAgent, Wait
from headwater.testing import Harness


class Obedient(HostedAgent):
    max_attempts = 2

    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take(limit=1))
        if "raise" in agent.state.messages:
            raise ValueError("broken")
        endings = {"finish": Done(date(2030, 1, 1)), "fail": Failed("no")}
        return endings.get(["", *agent.state.messages][-1], Wait())


ENDINGS = {
    "done": (lambda hw: hw.send("a", "finish"), None),
    "failed": (lambda hw: hw.send("a", "fail"), "no"),
    "cancelled": (lambda hw: hw.cancel("a", reason="enough"), "it was cancelled: enough"),
    "paused": (lambda hw: hw.send("a", "raise"), "broken"),
    "deleted": (lambda hw: (hw.delete("a"), hw.start("a", kind=Obedient)), "it was deleted"),
}


@pytest.fixture
def harness():
    with Harness(Obedient, retry=True) as harness:
        harness.start("a", kind=Obedient)
        yield harness


@pytest.mark.parametrize("after", [None, 0])
@pytest.mark.parametrize("status", ENDINGS)
def test_only_the_last_item_has_the_outcome(harness, status, after):
    end, error = ENDINGS[status]
    harness.advance("1d")
    watch = harness.hw.watch("a", after=after, until_finished=True)
    first = next(watch)
    end(harness.hw)
    *others, last = first, *watch
    assert {each.outcome for each in others} == {None}
    assert [each.version for each in others] == list(range(first.version, others[-1].version + 1))
    assert last.outcome.status == status
    assert error in last.outcome.error if error else last.outcome.error is None
    assert last.outcome.value == (None if error else date(2030, 1, 1))


@pytest.mark.parametrize("status", ["done", "failed", "cancelled", "paused"])
def test_a_reader_that_comes_after_the_end_gets_one_item(harness, status):
    async def read(**options):
        return [e async for e in AsyncClient(harness.hw).watch("a", until_finished=True, **options)]

    ENDINGS[status][0](harness.hw)
    harness.advance("1h")
    (seen,) = asyncio.run(read())
    (update,) = asyncio.run(read(after=seen.version))
    assert (update.version, update.patch, update.outcome) == (seen.version, [], seen.outcome)
    assert json.loads(update.to_json())["outcome"]["status"] == status


def test_an_outcome_has_the_public_tags_in_json():
    class Timer(HostedAgent):
        def step(self, agent):
            return Done(timedelta(1))

    with Harness(Timer) as harness:
        harness.start("a", kind=Timer)
        (seen,) = harness.hw.watch("a", until_finished=True)
    assert json.loads(seen.outcome.to_json())["value"] == {"$timedelta": [1, 0, 0]}


def test_a_stop_and_a_timeout_are_no_outcome(harness):
    harness.stop("a")
    updates = list(harness.hw.watch("a", after=0, until_finished=True, timeout="1h"))
    assert {each.outcome for each in updates} == {None}
    assert "outcome" not in json.loads(updates[-1].to_json())


def test_it_covers_the_run_that_a_message_has_asked_for(harness):
    watch = harness.hw.watch("a", until_finished=True)
    next(watch)
    harness.hw.send("a", "fail", start=Obedient, run=False)
    harness.hw.send("a", "finish", start=Obedient, run=False)
    assert list(watch)[-1].outcome.status == "done"


def test_the_flag_is_checked(harness):
    with pytest.raises(ConfigError, match="True or False"):
        harness.hw.watch("a", until_finished="no")
