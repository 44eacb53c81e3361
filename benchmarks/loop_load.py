"""The model and the sizes of the benchmark `loop`, for every engine's environment."""

from __future__ import annotations

import asyncio
import random
from typing import Any

CALLS_PER_WAIT = 10
WAIT_S = 0.1
PATIENCE_S = 600
_REPLY_BYTES = 6700
_WORDS = [f"{n:x}" for n in random.Random(1).choices(range(1 << 24), k=4000)]
_TEXT = " ".join(random.Random(2).choices(_WORDS, k=400_000))


async def ask_model(conversation: list[dict[str, Any]]) -> dict[str, Any]:
    """Replies with 6.7 KB that no earlier reply of the conversation had."""
    await asyncio.sleep(0)
    start = len(conversation) * _REPLY_BYTES
    return {"role": "assistant", "content": _TEXT[start : start + _REPLY_BYTES]}


def check_size(size: int, calls: int) -> None:
    """Raise unless a turn has returned the length of its whole conversation."""
    if size != calls * _REPLY_BYTES:
        raise RuntimeError(f"a turn of {calls} calls ended with {size} characters")
