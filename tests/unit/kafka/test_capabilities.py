"""The verdict on a cluster, which is that of the documentation."""

import pytest

from headwater.kafka.capabilities import KINDS, Support, classify
from tests.support.processes import ROOT

OLD = {1: 13, 21: 2, 26: 3}
THREE = OLD | {1: 17, 68: 0}
FOUR = OLD | {1: 17, 68: 1}
MSK = "b-1.x.c2.kafka.eu-west-1.amazonaws.com:9098"


@pytest.mark.parametrize(
    ("host", "cluster_id", "apis", "name"),
    [
        ("kafka", "x", FOUR, "Apache Kafka 4.x"),
        ("kafka", "x", THREE, "Apache Kafka 3.5 to 3.9"),
        ("kafka", "redpanda.1", OLD, "Redpanda"),
        (MSK, "x", THREE, "Amazon MSK"),
        (MSK, "x", OLD, "Apache Kafka before 3.5"),
        ("boot-x.c1.kafka-serverless.eu-west-1.amazonaws.com", "x", OLD, "Amazon MSK Serverless"),
        ("pkc-x.eu-west-1.aws.confluent.cloud:9092", "x", FOUR, "Confluent Cloud"),
        ("X.ServiceBus.windows.net:9093", None, {}, "Azure Event Hubs"),
    ],
)
def test_clusters_are_recognised(host, cluster_id, apis, name):
    assert classify([host], cluster_id, apis).name == name


def test_missing_requests_are_unsupported_and_unknown_ones_are_not():
    lacking = classify(["kafka"], "x", {1: 17, 21: 2})
    assert (lacking.support, lacking.note) == (Support.UNSUPPORTED, "no transactions")
    assert classify(["kafka"], "x", {}).support is Support.UNKNOWN


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_the_documentation_has_the_same_verdict(kind):
    assert f"| {kind.name} | {kind.support} |" in (ROOT / "docs/deployment.md").read_text()
