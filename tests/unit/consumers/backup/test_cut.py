"""The cut of the log at which a backup is restored."""

import random

import pytest

from consumers.backup.cut import RecentEvent, choose_cut

PARTITIONS = 3


def history(rng, skew_ms):
    """Writers that wait for each write, and sometimes for another writer's. Returns each record
    with its time of arrival and the record before it.
    """
    written = []
    for writer in range(4):
        now, cause, error = rng.uniform(0, 3), None, rng.uniform(-skew_ms, skew_ms)
        for number in range(12):
            keys = rng.sample(range(6), rng.choice([1, 1, 2, 3]))
            transaction = (writer, number) if len(keys) > 1 else None
            group = [
                {"arrives": now + rng.uniform(0.1, 3), "stamp": int(now + error) + 1000}
                | {"key": bytes([writer, key]), "partition": key % PARTITIONS}
                | {"transaction": transaction, "cause": cause}
                for key in keys
            ]
            now, cause = max(each["arrives"] for each in group) + 0.1, group[0]
            written += [each.update(decided=now) or each for each in group]
    logs = [[] for _ in range(PARTITIONS)]
    for each in sorted(written, key=lambda each: each["arrives"]):
        each["offset"] = len(logs[each["partition"]])
        logs[each["partition"]].append(each)
    return logs


@pytest.mark.parametrize("skew_ms", [0, 500])
def test_no_transaction_is_divided_and_with_equal_clocks_no_cause_is_missing(skew_ms):
    for seed in range(300):
        logs = history(rng := random.Random(seed), skew_ms)
        readings = iter(sorted(rng.uniform(3, 15) for _ in range(3 * PARTITIONS)))

        def ends(field, later=0, logs=logs, readings=readings):
            times = [next(readings) + later for _ in logs]
            return [
                next((each["offset"] for each in log if each[field] > at), len(log))
                for log, at in zip(logs, times, strict=True)
            ]

        stable, low, high = ends("decided"), ends("arrives"), ends("arrives", later=2)
        events = [
            RecentEvent(p, each["offset"], each["stamp"], each["key"], each["transaction"])
            for p, log in enumerate(logs)
            for each in log[stable[p] :]
        ]
        cut = choose_cut(events, low, high)

        def is_in(each, cut=cut):
            p, offset = each["partition"], each["offset"]
            return offset < cut.ends[p] and offset not in cut.dropped[p]

        verdicts, behind = {}, set()
        for each in (each for log in logs for each in log):
            if each["transaction"]:
                assert verdicts.setdefault(each["transaction"], is_in(each)) == is_in(each), seed
                assert not (is_in(each) and each["key"] in behind), seed
            behind |= set() if is_in(each) else {each["key"]}
            if not skew_ms and is_in(each) and each["cause"]:
                assert is_in(each["cause"]), seed


def test_a_cause_that_a_record_names_is_included_although_its_clock_is_ahead():
    cause, effect = RecentEvent(0, 0, 900, b"a"), RecentEvent(1, 0, 5, b"b", past=((0, 1),))
    assert choose_cut([cause, effect], [0, 1], [1, 1]).ends == [1, 1]
