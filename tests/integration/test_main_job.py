"""The main job on each supported kind of cluster, without settings for it."""

import pytest

from headwater.cli.setup.doctor import diagnose
from headwater.kafka.topics.acls import OPERATOR
from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.main_job import run_main_job
from tests.support.managed import config_on, managed_kafka

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(400)]


@pytest.mark.long
def test_the_main_job(headwater_kafka, tmp_path):
    run_main_job(fresh_config(headwater_kafka, partitions=2), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(("version", "instances"), [("3.9", 2), ("3.5", 2)])
def test_on_kafka_3(version, instances, tmp_path):
    with LocalKafka(version=version, properties={"group.min.session.timeout.ms": "6000"}) as kafka:
        config = fresh_config(kafka, partitions=2)
        found = next(each for each in diagnose(config, OPERATOR) if each.check == "support")
        assert found.details == {"cluster": "Apache Kafka 3.5 to 3.9", "verdict": "run"}
        run_main_job(config, tmp_path, instances=instances)
    assert "changing to the classic" not in (tmp_path / "compactor-1.log").read_text()


@pytest.mark.long
@pytest.mark.parametrize("service", ["confluent", "express", "serverless", "redpanda"])
def test_under_the_limits_of(service, tmp_path):
    with managed_kafka() as kafka:
        run_main_job(config_on(kafka, service, partitions=2), tmp_path)
