"""Samples and ticks are written together, and no window closes later for it."""

from streams.insights.batching import SampleBatch
from streams.insights.board import Windows
from streams.insights.samples import NodeSample, Tick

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
