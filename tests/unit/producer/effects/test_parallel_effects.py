"""The work of a step grows in proportion to its parallel effects."""

import asyncio
from unittest.mock import patch

import headwater
from headwater.producer.effects.ledger_writer import LedgerWriter
from headwater.testing import Harness

CALLS = 100


class FanOut(headwater.HostedAgent):
    async def step(self, agent):
        all_recorded = asyncio.Barrier(CALLS)

        async def double(number):
            async with agent.effect("double", key=str(number)) as effect:
                doubled = await effect.run(asyncio.sleep, 0, 2 * number)
                await all_recorded.wait()
            return doubled

        return headwater.Done(sum(await asyncio.gather(*map(double, range(CALLS)))))


def test_a_change_does_not_look_again_at_the_recorded_outcomes_of_open_blocks():
    original = LedgerWriter.add_known
    with (
        patch.object(LedgerWriter, "add_known", autospec=True, side_effect=original) as looks,
        Harness(FanOut) as harness,
    ):
        harness.start("fan-1", kind=FanOut)
        assert harness.result("fan-1") == CALLS * (CALLS - 1)
    assert CALLS <= looks.call_count <= 4 * CALLS
