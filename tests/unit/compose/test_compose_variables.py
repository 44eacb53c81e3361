"""The variables that Compose gives each container. It resolves them without an engine."""

import json
import shutil
import subprocess

import pytest

from headwater import Config, ConfigError
from tests.support.containers import ROOT, compose_program, isolated

pytestmark = pytest.mark.slow


@pytest.fixture
def variables_of(tmp_path):
    """A function that returns the variables of a service, for a copy of compose.yaml."""
    program, file = compose_program(), shutil.copy(ROOT / "compose/compose.yaml", tmp_path)

    def resolve(service, *options, **shell):
        command = [*isolated(**shell), *program, f"--file={file}", *options]
        printed = subprocess.check_output([*command, "config", "--format=json"])
        variables = json.loads(printed)["services"][service]["environment"]
        return {name: value for name, value in variables.items() if value}

    return resolve


@pytest.mark.parametrize("name", ["ENCYRPTION_KEY", "CHECKPOINT_INTERVAL"])
def test_a_misspelt_or_former_variable_is_refused(variables_of, tmp_path, name):
    (tmp_path / ".env").write_text(f"HEADWATER_{name}=1\n")
    with pytest.raises(ConfigError, match=name):
        Config.load(variables_of("node-1"))


def test_the_shell_overrides_the_file_which_is_optional(variables_of, tmp_path):
    assert Config.load(variables_of("node-1")).prefix == "headwater."
    (tmp_path / ".env").write_text("HEADWATER_PREFIX=file.\nHEADWATER_KAFKA_CLIENT_RACK=a\n")
    config = Config.load(variables_of("node-1", HEADWATER_PREFIX="shell."))
    assert (config.prefix, config.kafka["client.rack"]) == ("shell.", "a")


def test_secrets_and_names_reach_only_the_containers_that_need_them(variables_of, tmp_path):
    names = {"HEADWATER_ENCRYPTION_KEY", "HEADWATER_WEB_TOKEN", "HEADWATER_NODE_ID"}
    (tmp_path / ".env").write_text("".join(f"{name}=1\n" for name in names))
    assert names & variables_of("kafka-1").keys() == set()
    assert names & variables_of("node-1").keys() == {"HEADWATER_ENCRYPTION_KEY"}
    assert names & variables_of("web").keys() == names - {"HEADWATER_NODE_ID"}


def test_a_second_fleet_has_none_of_the_settings_of_the_first(variables_of, tmp_path):
    (tmp_path / ".env").write_text("HEADWATER_PREFIX=first.\nHEADWATER_KAFKA_CLIENT_RACK=a\n")
    (second := tmp_path / "second.env").write_text("ENV_FILE=second.env\n")
    config = Config.load(variables_of("node-1", f"--env-file={second}"))
    assert (config.prefix, config.kafka) == ("headwater.", {})
