"""Under a control group's limit, a node reports the memory of that whole group."""

from __future__ import annotations

from pathlib import Path

import pytest

from headwater.node.monitoring.resources import ResourceMeter

V2 = {"max": "1000", "current": "950", "stat": "anon 800\ninactive_file 50"}
V1 = {
    "limit_in_bytes": "1000",
    "usage_in_bytes": "950",
    "stat": "inactive_file 1\ntotal_inactive_file 50",
}


def meter_of(group: Path, files: dict[str, str]) -> ResourceMeter:
    for name, text in files.items():
        (group / f"memory.{name}").write_text(f"{text}\n")
    return ResourceMeter(None, group)


@pytest.mark.parametrize("files", [V1, V2], ids=["v1", "v2"])
def test_the_group_counts_without_inactive_files(tmp_path: Path, files: dict[str, str]) -> None:
    meter = meter_of(tmp_path, files)
    found = meter.measure(loop_lag_s=0, broker_rtt_s=None, replicas=0)
    assert (found.memory_bytes, found.memory_limit_bytes, meter.memory_used()) == (900, 1000, 0.9)


@pytest.mark.parametrize(
    "files", [V2 | {"max": "max"}, V1 | {"limit_in_bytes": str(2**63 - 4096)}, {"max": "1000"}]
)
def test_else_the_process_counts(tmp_path: Path, files: dict[str, str]) -> None:
    found = meter_of(tmp_path, files).measure(loop_lag_s=0, broker_rtt_s=None, replicas=0)
    assert found.memory_bytes > 1 << 20
