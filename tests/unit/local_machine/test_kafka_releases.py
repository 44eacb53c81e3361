"""Which release of Kafka a local cluster runs, and where it keeps its data."""

import pytest
from click.testing import CliRunner

from headwater.cli.run.local import kafka
from headwater.errors import LocalKafkaError
from headwater.local import VERSION, VERSIONS, data_dir
from headwater.local.jars import locked_jars
from headwater.local_machine.kafka_releases import choose_version


def test_existing_data_is_upgraded_to_another_series_only_on_request(monkeypatch):
    monkeypatch.setenv("HEADWATER_LOCAL_KAFKA_VERSION", "3.9")
    assert choose_version() == "3.9.2"
    assert choose_version(stored="3.5.1") == "3.5.2"
    assert choose_version("4.3", stored="3.5.2") == VERSION


def test_another_version_is_refused():
    with pytest.raises(LocalKafkaError, match=r"one of 4\.3, 3\.9, 3\.5, not '2\.8'"):
        choose_version("2.8")
    assert CliRunner().invoke(kafka, ["start", "--version", "2.8"]).exit_code == 2


def test_each_release_has_its_jars_and_its_directory():
    assert len({data_dir(1, version) for version in VERSIONS}) == len(VERSIONS)
    for version in VERSIONS:
        assert f"kafka_2.13-{version}.jar" in {jar.name for jar in locked_jars(version)}
