"""The check for green threads, on which a client cannot run."""

from __future__ import annotations

import sys

from headwater.errors import ConfigError

_PATCHERS = (
    ("gevent.monkey", "is_module_patched", "threading"),
    ("eventlet.patcher", "is_monkey_patched", "thread"),
)


def check_real_threads() -> None:
    """Raise :class:`ConfigError` if threads are greenlets. librdkafka waits in C without yielding,
    so the first background loop would block the process for ever.
    """
    for module, is_patched, threads in _PATCHERS:
        if module in sys.modules and getattr(sys.modules[module], is_patched)(threads):
            raise ConfigError(
                f"{module.partition('.')[0]} has replaced this process's threads, and Headwater "
                "needs real ones for its heartbeats; use threads or asyncio "
                "(gunicorn --worker-class gthread, celery --pool threads)"
            )
