"""A class's clean-up sees a call that ends late, and waits for one that stays unknown."""

from contextlib import suppress
from threading import Event, Thread

import pytest

from headwater import HeadwaterError, HostedAgent, Wait
from headwater.testing import Harness
from tests.unit.producer.effects.test_effect_promises import make


def test_an_async_clean_up_waits_for_its_unknown_effect():
    class Buyer(HostedAgent):
        async def step(self, agent):
            async with agent.effect("charge", key="charge") as effect:
                await effect.run(int, "no reply")

        async def on_cancel(self, agent):
            seen.append(agent.effect.find("charge").result)

    seen = []
    with Harness(Buyer, retry=True) as harness:
        harness.start("a", kind=Buyer)
        harness.cancel("a")
        assert (harness.status("a"), seen) == ("stopped", [])
        harness.call("a", lambda agent: agent.effect.confirm("charge", "r-1"))
        harness.start("a", kind=Buyer)
        assert (harness.status("a"), seen) == ("cancelled", ["r-1"])


@pytest.mark.slow
def test_a_clean_up_waits_for_a_call_that_is_still_running():
    class Buyer(HostedAgent):
        def step(self, agent):
            def pay():
                with suppress(HeadwaterError), agent.effect("charge", key="charge") as effect:
                    effect.run(lambda: begun.set() or may_end.wait())

            threads.append(Thread(target=pay, daemon=True))
            threads[0].start()
            begun.wait()
            return Wait()

        def on_cancel(self, agent):
            if agent.effect.find("charge").finished:
                make(agent, bank.append, "refund", key="refund")

    bank, threads, begun, may_end = [], [], Event(), Event()
    with Harness(Buyer, retry=True) as harness:
        harness.start("a", kind=Buyer)
        harness.cancel("a")
        assert harness.status("a") not in ("cancelled", "stopped")
        may_end.set()
        threads[0].join()
        harness.advance("1m")
        assert (harness.status("a"), bank) == ("cancelled", ["refund"])
