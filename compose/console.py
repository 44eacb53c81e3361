"""``python -m compose.console [OPTION...]``: ``headwater console``, with a random token if none is
set. A container's console listens beyond loopback, so it needs one.
"""

from __future__ import annotations

import os
import secrets
import sys

from headwater.console.access import TOKEN_VARIABLE


def run_with_token(variable: str, *words: str) -> None:
    """Become a command. Only a token that is made here is logged."""
    if not os.environ.get(variable, "").strip():
        os.environ[variable] = token = secrets.token_hex(16)
        sys.stderr.write(f"{variable} is not set; the token until the next start: {token}\n")
    os.execvp("headwater", ["headwater", "-v", *words])


if __name__ == "__main__":
    run_with_token(TOKEN_VARIABLE, "console", *sys.argv[1:])
