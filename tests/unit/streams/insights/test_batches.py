"""Samples and ticks are written together, and no window closes later for it."""

import random

import pytest

from streams.insights.aggregates import metric_key
from streams.insights.batches import SampleBatch, take_samples
from streams.insights.samples import NodeSample, Tick
from streams.insights.windows import Windows
from tests.support.insights import T0, Player, made_up

START_MS = 6_000_000


def sample(at_ms):
    return NodeSample("n", "i", at_ms, at_ms, {}, {})


def writes(windows, seconds):
    batch = SampleBatch(windows)
    for now_ms in range(START_MS, START_MS + 1000 * seconds, 1000):
        batch.add(sample(now_ms))
        if batch.is_due(now_ms):
            yield now_ms - START_MS, batch.take()
        if tick := batch.tick(now_ms):
            yield now_ms - START_MS, tick


def test_samples_are_written_when_their_pane_ends_and_a_tick_when_its_window_closes():
    written = dict(writes(Windows(), 13))
    assert list(written) == [0, 2000, 5000, 7000, 10_000, 12_000]
    assert written[5000] == [sample(START_MS + at) for at in range(0, 6000, 1000)]
    assert written[7000] == Tick(START_MS + 7000)


def test_long_panes_have_ticks_between_their_ends():
    assert list(dict(writes(Windows(pane_ms=60_000), 13))) == [0, 2000, 7000, 12_000]


def test_a_late_sample_is_not_held_nor_are_many():
    batch = SampleBatch(Windows())
    batch.add(sample(START_MS - 1))
    assert batch.is_due(START_MS)
    batch.take()
    for _ in range(100):
        assert not batch.is_due(START_MS)
        batch.add(sample(START_MS))
    assert batch.is_due(START_MS)


def take_batch(player, samples, dies_after=None):
    taken = take_samples(player.board, samples, T0 + 3_600_000)
    for step in [*taken.writes.items(), *taken.metrics, *taken.once_published.items()][:dies_after]:
        if isinstance(step, tuple):
            player._write([step])
        else:
            player.published[metric_key(step)] = step


@pytest.mark.parametrize("seed", range(20))
def test_batches_publish_what_single_samples_do_wherever_they_are_interrupted(seed):
    log, choose, player = made_up(seed), random.Random(seed), Player()
    size = choose.randrange(2, 25)
    for start in range(0, len(log), size):
        take_batch(player, log[start : start + size], dies_after=choose.randrange(12))
        player.restart()
        take_batch(player, log[start : start + size])
    assert player.published == Player().play(log)
