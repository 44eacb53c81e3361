"""Headwater's own classes that stored data can name, with an instance of each.

Run as a program by release 0.12.0 on Python 3.11, it has printed
``tests/fixtures/classes-0.12.0.json``. That file has the digests of these instances, and the keys
of the two tables. So when a class moves or is renamed, change only the imports.
"""

import json
from datetime import UTC, datetime, timedelta
from pathlib import PurePosixPath

import headwater
from headwater import checking, local, web
from headwater.client.aio import AsyncOpened
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from headwater.consumers import detectors, strategies
from headwater.fleet.records import (
    CommandAgent,
    RecoveryStatus,
    RecoveryStep,
    Route,
    RouteStatus,
    StepState,
)
from headwater.functions.calls import identity
from headwater.functions.children import FailedChild
from headwater.functions.waits import ReceivedMessage
from headwater.lifecycle.repair import Dropped, Reconstructed, Repaired
from headwater.log.checkpoint_markers import CheckpointType
from headwater.log.checkpoints import Checkpoint
from headwater.log.lifecycle.causes import Cause
from headwater.producer.effects.call_errors import dump_error
from headwater.producer.publish.markers import Emergency
from headwater.producer.publish.pending import Settled
from headwater.producer.sessions.restored import Restored
from headwater.producer.sessions.session import Opened
from headwater.recovery.derive import Dependencies, TopicRecord
from headwater.recovery.fallbacks import Attempt
from headwater.recovery.history.snapshots import SnapshotInfo
from headwater.recovery.predict import FleetPrediction, Prediction
from headwater.recovery.rehearse import Rehearsed
from headwater.shared import Resolution, VersionVector
from headwater.state.change_summary import Changes
from headwater.state.compare import Difference, Place
from headwater.state.runtime.ledger import RecordedEffect
from headwater.state.values.objects import name_of
from headwater.streams.snapshots import Decision
from headwater.testing import SentRecord
from headwater.tiers import TierEntry

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)

_MESSAGE = {"id": 1, "topic": "user", "payload": "hi", "key": None, "sender": "u", "sent_at": NOON}
_FAILURE = {
    "failure_id": "f",
    "type": detectors.FailureType.TIMEOUT,
    "severity": detectors.Severity.HIGH,
    "component": "agent:a",
}
# `tests/conftest.py` changes the default of this setting, which 0.12.0 does not have.
_SYNCED = {"disk_sync": True} if hasattr(headwater.Config, "disk_sync") else {}
_OPERATION = checking.Operation(process=1, function="read", invoked=1.0)

