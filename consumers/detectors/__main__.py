"""``python -m consumers.detectors``: runs the detectors with only the base installation."""

import sys
from functools import partial

from headwater.process.services import run_module

main = partial(run_module, "detector")

if __name__ == "__main__":
    sys.exit(main())
