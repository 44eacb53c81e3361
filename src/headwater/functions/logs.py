"""``ctx.log``: a logger that does not repeat its lines in a rerun."""

from __future__ import annotations

import logging
from collections.abc import MutableMapping
from typing import Any

from headwater.agent.effect_blocks import running_call
from headwater.functions.replay import Replay
from headwater.text import FUNCTION_LOG
from headwater.threads import current_caller


class TurnLogger(logging.LoggerAdapter[logging.Logger]):
    """For one run. Its records have the attribute ``agent_id``."""

    def __init__(self, replay: Replay) -> None:
        super().__init__(logging.getLogger(FUNCTION_LOG))
        self._replay = replay

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, Any]:
        """Add the agent to the caller's own ``extra``."""
        extra = {"agent_id": self._replay.session.agent_id, **(kwargs.get("extra") or {})}
        return msg, {**kwargs, "extra": extra}

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        """False while an earlier run has been past the running line, and while this one unwinds
        through its ``finally`` blocks, as it does at each wait.
        """
        replay = self._replay
        is_repeating = replay.unused.is_repeating(in_main=current_caller() is replay.main)
        is_silent = replay.is_dry_run or is_repeating or replay.halt is not None
        return bool(running_call.get() or not is_silent) and super().isEnabledFor(level)
