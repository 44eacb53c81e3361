"""The modules of the apps that commands use: loaded at first use, and known to the type checker."""

from typing import TYPE_CHECKING

from headwater.loader import load_app

if TYPE_CHECKING:
    import consumers.backup
    import consumers.retention
    import consumers.retention.app
    import consumers.strategies.alerts.notifiers
    import streams.feed.app
    import streams.feed.rows
    import streams.rebuild
    import streams.snapshots.index.reindex
    import streams.snapshots.skip
    import streams.snapshots.strategy

    backup = consumers.backup
    feed_app = streams.feed.app
    feed_rows = streams.feed.rows
    rebuild = streams.rebuild
    retention = consumers.retention
    retention_app = consumers.retention.app
    snapshots_reindex = streams.snapshots.index.reindex
    snapshots_skip = streams.snapshots.skip
    snapshots_strategy = streams.snapshots.strategy
    strategies_notifiers = consumers.strategies.alerts.notifiers
else:
    _MODULES = {
        "backup": "consumers.backup",
        "feed_app": "streams.feed.app",
        "feed_rows": "streams.feed.rows",
        "rebuild": "streams.rebuild",
        "retention": "consumers.retention",
        "retention_app": "consumers.retention.app",
        "snapshots_reindex": "streams.snapshots.index.reindex",
        "snapshots_skip": "streams.snapshots.skip",
        "snapshots_strategy": "streams.snapshots.strategy",
        "strategies_notifiers": "consumers.strategies.alerts.notifiers",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return load_app(_MODULES[name])
