"""A rewound source reads all that it had to since the backup, and nothing that was skipped."""

import random
from itertools import pairwise

import pytest

from headwater.kafka.groups.source_consumer import RawRecord
from headwater.kafka.groups.source_lag import GroupOffsets
from headwater.log.messages.source_progress import RecordMark, SourceProgress, progress_id
from headwater.node.sources.source import dead_letter_of
from streams.rebuild.source_rewind import RewoundSource

END = 400


def mark(offset):
    return RecordMark.of(offset, 1000 + offset, None, b"")


def unfinished(progress):
    return {at for at in range(END) if progress.unfinished_between(at, at + 1)}


def history(rng):
    """Each stored progress, with the offsets that its change has skipped."""
    yield (now := SourceProgress(topic_id="t", position=0, reading=1)), set()
    for step in range(20):
        before, to = now, now.position + rng.randint(1, 9)
        if is_skip := rng.random() < 0.25:
            to = rng.randint(now.next_offset, to)
            passed = [mark(to - 1)._replace(earliest_ms=None)] * (to > now.position)
            now = now.reset_to(to, step).advanced(to, marks=passed)
        else:
            stuck = [at for at in sorted(unfinished(now)) if at < to and rng.random() < 0.2]
            now = now.advanced(to, stuck, [mark(at) for at in range(now.position, to)])
        yield now, unfinished(before) - unfinished(now) if is_skip else set()


@pytest.mark.slow
@pytest.mark.parametrize("is_newest_proved", [True, False])
def test_it_returns_to_the_backup_without_the_skips(is_newest_proved):
    for seed in range(40):
        states, skips = zip(*history(rng := random.Random(seed)), strict=True)
        earlier = states[backup := rng.randrange(len(states))]
        newest = states[-1] if is_newest_proved else earlier
        source = RewoundSource(progress_id("K", "orders", 0), earlier, newest, GroupOffsets())
        for before, after in list(pairwise([None, *states]))[rng.choice([0, backup + 1]) :]:
            source.take(after.ops(before))
        letters = {rng.randrange(states[-1].position) for _ in range(9)}
        for at in (*letters, states[-1].position):
            source.take_letter(dead_letter_of(RawRecord("orders", 0, at), "", "it is bad", 1))

        found = SourceProgress.of(source.document())

        assert unfinished(found) == unfinished(earlier) - letters.union(*skips[backup + 1 :]), seed
        assert found.reading == earlier.reading
        again = [at for at in unfinished(found) if at < found.position]
        assert {found.first_reused(mark(at), -1) for at in again} <= {None}, seed


def test_a_replay_from_before_the_backup_continues():
    earlier = SourceProgress(topic_id="t", reading=1).advanced(10, marks=[mark(9)])
    newest = earlier.reset_to(3, 2)
    source = RewoundSource(progress_id("K", "orders", 0), earlier, newest, GroupOffsets())
    source.take(newest.ops(earlier))
    assert source.progress == newest
