"""The modules of the apps that commands use: loaded at first use, and known to the type checker."""

from typing import TYPE_CHECKING

from headwater.loader import load_app

if TYPE_CHECKING:
    import consumers.backup
    import consumers.backup.app
    import consumers.detectors.app
    import consumers.retention
    import consumers.retention.app
    import consumers.strategies.app
    import consumers.strategies.notifiers
    import streams.insights.board
    import streams.insights.supervisor
    import streams.snapshots.app
    import streams.snapshots.reindex
    import streams.snapshots.skip
    import streams.snapshots.strategy

    backup = consumers.backup
    backup_app = consumers.backup.app
    detectors_app = consumers.detectors.app
    insights_board = streams.insights.board
    insights_supervisor = streams.insights.supervisor
    retention = consumers.retention
    retention_app = consumers.retention.app
    snapshots_app = streams.snapshots.app
    snapshots_reindex = streams.snapshots.reindex
    snapshots_skip = streams.snapshots.skip
    snapshots_strategy = streams.snapshots.strategy
    strategies_app = consumers.strategies.app
    strategies_notifiers = consumers.strategies.notifiers
else:
    _FOLDERS = {
        "backup": "consumers",
        "detectors": "consumers",
        "retention": "consumers",
        "strategies": "consumers",
        "insights": "streams",
        "snapshots": "streams",
    }

    def __getattr__(name):
        folder = _FOLDERS.get(name.partition("_")[0])
        if folder is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return load_app(f"{folder}.{name.replace('_', '.', 1)}")
