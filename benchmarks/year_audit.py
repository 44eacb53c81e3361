"""``python -m benchmarks.year_audit AGENTS...``: the detector's memory and CPU time while it sweeps
so many sleeping agents.
"""

from __future__ import annotations

import json
import sys

from benchmarks.year_installation import installation

_SECONDS = 30

if __name__ == "__main__":
    with installation() as fleet:
        for size in sorted(map(int, sys.argv[1:])):
            fleet.grow(size, asleep=True)
            found = fleet.side("audit_sweep", seconds=_SECONDS)
            print(json.dumps({"agents": size, **found}), flush=True)