INSTANCES = {
    # Values that a function makes or receives.
    "AgentState": headwater.AgentState(agent_id="a", step=3, data={"city": "Bern"}),
    "Done": headwater.Done({"total": 7}),
    "Level": headwater.STRONG,
    "LifeStatus": headwater.LifeStatus.WAITING,
    "Message": headwater.Message(**_MESSAGE),
    "ReceivedMessage": ReceivedMessage(**_MESSAGE),  # what `ctx.receive` returns
    "Source": headwater.Source("orders"),
    "SourceRecord": headwater.SourceRecord(
        topic="orders", partition=0, offset=5, key=b"k", value=1, headers={}, timestamp=NOON
    ),
    "Wait": headwater.Wait(["user"], timedelta(hours=1)),
    # The exact digests of these three name no module. The others have the name of the class.
    "Failed": headwater.Failed("no seats", agent_id="a"),
    "FailedChild": FailedChild("no seats", agent_id="a"),  # what `ctx.gather` returns
    "StoredObject": headwater.StoredObject("billing:Plan", {"price": 9}),
    # Settings.
    "CheckpointPolicies": CheckpointPolicies(),
    "CheckpointPolicy": CheckpointPolicy(every_steps=7),
    "Config": headwater.Config(bootstrap_servers="kafka.invalid:9092", node_id="n", **_SYNCED),
    # Results of a client's methods, and their parts.
    "AsyncOpened": AsyncOpened(agent_id="a", session=None, error=None),
    "Attempt": Attempt(layer="index", version=2, refused=None),
    "Cause": Cause(name="operator"),
    "Changes": Changes(changed_fields=("step",), change_count=1),
    "Checkpoint": Checkpoint(
        checkpoint_id="c",
        agent_id="a",
        type="manual",
        label="audit",
        metadata=b"",
        version=2,
        sequence=3,
        hash=b"h",
        state_hash=None,
        session_id="s",
        request_id=None,
        node_id="n",
        created_at=1,
    ),
    "CheckpointType": CheckpointType.MANUAL,
    "Dependencies": Dependencies(agents={}, topics={}),
    "Difference": Difference(before=1, after=2, places=()),
    "Dropped": Dropped(offset=5, kind="UPDATE", sequence=3, size_bytes=9, created_at=1),
    "Emergency": Emergency(agent_id="a", checkpoint_id="c"),
    "FleetPrediction": FleetPrediction(agents=(), records=2, size_bytes=9, seconds=0.5),
    "Opened": Opened(agent_id="a"),
    "Place": Place(path=("step",), kind="changed", old=1, new=2),
    "Prediction": Prediction(agent_id="a", records=2, size_bytes=9, tail_records=1, seconds=0.5),
    "Reconstructed": Reconstructed(agent_id="a", lost=True),
    "RecordedEffect": RecordedEffect(key="k", name="charge", epoch=1, version=2, began_at=1),
    "Rehearsed": Rehearsed(agent_id="a", from_version=1, version=2, events=1),
    "Repaired": Repaired(agent_id="a", version=2, head=3),
    "Resolution": Resolution("multi-value"),
    # A real `target` cannot be stored, so that the exact digest is then empty.
    "Restored": Restored(agent_id="a", version=3, before=2, target=None),
    "Route": Route(agent_id="a", kind="order", node_id="n"),
    "RouteStatus": RouteStatus.PAUSED,
    "Schedule": headwater.Schedule(
        name="nightly",
        kind="order",
        cron="0 3 * * *",
        zone="UTC",
        task=None,
        labels={},
        missed="skip",
        overlap="skip",
        paused=False,
        status=headwater.LifeStatus.WAITING,
        next_run=NOON,
        last_run=None,
        last_run_id=None,
    ),
    "Settled": Settled(applied=(1,)),
    "SnapshotInfo": SnapshotInfo(
        snapshot_id="s",
        agent_id="a",
        session_id="s",
        kind="full",
        base_id=None,
        version=2,
        status=None,
        step=1,
        created_at=NOON,
        size_bytes=9,
        records=1,
    ),
    "TopicRecord": TopicRecord(partition=0, offset=5, key=None, value=b"v", timestamp_ms=1),
    "Update": headwater.Update(agent_id="a", version=2, patch=[]),
    "VersionVector": VersionVector(counters={"n": 1}),
    # The other public packages.
    "Answer": checking.Answer.YES,
    "Consistency": checking.Consistency.LINEARIZABLE,
    "ConsistencyVerdict": checking.ConsistencyVerdict(answer=checking.Answer.YES),
    "Counterexample": checking.Counterexample(operations=(_OPERATION,)),
    "Operation": _OPERATION,
    "Outcome": checking.Outcome.OK,
    "ExistingKafka": local.ExistingKafka(bootstrap_servers="kafka.invalid:9092"),
    "NodeStatus": local.NodeStatus(id=1, port=9092, pid=None, log=PurePosixPath("log")),
    "Status": local.Status(
        running=False, bootstrap_servers="", kafka="4", data_dir=PurePosixPath("data"), nodes=()
    ),
    "SentRecord": SentRecord(value=b"v", key=None, partition=0, headers=[]),
    "TierEntry": TierEntry(key="k", size_bytes=9),
    "Caller": web.Caller("u"),
    "WebAction": web.WebAction(verb="read"),
    "WebLimits": web.WebLimits(streams=7),
    # For strategies and detectors.
    "Command": strategies.Command(
        command_id="c", node_id="n", kind=strategies.CommandKind.STOP, issued_at=1
    ),
    "CommandAgent": CommandAgent(agent_id="a"),
    "CommandKind": strategies.CommandKind.STOP,
    "Decision": Decision(full=True),
    "FailureEvent": detectors.FailureEvent(
        **_FAILURE, description="late", first_symptom_at=1, detected_at=2, detected_by="n"
    ),
    "FailureType": detectors.FailureType.TIMEOUT,
    "Finding": detectors.Finding(
        type=detectors.FailureType.TIMEOUT,
        component="agent:a",
        mark=(),
        description="late",
        first_symptom_at=1,
    ),
    "RecoveryItem": strategies.RecoveryItem(agent_id="a", ok=True),
    "RecoveryResult": strategies.RecoveryResult(**_FAILURE, started_at=1),
    "RecoveryStatus": RecoveryStatus.SUCCEEDED,
    "RecoveryStep": RecoveryStep(name="move", state=StepState.DONE, began_at=1),
    "Severity": detectors.Severity.HIGH,
    "StepState": StepState.DONE,
    "StrategyResult": strategies.StrategyResult(success=True, message="moved"),
}


def _public_errors():
    found = {"HandedOver": strategies.HandedOver}
    for name in dir(headwater):
        value = getattr(headwater, name)
        is_error = isinstance(value, type) and issubclass(value, Exception)
        if is_error and value.__name__ == name:
            found[name] = value
    return found


ERRORS = _public_errors()


def describe_instance(value, digests_of):
    """The name that is stored with a value, and the two digests of a call that gets it."""
    exact, essence = digests_of([value])
    return {"name": name_of(type(value)), "exact": exact, "essence": essence}


def stored_lineage(cls):
    """The names that are stored with an error: that of its class, and those of its bases."""
    error = cls.__new__(cls)  # the constructors take different arguments
    return json.loads(dump_error(error))["classes"]


if __name__ == "__main__":
    # It was private in 0.12.0.
    digests_of = getattr(identity, "digests_of", None) or identity._digests
    instances = {name: describe_instance(value, digests_of) for name, value in INSTANCES.items()}
    errors = {name: stored_lineage(cls) for name, cls in ERRORS.items()}
    print(json.dumps({"instances": instances, "errors": errors}, indent=1, sort_keys=True))
