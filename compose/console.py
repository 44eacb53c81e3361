"""``python -m compose.console [OPTION...]``: ``headwater console``, with a random token if none is
set. A container's console listens beyond loopback, so it needs one.
"""

from __future__ import annotations

import os
import secrets
import sys

from headwater.console.access import TOKEN_VARIABLE


def main(options: list[str]) -> None:
    """Become the console. Only a token that is made here is logged."""
    if not os.environ.get(TOKEN_VARIABLE, "").strip():
        os.environ[TOKEN_VARIABLE] = token = secrets.token_hex(16)
        sys.stderr.write(f"{TOKEN_VARIABLE} is not set; the token until the next start: {token}\n")
    os.execvp("headwater", ["headwater", "-v", "console", *options])


if __name__ == "__main__":
    main(sys.argv[1:])
