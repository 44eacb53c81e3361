"""A class's clean-up sees a call that ends late, and reports the calls that stay unknown."""

from contextlib import suppress
from threading import Event, Thread

import pytest

from headwater import AgentFailed, Done, Failed, HeadwaterError, HostedAgent, Wait
from headwater.state.ledger import recorded_effects
from headwater.testing import Harness
from tests.unit.agent.test_effect_promises import make


def buyer(bank, hook, end):
    """The reply to its charge is lost."""

    def charge():
        bank.append("charge")
        raise TimeoutError

    def step(self, agent):
        try:
            make(agent, charge, key="charge")
        except TimeoutError:
            return Wait() if hook == "on_cancel" else Failed("no reply")

    def clean_up(self, agent):
        make(agent, bank.append, "notice")
        if (found := agent.effect.find("charge")) and found.finished:
            make(agent, bank.append, "refund", key="refund")
        return end(agent)

    return type("Buyer", (HostedAgent,), {"step": step, hook: clean_up})


def by_then(agent):
    with agent.change() as state:
        state.step += 1
        state.then(Done())


ENDS = [lambda agent: None, by_then]
HOOKS = pytest.mark.parametrize(
    ("hook", "status"), [("on_cancel", "cancelled"), ("on_failure", "failed")]
)


def clean_up(harness, kind):
    harness.start("a", kind=kind)
    if "on_cancel" in vars(kind):
        harness.cancel("a", reason="no reply")


@HOOKS
@pytest.mark.parametrize("end", ENDS)
def test_a_clean_up_ends_and_names_its_unknown_effects(hook, status, end, caplog):
    with Harness(kind := buyer(bank := [], hook, end), retry=True) as harness:
        clean_up(harness, kind)
        assert (harness.status("a"), bank) == (status, ["charge", "notice"])
        with pytest.raises(AgentFailed) as raised:
            harness.result("a")
        assert raised.value.reason == "no reply"
        contexts = harness.hw.recover("a").agent.document["tool_contexts"]
        assert [each.key for each in recorded_effects(contexts, finished=False)] == ["charge"]
    assert caplog.text.count("without knowing whether 'charge' took place") == 1


def test_an_async_clean_up_names_them_too(caplog):
    class Buyer(HostedAgent):
        async def step(self, agent):
            async with agent.effect("charge") as effect:
                await effect.run(int, "no reply")

        async def on_cancel(self, agent):
            pass

    with Harness(Buyer, retry=True) as harness:
        clean_up(harness, Buyer)
        assert harness.status("a") == "cancelled"
        contexts = harness.hw.recover("a").agent.document["tool_contexts"]
        assert [each.key for each in recorded_effects(contexts, finished=False)] == ["charge@0"]
    assert "without knowing whether 'charge@0' took place" in caplog.text


def test_a_clean_up_is_repeated_if_the_interrupted_call_ends_meanwhile(caplog):
    class Buyer(HostedAgent):
        def step(self, agent):
            def pay():
                with suppress(HeadwaterError), agent.effect("charge", key="charge") as effect:
                    effect.run(lambda: begun.set() or may_end.wait())

            threads.append(Thread(target=pay, daemon=True))
            threads[0].start()
            begun.wait()
            raise TimeoutError

        def on_cancel(self, agent):
            if agent.effect.find("charge").finished:
                make(agent, bank.append, "refund", key="refund")
            may_end.set()
            threads[0].join()

    bank, threads, begun, may_end = [], [], Event(), Event()
    with Harness(Buyer, retry=True) as harness:
        clean_up(harness, Buyer)
        harness.advance("1m")
        assert (harness.status("a"), bank) == ("cancelled", ["refund"])
    assert "without knowing" not in caplog.text
