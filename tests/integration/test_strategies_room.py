"""A takeover onto a real node that is full."""

import pytest

import headwater
from consumers.strategies import NodeFailureStrategy
from headwater.fleet.records import FailureType, RecoveryStatus
from tests.support.clusters import fresh_config
from tests.support.healing import Detector, actions, failure, healing
from tests.support.nodes import nodes_on

pytestmark = [pytest.mark.kafka, pytest.mark.long]


def test_an_agent_resumes_when_the_only_other_node_has_room(headwater_kafka, tmp_path, request):
    config = fresh_config(headwater_kafka, partitions=2, lease="3s")
    with (
        nodes_on(config, tmp_path) as fleet,
        healing(config.with_(node_id="healer"), NodeFailureStrategy(patience_s=2.0)),
        headwater.connect(config) as hw,
    ):
        detector = Detector(config)
        request.addfinalizer(detector.close)
        doomed = fleet.running_node("a")
        fleet.running_node("b", "--max-agents", "1")
        fleet.start("a", "left")
        fleet.start("b", "busy")
        fleet.await_acks(["left", "busy"])
        incarnation = fleet.life("a").incarnation.hex()
        doomed.kill()
        dead = failure(FailureType.NODE_FAILURE, "node:a", incarnation=incarnation)
        detector.report(dead)
        assert "escalated" in actions(config, dead, "escalated")

        hw.stop("busy")
        result = detector.ended(dead, 60)
        assert result.status is RecoveryStatus.SUCCEEDED, result
        assert [item.node_id for item in result.items] == ["b"]
        fleet.await_acks(["left"])
