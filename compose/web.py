"""``python -m compose.web APP [OPTION...]``: ``headwater web``, with a random token if none is
set.
"""

import sys

from compose.console import run_with_token
from headwater.cli.web import TOKEN_VARIABLE

if __name__ == "__main__":
    run_with_token(TOKEN_VARIABLE, "web", *sys.argv[1:])
