"""``python -m streams.snapshots``: runs the compactor. Needs only the base installation."""

import sys
from functools import partial

from headwater.process.services import run_module

main = partial(run_module, "compactor")

if __name__ == "__main__":
    sys.exit(main())
