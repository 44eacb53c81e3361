"""The strategies of publishing, and the summaries of what they publish."""

from dataclasses import replace

import msgspec
import pytest

from headwater.config.services import PUBLISHING_STRATEGIES
from headwater.fleet.metrics import MetricTable
from streams.insights.aggregates import metric_key
from streams.insights.samples import Tick
from streams.insights.windows import Board, Windows
from tests.support.insights import T0, WINDOWS, Player, beat, made_up


def publications(strategy, steps_per_s, error_at_ms=1e9):
    """When open windows are published, with four samples a second and each rate for a minute."""
    board, steps, times = Board(Windows(strategy=strategy)), 0, []
    for number, at_ms in enumerate(range(0, 60_000 * len(steps_per_s), 250)):
        steps += steps_per_s[at_ms // 60_000] // 4
        board.take(beat("n", number, at_ms, steps=steps, errors=int(at_ms >= error_at_ms)))
        if found := board.preview(T0 + at_ms):
            assert not any(each.complete for each in found)
            times.append(at_ms)
    return times


def test_periodic_waits_and_real_time_follows_each_sample():
    assert publications("periodic", [100]) == []
    assert publications("real-time", [100]) == list(range(0, 60_000, 250))


def test_event_driven_follows_a_new_node_and_an_error():
    assert publications("event-driven", [100], error_at_ms=31_250) == [0, 31_250]


def test_the_adaptive_interval_follows_the_load():
    times = publications("adaptive", [4, 100, 1000, 48, 0])
    by_minute = [[at for at in times if at // 60_000 == minute] for minute in range(5)]
    assert [each[-1] - each[-2] for each in by_minute] == [5000, 1000, 250, 2000, 5000]


@pytest.mark.parametrize("strategy", PUBLISHING_STRATEGIES)
def test_all_strategies_end_with_the_same_windows(strategy):
    player, now_ms = Player(), T0
    player.board = Board(replace(WINDOWS, strategy=strategy))
    for sample in made_up(1):
        player.take(sample)
        now_ms = max(now_ms, sample.now_ms if isinstance(sample, Tick) else sample.at_ms)
        player.published |= {metric_key(each): each for each in player.board.preview(now_ms)}
    assert player.published == Player().play(made_up(1))


def test_a_summary_counts_agents_that_moved_once_and_expires():
    board, table = Board(Windows()), MetricTable()
    for second in range(60):
        node, number = ("dies", second) if second < 30 else ("heir", second - 30)
        board.take(beat(node, number, second * 1000, steps=2 * number + 2, agents=7))
    for metric in board.tick(T0 + 62_000):
        table.take(metric)
    found = {each.component: (each.states, each.steps_per_s) for each in table.latest(T0 + 62_000)}
    assert found == {
        "fleet": (7, 2),
        "kind:Worker": (7, 2),
        "node:dies": (0, 1),
        "node:heir": (7, 1),
    }
    assert [each.steps for each in table.series()] == [10] * 12
    assert table.latest(T0 + 200_000) == []


def states_after(samples, now_ms):
    board, table = Board(Windows()), MetricTable()
    for sample in samples:
        board.take(sample)
    for metric in board.tick(T0 + now_ms):
        table.take(metric)
    latest = {each.component: each.states for each in table.latest(T0 + now_ms)}
    return latest, [each.states for each in table.series()]


def test_a_failover_within_one_window_counts_its_agents_once():
    samples = [beat("dies", 1, 500, agents=7), beat("heir", 1, 4500, agents=7)]
    latest, series = states_after(samples, 7000)
    assert (latest["fleet"], latest["node:dies"], series) == (7, 0, [7])


def test_agents_count_for_as_long_as_the_lease_of_their_node():
    slow = msgspec.structs.replace(beat("slow", 1, 500, agents=7), lease_ms=30_000)
    assert states_after([slow], 32_000)[0]["fleet"] == 7
    assert states_after([slow], 37_000)[0]["fleet"] == 0
