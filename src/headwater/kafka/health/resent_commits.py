"""Detection of a commit or abort that librdkafka has sent twice.

It resends the request after a timeout or a disconnect, and its transactions have no epochs of their
own (confluentinc/librdkafka#5423). So the first request, if it was only delayed, would end the
producer's next transaction halfway. Only librdkafka's debug log shows a resend.
"""

from __future__ import annotations

import logging
import re
from typing import Any

from headwater.kafka.health.client_log import ClientLog

# The names of the client's own errors begin with an underscore.
_UNANSWERED = re.compile(r"EndTxn returned (_|REQUEST_TIMED_OUT)")


class EndTxnLog:
    """The logger of one transactional producer, for which it changes the ``properties``."""

    def __init__(self, target: ClientLog, properties: dict[str, Any]) -> None:
        self._target = target
        contexts = properties.get("debug")
        self._level = logging.DEBUG if contexts else logging.INFO
        properties["debug"] = f"{contexts},eos" if contexts else "eos"
        self.was_unanswered = False
        """Whether a request to end a transaction got no answer, and may still arrive."""

    def log(self, level: int, text: str, facility: str, client: str, message: str) -> None:
        """A line of librdkafka's; confluent-kafka calls this."""
        if facility == "ENDTXN" and _UNANSWERED.search(message):
            self.was_unanswered = True
        if level >= self._level:
            self._target.log(level, text, facility, client, message)
