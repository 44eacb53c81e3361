"""``python -m compose.web APP [OPTION...]``: ``headwater web``, with a random token if none is
set. In a container it listens beyond loopback, so it needs one.
"""

import os
import secrets
import sys

from headwater.cli.run.web import TOKEN_VARIABLE

if __name__ == "__main__":
    if not os.environ.get(TOKEN_VARIABLE, "").strip():
        os.environ[TOKEN_VARIABLE] = token = secrets.token_hex(16)
        sys.stderr.write(f"{TOKEN_VARIABLE} is not set; the token until the next start: {token}\n")
    os.execvp("headwater", ["headwater", "-v", "web", *sys.argv[1:]])
