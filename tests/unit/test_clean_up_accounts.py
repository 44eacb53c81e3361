"""A class's clean-up loses no refund, and a fork does not continue on refunded bookings."""

from contextlib import suppress
from threading import Event, Thread

import pytest

from headwater import Done, Failed, HeadwaterError, HostedAgent, Wait
from headwater.state.ledger import CLEAN_UP
from headwater.testing import Harness
from tests.unit.agent.test_effect_promises import make


def buyer(bank, hook, end=lambda agent: None):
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
        make(agent, bank.append, "notice", key=None if end in ENDS else "notice")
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
        harness.cancel("a")


@HOOKS
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(("how", "refunds"), [("confirm", ["refund"]), ("withdraw", [])])
def test_a_clean_up_ends_only_after_a_decision(hook, status, end, how, refunds):
    with Harness(kind := buyer(bank := [], hook, end), retry=True) as harness:
        clean_up(harness, kind)
        assert harness.status("a") == "stopped"
        harness.start("a", kind=kind)
        assert harness.status("a") == "stopped"
        harness.call("a", lambda agent: getattr(agent.effect, how)("charge"))
        harness.start("a", kind=kind)
        assert (harness.status("a"), bank) == (status, ["charge", "notice", *refunds])


@HOOKS
def test_a_clean_up_that_has_listed_the_unknown_effects_may_leave_them(hook, status):
    def end(agent):
        if "unknown" in agent.state.data:
            return None
        with agent.change() as state:
            state.data["unknown"] = [each.key for each in agent.effect.pending()]
        return Wait(until="1d")

    with Harness(kind := buyer([], hook, end), retry=True) as harness:
        clean_up(harness, kind)
        harness.stop("a")
        harness.start("a", kind=kind)
        harness.advance("2d")
        assert harness.status("a") == status


@HOOKS
def test_a_clean_up_may_report_its_failure_instead(hook, status):
    with Harness(kind := buyer([], hook, lambda _: Failed("ask the bank"))) as harness:
        clean_up(harness, kind)
        assert harness.status("a") == status


def test_an_async_clean_up_stops_too_and_can_be_given_up():
    class Buyer(HostedAgent):
        async def step(self, agent):
            async with agent.effect("charge") as effect:
                await effect.run(int, "no reply")

        async def on_cancel(self, agent):
            pass

    with Harness(Buyer, retry=True) as harness:
        clean_up(harness, Buyer)
        assert harness.status("a") == "stopped"
        harness.cancel("a", clean_up=False)
        assert harness.status("a") == "cancelled"


@pytest.mark.parametrize("prepared_by", [None, "withdrawing", "new keys"])
def test_a_fork_after_on_cancel_stops_unless_its_class_has_prepared_for_it(prepared_by):
    class Booker(HostedAgent):
        continues_after_clean_up = prepared_by == "new keys"

        def step(self, agent):
            key = f"book {agent.state.step}" if prepared_by == "new keys" else None
            with agent.effect("book", key=key) as effect:
                effect.run(bank.append, "book")
            return Wait()

        def on_cancel(self, agent):
            make(agent, bank.append, "refund", key="refund")
            if prepared_by == "withdrawing":
                agent.effect.withdraw("book@0")
            elif prepared_by:
                by_then(agent)

    bank = []
    with Harness(Booker, retry=True) as harness:
        clean_up(harness, Booker)
        harness.hw.fork("a", harness.hw.get("a").version, "copy")
        harness.start("copy", kind=Booker)
        if not prepared_by:
            assert harness.status("copy") == "stopped"
            harness.call("copy", lambda agent: agent.effect.withdraw(CLEAN_UP))
            harness.start("copy", kind=Booker)
        assert (harness.status("copy"), bank) == ("waiting", ["book", "refund", "book"])


def test_a_clean_up_is_repeated_if_the_interrupted_call_ends_meanwhile():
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
