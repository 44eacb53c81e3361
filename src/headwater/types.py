"""The types that Headwater's calls take and return, for annotations and ``isinstance``.

Import them from here. The modules that define them are internal, and may move.
"""

from headwater.agent.async_transaction import AsyncTransaction
from headwater.agent.change import Change
from headwater.agent.effect_blocks import AsyncEffect, Effect
from headwater.agent.effects import AsyncEffectLedger, EffectLedger
from headwater.agent.notes import Emergency
from headwater.agent.pending import Settled
from headwater.agent.restored import Restored
from headwater.agent.session import Opened
from headwater.agent.transaction import Transaction
from headwater.agent.unclaimed import UnclaimedSession
from headwater.client.aio import AsyncOpened
from headwater.client.connection import Connection
from headwater.client.reads import ReadOptions, ReadResult
from headwater.fleet.records import Route
from headwater.life.repair import Reconstructed, Repaired
from headwater.log.checkpoints import Checkpoint
from headwater.log.notes import CheckpointType
from headwater.node.embedded import EmbeddedNode
from headwater.recovery.derive import Dependencies
from headwater.recovery.layers import Attempt
from headwater.recovery.listing import SnapshotInfo
from headwater.recovery.predict import FleetPrediction, Prediction
from headwater.recovery.rehearse import RecordedEvent, Rehearsed
from headwater.recovery.travel import Moment
from headwater.state.compare import Difference
from headwater.state.draft import StateView
from headwater.state.ledger import RecordedEffect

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
    "StateView",
    "Transaction",
    "UnclaimedSession",
]
