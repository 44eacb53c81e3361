"""The time of a moved or released backup's last copy is unknown."""

import pytest

from consumers.retention.backup_expiry import finding
from consumers.retention.monitoring import RetentionMetrics
from tests.support.backup import Bench
from tests.support.compaction import Author
from tests.support.rig import Rig

DAY_MS = 86_400_000


@pytest.fixture(params=["moved", "released"])
def bench(request):
    rig, a = Rig(), Author("a")
    bench = Bench(rig)
    bench.restart(days=20_000)
    rig.add(a, a.claim(), a.say("1"))
    bench.copy()
    if request.param == "moved":
        bench.tier.address = "/elsewhere"
    else:
        bench.pins.write(0, None)
    bench.restart(days=0)
    return bench


def test_it_is_copied_again_without_a_false_duration(bench, caplog):
    bench.copy()
    assert "last copy is unknown" in caplog.text and "hours" not in caplog.text
    assert bench.pins.written[-1].complete_at > 19_999 * DAY_MS


def test_retention_waits_for_it_and_an_interrupted_copy_is_repeated(bench, caplog):
    bench.copy(calls=1)
    pin, now_ms = bench.pins.written[-1], 20_001 * DAY_MS
    assert (pin.complete_at, pin.expires_at) == (0, now_ms + 3 * DAY_MS)
    passes = RetentionMetrics()
    passes.succeeded(0, [pin], now_ms)
    assert passes.conditions() == []
    passes.succeeded(0, [pin], now_ms + DAY_MS)
    (stale,) = passes.conditions()
    assert "1970" not in stale.message + finding(pin).description

    bench.restart(days=0.5)
    bench.copy(calls=1)
    assert bench.pins.written[-1] == pin
    caplog.clear()
    bench.copy()
    assert "copying the whole partition again" in caplog.text
