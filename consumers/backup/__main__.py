"""``python -m consumers.backup``: runs the backup. Needs only the base installation."""

import sys
from functools import partial

from headwater.process.services import run_module

main = partial(run_module, "backup")

if __name__ == "__main__":
    sys.exit(main())
