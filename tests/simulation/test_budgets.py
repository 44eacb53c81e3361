"""Budgets for what Headwater asks of Kafka. `costs.py` counts it on the simulator."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

BUDGETS = """
                  | records | kB written | requests | kB read | services' requests | services' kB
idle minute       |   600.0 |       55.7 |   1530.0 |    55.7 |             3776.0 |        178.9
life              |    26.3 |       25.1 |     15.7 |    32.9 |               15.3 |         45.5
life, three nodes |    26.5 |       25.1 |     29.5 |    44.8 |               20.0 |        156.0
intake record     |    19.3 |       10.6 |     16.3 |    11.3 |               16.8 |         26.8
takeover          |     9.5 |        2.5 |     39.1 |    57.0 |               28.9 |        192.7
cancellation      |     inf |        inf |      4.3 |     inf |                inf |          inf
expiry            |     inf |        inf |      7.5 |    67.6 |                inf |          inf
"""
"""Counts as last measured. `requests` and `kB read` are those of nodes and clients. `inf` is for
counts that mostly depend on what the audit and the compactor happen to do at that time. The
audit reads all small partitions at once, which falls into "three nodes" or "takeover"."""
MOST_REQUESTS_OF_EXPIRY = 15
MARGINS = {"records": 1.03, "kB written": 1.05, "services' kB": 1.35}
OTHER_MARGIN = 1.15
"""Any change of the code gives another schedule, and so other batches."""
SEEDS = "1", "2", "3"
"""If the first schedule exceeds a budget, the median of all decides. A single one can be unlucky: a
reader polls for a commit marker that the simulator delays, or a batch of starts is split in two."""

(_, *MEASURES), *ROWS = (
    [cell.strip() for cell in line.split("|")] for line in BUDGETS.strip("\n").splitlines()
)


def total(costs, case, measure):
    return sum(costs[case][measure].values())


def overruns(costs):
    requests = total(costs, "expiry", "requests") + total(costs, "expiry", "services' requests")
    if requests > MOST_REQUESTS_OF_EXPIRY:
        yield f"expiry: {requests:.1f} requests in all processes"
    for case, *budgets in ROWS:
        for measure, budget in zip(MEASURES, map(float, budgets), strict=True):
            if (found := total(costs, case, measure)) > budget * MARGINS.get(measure, OTHER_MARGIN):
                parts = sorted(costs[case][measure].items(), key=lambda part: -part[1])
                listed = ", ".join(f"{name} {count:g}" for name, count in parts)
                yield f"{case}: {measure} grew from {budget:g} to {found:.1f}: {listed}"


def table(costs):
    lines = [" | ".join([" " * 17, *MEASURES])]
    for case, *budgets in ROWS:
        cells = (
            (budget if budget == "inf" else f"{total(costs, case, each):.1f}").rjust(len(each))
            for each, budget in zip(MEASURES, budgets, strict=True)
        )
        lines.append(" | ".join([case.ljust(17), *cells]))
    return "\n".join(lines)


def measured(seed, folder):
    command = [sys.executable, "-m", "tests.simulation.costs", seed]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("HEADWATER_")}
    environment["XDG_DATA_HOME"] = str(folder / seed)
    return json.loads(
        subprocess.check_output(command, cwd=Path(__file__).parents[2], env=environment)
    )


def medians(runs):
    """For each case and measure, the counts of the run with the middle total."""
    return {
        case: {
            measure: sorted(runs, key=lambda run: total(run, case, measure))[1][case][measure]
            for measure in MEASURES
        }
        for case, *_ in ROWS
    }


@pytest.mark.timeout(720)
def test_counts_are_within_their_budgets(tmp_path):
    costs = measured(SEEDS[0], tmp_path)
    if any(overruns(costs)):
        costs = medians([costs, *(measured(seed, tmp_path) for seed in SEEDS[1:])])
    print(f"\nTo accept the present counts, make this the table BUDGETS:\n{table(costs)}")
    grown = list(overruns(costs))
    assert not grown, "\n".join(grown)
