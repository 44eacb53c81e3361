"""What the workers of the benchmark `intake` share, in any environment."""

from __future__ import annotations

import os
import time
from functools import cache

from benchmarks.engine_app import SETTINGS

TICKETS, RESULTS = "tickets", "results"
PERMITS, CALL_S = 5, 0.2


async def classify(ticket: dict[str, str]) -> str:
    """The recorded call of each record, which returns at once."""
    note_call(ticket["id"], time.monotonic())
    return ticket["text"][:100]


def note_call(ticket_id: str, began_s: float) -> None:
    """Append a call that ends now to the file from which the benchmark learns of it."""
    os.write(_calls(), f"{ticket_id} {began_s} {time.monotonic()}\n".encode())


@cache
def _calls() -> int:
    return os.open(SETTINGS["calls"], os.O_WRONLY | os.O_APPEND)
