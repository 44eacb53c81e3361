"""Text files as editors and shells save them. No error shows their content."""

from __future__ import annotations

import json
import math
import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from headwater.errors import ConfigError


def read_text(path: Path, max_bytes: float = math.inf, errors: str = "strict") -> str:
    """The text of a file in UTF-8, UTF-16 or UTF-32, without a byte order mark and with Unix line
    ends. Raises :class:`OSError`, or a :class:`ConfigError` to which the caller adds the path.
    """
    try:
        with path.open("rb") as file:
            data = read_limited(file, max_bytes)
        text = data.decode(json.detect_encoding(data), errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"line {line} is not {error.encoding}; save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_limited(file: BinaryIO, max_bytes: float) -> bytearray:
    """All of a stream. :class:`ConfigError` as soon as it is known to have over ``max_bytes``."""
    data, size_bytes = bytearray(), 0
    with suppress(OSError):  # a stream in memory
        size_bytes = os.fstat(file.fileno()).st_size  # 0 for a pipe
    while max(size_bytes, len(data)) <= max_bytes:
        if not (chunk := file.read(1 << 20)):
            return data
        data += chunk
    raise ConfigError(f"it is larger than the limit of {max_bytes:,} bytes")
