"""``python -m streams.insights``: runs insights under a supervisor."""

import sys
from functools import partial

from headwater.process.services import run_module

main = partial(run_module, "insights")

if __name__ == "__main__":
    sys.exit(main())
