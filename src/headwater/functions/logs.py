"""``ctx.log``: a logger that does not repeat its lines in a rerun."""

from __future__ import annotations

import logging
from collections.abc import MutableMapping
from typing import Any

from headwater.functions.records import UnusedRecords


class TurnLogger(logging.LoggerAdapter[logging.Logger]):
    """For one run. Its records have the attribute ``agent_id``."""

    def __init__(self, agent_id: str, unused: UnusedRecords) -> None:
        super().__init__(logging.getLogger("headwater.function"))
        self._agent_id, self._unused = agent_id, unused

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, Any]:
        """Add the agent to the caller's own ``extra``."""
        return msg, {**kwargs, "extra": {"agent_id": self._agent_id, **(kwargs.get("extra") or {})}}

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        """False while an earlier run has been past the running line."""
        return not self._unused.is_repeating and super().isEnabledFor(level)
