"""A real broker that imitates managed services: a topic policy, and only classic groups."""

from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from benchmarks.javac import compiled
from headwater.local import VERSION, LocalKafka, cluster, prepare
from tests.support.clusters import fresh_config

PROPERTIES = {
    "create.topic.policy.class.name": "ServiceLimits",
    "alter.config.policy.class.name": "ServiceLimits",
    "group.coordinator.rebalance.protocols": "classic",
    "group.min.session.timeout.ms": "6000",
    # The defaults of MSK and of MSK Serverless.
    "unclean.leader.election.enable": "true",
    "log.retention.bytes": str(250 << 30),
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "1000",
}


@contextmanager
def managed_kafka(*, limits_changes=True):
    """The broker; see ServiceLimits.java."""
    runtime = prepare(VERSION)
    classes = compiled(Path(__file__).with_name("ServiceLimits.java"), runtime.kafka.classpath)
    runtime = replace(runtime, kafka=replace(runtime.kafka, jars=(*runtime.kafka.jars, classes)))
    properties = {k: v for k, v in PROPERTIES.items() if limits_changes or "alter" not in k}
    with patch.object(cluster, "prepare", return_value=runtime):
        kafka = LocalKafka(version=VERSION, properties=properties).start()
    try:
        yield kafka
    finally:
        kafka.stop()


def config_on(kafka, service, **settings):
    """Settings for new topics, to which the limits of this service apply."""
    config = fresh_config(kafka, **({"partitions": 1} | settings))
    return config.with_(prefix=f"{service}-{config.prefix}")
