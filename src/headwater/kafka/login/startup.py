"""Creates clients that log in with a token, without waiting a second for each.

With ``oauth_cb``, confluent-kafka's constructors end in a loop that sleeps for a second until the
callback has set a token. The callback needs the GIL, which the constructor first releases for that
sleep: so once the callback runs, the client is complete. A helper thread does the sleeping.
"""

from __future__ import annotations

import sys
import threading
import time
from queue import SimpleQueue
from typing import Any

import confluent_kafka

from headwater.kafka.login.tokens import BearerToken, TokenSource

# Later releases, and Python without the GIL, wait in the constructor.
_NEWEST_TESTED = (2, 17)
# The constructor destroys a client whose token was refused, as an expired one is.
_LEAST_LIFETIME_S = 3.0


def with_tokens(kind: Any, properties: dict[str, Any], source: TokenSource, logger: Any) -> Any:
    """A client of the class ``kind`` that gets its tokens from ``source``."""
    source.token()  # librdkafka would report a failure after 10 s, and without its reason
    outcomes: SimpleQueue[Exception | None] = SimpleQueue()

    def callback(_: str | None) -> BearerToken:
        token = source.token()
        if outcomes.empty() and token.expires_s - time.time() > _LEAST_LIFETIME_S:
            outcomes.put(None)
        return token

    own = {k: v for k, v in properties.items() if not k.startswith("sasl.oauthbearer.")}
    own["oauth_cb"] = callback
    if not _can_skip_sleep(kind):
        return kind(own, logger=logger)
    client = kind.__new__(kind)
    # Not a daemon: the client must be destroyed before the process unloads its libraries.
    arguments = (client, own, logger, outcomes)
    threading.Thread(
        target=_construct, args=arguments, name="headwater-login", daemon=False
    ).start()
    if (error := outcomes.get()) is not None:
        raise error
    return client


def _construct(
    client: Any, properties: dict[str, Any], logger: Any, outcomes: SimpleQueue[Exception | None]
) -> None:
    try:
        client.__init__(properties, logger=logger)
    except Exception as error:  # noqa: BLE001 - raised in the caller's thread
        outcomes.put(error)
    else:
        outcomes.put(None)


def _can_skip_sleep(kind: Any) -> bool:
    # A tracing library's subclass is not complete until its own constructor has returned.
    defining = next(base for base in kind.__mro__ if "__init__" in vars(base))
    if not defining.__module__.startswith(("cimpl", "confluent_kafka")):
        return False
    release = tuple(int(part) for part in str(confluent_kafka.__version__).split(".")[:2])
    has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
    exiting = not threading.main_thread().is_alive()
    return release <= _NEWEST_TESTED and has_gil and not exiting
