"""The types that Headwater's calls take and return, for annotations and ``isinstance``.

Import them from here. The modules that define them are internal, and may move.
"""

from headwater.client.aio import AsyncOpened
from headwater.client.connection import Connection
from headwater.client.reads import ReadOptions, ReadResult
from headwater.fleet.records import Route
from headwater.lifecycle.repair import Reconstructed, Repaired
from headwater.log.checkpoint_markers import CheckpointType
from headwater.log.checkpoints import Checkpoint
from headwater.node.embedded import EmbeddedNode
from headwater.producer.effects.blocks import AsyncEffect, Effect
from headwater.producer.effects.ledger import AsyncEffectLedger, EffectLedger
from headwater.producer.publish.markers import Emergency
from headwater.producer.publish.pending import Settled
from headwater.producer.sessions.change import Change
from headwater.producer.sessions.restored import Restored
from headwater.producer.sessions.session import Opened
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.transactions.async_transaction import AsyncTransaction
from headwater.producer.transactions.transaction import Transaction
from headwater.recovery.derive import Dependencies
from headwater.recovery.fallbacks import Attempt
from headwater.recovery.history.snapshots import SnapshotInfo
from headwater.recovery.history.time_travel import Moment
from headwater.recovery.predict import FleetPrediction, Prediction
from headwater.recovery.rehearse import RecordedEvent, Rehearsed
from headwater.recovery.state_stream.items import StateItem
from headwater.state.compare import Difference
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.ledger import RecordedEffect

__all__ = [
    "AsyncEffect",
    "AsyncEffectLedger",
    "AsyncOpened",
    "AsyncTransaction",
    "Attempt",
    "Change",
    "Checkpoint",
    "CheckpointType",
    "Connection",
    "Dependencies",
    "Difference",
    "Effect",
    "EffectLedger",
    "EmbeddedNode",
    "Emergency",
    "FleetPrediction",
    "Moment",
    "Opened",
    "Prediction",
    "ReadOptions",
    "ReadResult",
    "Reconstructed",
    "RecordedEffect",
    "RecordedEvent",
    "Rehearsed",
    "Repaired",
    "Restored",
    "Route",
    "Settled",
    "SnapshotInfo",
    "StateItem",
    "StateView",
    "Transaction",
    "UnclaimedSession",
]
