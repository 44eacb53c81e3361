"""Users' detectors and strategies in a Harness, with the example in examples/plugin."""

import asyncio
import runpy
from pathlib import Path

import pytest

import headwater
from headwater.consumers.strategies import CommandKind, StrategyResult
from headwater.errors import ConfigError
from headwater.testing import Harness, crash_at_every_point

EXAMPLE = Path(__file__).parents[3] / "examples/plugin"
REPEATS = runpy.run_path(str(EXAMPLE / "repeats.py"))
Searcher = runpy.run_path(str(EXAMPLE / "searcher.py"))["Searcher"]
check, Nudge = REPEATS["check"], REPEATS["Nudge"]


class Watched(Searcher):
    """Runs the detector in its own step."""

    def step(self, agent):
        result = super().step(agent)
        check(self.hw, agent.agent_id, agent.state)
        return result


class Scripted:
    name, priority = "scripted", 1

    def __init__(self, work):
        self._work = work

    def can_handle(self, failure_type):
        return False

    def recover(self, failure, context):
        return StrategyResult(success=True, message=repr(self._work(context)))


def stuck(harness, kind=Watched):
    harness.start("s-1", kind=kind)
    harness.advance(10)
    check(harness.hw, "s-1", harness.state("s-1"))
    (failure,) = harness.failures
    return failure


@pytest.fixture
def harness():
    with Harness(Watched, Searcher) as made:
        yield made


def test_the_example_sends_one_hint_wherever_the_node_or_the_strategy_dies():
    def scenario(harness):
        failure = stuck(harness)
        assert (failure.subject, failure.context["agent_id"]) == ("repeats", "s-1")
        assert harness.recover(Nudge(), failure).success
        harness.advance(10)
        assert harness.state("s-1").messages.count("try docs") == 1
        assert (harness.inbox("s-1"), harness.failures[0].resolved) == ([], True)

    assert crash_at_every_point(scenario, Watched) > 20


def test_a_strategy_that_waits_in_vain_moves_the_clock(harness):
    failure, began = stuck(harness, Searcher), harness.now()
    assert not harness.recover(Nudge(), failure).success  # no detector clears the report
    assert (harness.now() - began).total_seconds() == 30


@pytest.mark.parametrize(
    ("crash_at", "calls"),
    [(None, "ab"), *enumerate(["ab", "ab", "aab", "ab", "ab", "ab", "abb", "ab"])],
)
def test_only_a_step_whose_end_was_not_recorded_runs_again(harness, crash_at, calls):
    made = []
    strategy = Scripted(lambda c: [c.step(n, lambda _, n=n: made.append(n)) for n in "ab"])
    assert harness.recover(strategy, stuck(harness), crash_at=crash_at).success
    assert "".join(made) == calls


def test_a_repeated_step_gets_the_recorded_detail(harness):
    choices, given = iter(range(9)), []
    strategy = Scripted(lambda c: c.step("a", given.append, lambda: {"n": (next(choices),)}))
    harness.recover(strategy, stuck(harness), crash_at=2)
    assert given == [{"n": (0,)}, {"n": [0]}]


def test_a_crash_shows_a_message_that_lacks_its_key(harness):
    failure = stuck(harness)
    harness.stop("s-1")
    careless = Scripted(lambda c: c.step("a", lambda _: {"id": c.client.send("s-1", "hint")}))
    harness.recover(careless, failure, crash_at=3)
    assert len(harness.inbox("s-1")) == 2


def test_mistakes_are_raised_in_the_test(harness):
    failure = stuck(harness)
    for strategy, options, error, text in [
        (Nudge, {}, ConfigError, "a strategy is an object"),
        (Scripted(lambda c: c.step("a", dict)), {"crash_at": 4}, ConfigError, "has 4 points"),
        (Scripted(lambda c: 1 / 0), {}, ZeroDivisionError, "zero"),
        (Scripted(lambda c: c.step("a", lambda _: {"x": c})), {}, TypeError, "RecoveryContext"),
        (Scripted(lambda c: c.fleet.nodes()), {}, ConfigError, "no nodes"),
        (Scripted(lambda c: c.command("n", CommandKind.STOP, name="s")), {}, ConfigError, "no no"),
    ]:
        with pytest.raises(error, match=text):
            harness.recover(strategy, failure, **options)


def test_a_client_of_a_harness_reports_in_async_code(harness):
    harness.start("s-1", kind=Searcher)
    hw = headwater.AsyncClient(harness.hw)
    failure_id = asyncio.run(hw.report_failure("s-1", "cost", "too high", key=1, strategy="stop"))
    assert asyncio.run(hw.clear_failure("s-1", "cost"))
    (failure,) = harness.failures
    assert (failure.failure_id, failure.context["strategy"]) == (failure_id, "stop")


def test_a_step_that_returns_no_dict_gets_a_clear_error():
    with Harness(Watched) as harness:
        strategy = Scripted(lambda context: context.step("count", lambda _: 7))
        with pytest.raises(TypeError, match="'count' has run, but must return a dict or None"):
            harness.recover(strategy, stuck(harness))
