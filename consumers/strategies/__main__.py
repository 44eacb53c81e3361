"""``python -m consumers.strategies``: runs the strategies with only the base installation."""

import sys
from functools import partial

from headwater.process.services import run_module

main = partial(run_module, "strategies")

if __name__ == "__main__":
    sys.exit(main())
