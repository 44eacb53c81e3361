"""Misspelt variables are refused, and those of other programs are not."""

import re
import traceback
from pathlib import Path

import pytest

from headwater import Config, ConfigError
from headwater.config import Settings
from headwater.config.sources import stored_settings
from headwater.tiers import open_tier

SECRET = "the-secret-value"
SERVERS = {"HEADWATER_BOOTSTRAP_SERVERS": "none:1"}
ROOT = Path(__file__).parents[3]
KEY_NAMES = [
    *("ENCRYPTION_KEYS", "ENCRYPTON_KEY", "ENCYRPTION_KEY", "ENCRYPTIONKEY", "ENCRYPT_KEY"),
    *("ENCRYPTION", "ENCRYPTION_KEY_FILE", "ENCRYPTION_MASTER_KEY", "KEY_ENCRYPTION", "ENC_KEY"),
    *("MASTER_KEY", "KEY", "KEY_FILE", "_ENCRYPTION_KEY", "ENCRYPTION-KEY", "ENCRYPTION_KEY "),
    f"ENCRYPTION_KEY: {SECRET}",
]
PREFIXES = [
    *("HEADWATERS_", "HEADWATR_", "HAEDWATER_", "HEADWATTER_", "HEAD_WATER_", "HEADWATER"),
    *("HEADWATER.", "Headwater_", " HEADWATER_", "\ufeffHEADWATER_"),
]
MEANT = {
    **{f"HEADWATER_{name}": "ENCRYPTION_KEY" for name in KEY_NAMES},
    **{f"{prefix}ENCRYPTION_KEY": "ENCRYPTION_KEY" for prefix in PREFIXES},
    "HEADWATERKEY": "ENCRYPTION_KEY",
    "headwater_encryption_key": "ENCRYPTION_KEY",
    "HEADWATERS_ENCRYPTION_KEYS": "ENCRYPTION_KEY",
    "HEADWATER_SLACK_WEBHOK": "SLACK_WEBHOOK",
    "HEADWATER_webhook": "WEBHOOK",
    "HEADWATER_METRIC_LISTEN": "METRICS_LISTEN",
    "HEADWATER_CONSOLE_TOKN": "CONSOLE_TOKEN",
    "HEADWATER_WEB_TOKENS": "WEB_TOKEN",
    "HEADWATER_CONFIG_FILE": "CONFIG",
    "HEADWATER_BACKUP_URL": "BACKUP",
    "HEADWATER_KEEP_FINISHED": "FINISHED_KEEP",
    "HEADWATER_CHECKPOINT_KEEP": "CHECKPOINTS_KEEP",
    "HEADWATER_KAKFA_SSL_CA_PEM": "KAFKA_SSL_CA_PEM",
    "HEADWATER_SECURITY_PROTOCOL": "KAFKA_SECURITY_PROTOCOL",
    "HEADWATER_TOPIC_PREFIX": "PREFIX",
}


@pytest.mark.parametrize("variable", MEANT)
def test_a_misspelt_variable_is_refused_without_its_value(variable):
    for _ in range(2):
        with pytest.raises(ConfigError, match=rf"mean HEADWATER_{MEANT[variable]}\?") as caught:
            Config.load({**SERVERS, variable: SECRET})
        assert SECRET not in "".join(traceback.format_exception(caught.value))
    Config.load({**SERVERS, variable: ""})


def test_a_tier_stores_nothing_with_a_misspelt_key(monkeypatch):
    monkeypatch.setenv("HEADWATER_ENCRYPTION_KEYS", SECRET)
    with pytest.raises(ConfigError, match="HEADWATER_ENCRYPTION_KEYS"):
        open_tier("memory:")


@pytest.mark.parametrize(
    "service", ["", "CONSOLE_", "KAFKA_", "KAFKA_1_", "BACKUP_", "WEB_", "TOPICS_", "CHECKPOINTS_"]
)
def test_the_variables_of_service_links_are_ignored(service):
    names = [
        *("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT", "PORT_8080_TCP"),
        *("PORT_8080_TCP_ADDR", "PORT_53_UDP_PROTO", "NAME", "ENV_HEADWATER_ENCRYPTION_KEY"),
    ]
    links = {f"HEADWATER_{service}{name}": "/shop/headwater" for name in names}
    assert Config.load(SERVERS | links) == Config.load(SERVERS)


def test_the_variables_of_other_programs_are_ignored():
    names = [
        *("ENCRYPTION_KEY", "HEADER_PREFIX", "HEADWAY_ENCRYPTION_KEY", "TF_VAR_headwater_prefix"),
        *("_HEADWATER_PREFIX", "HEADWATER", "HEADWATER_OF_MY_APP", "HEADWATER_API_KEY"),
        *("HEADWATER_VERSION", "HEADWATER_URL", "HEADWATER_HOME", "HEADWATER_LOG_LEVEL"),
    ]
    assert Config.load(SERVERS | dict.fromkeys(names, "1")) == Config.load(SERVERS)


@pytest.mark.parametrize(
    ("former", "remedy"),
    [
        ("CHECKPOINT_TRIGGER", "HEADWATER_CHECKPOINTS_TRIGGER"),
        ("CHECKPOINT_INTERVAL", "HEADWATER_CHECKPOINTS_INTERVAL"),
        ("CHECKPOINT_STEPS", "HEADWATER_CHECKPOINTS_EVERY_STEPS"),
        ("MAX_CHANGE_BYTES", "was removed; unset it"),
    ],
)
def test_a_former_variable_is_refused(former, remedy):
    with pytest.raises(ConfigError, match=f"HEADWATER_{former}.*{remedy}"):
        Config.load(SERVERS | {f"HEADWATER_{former}": "2048"})


@pytest.mark.parametrize("setting", [{"max_change_bytes": 2048}, {"max_state_bytes": "81MiB"}])
def test_a_former_setting_is_refused(setting):
    with pytest.raises(ConfigError, match=next(iter(setting))):
        Config.load(SERVERS, **setting)


def test_no_variable_of_this_project_is_refused():
    folders = "src consumers streams compose examples benchmarks tests tools docs .ci .github"
    files = [ROOT / "dev", *(each for name in folders.split() for each in (ROOT / name).rglob("*"))]
    used = {
        name.decode()
        for file in files
        if file.suffix in ("", ".py", ".md", ".yaml", ".yml", ".example") and file.is_file()
        if file != Path(__file__)
        for name in re.findall(rb"\bHEADWATER_\w*[A-Z]\b", file.read_bytes())
    }
    # HEADWATER_BOOTSTRAP is the beginning of a name, and the other one would be read as a path.
    used -= {"HEADWATER_BOOTSTRAP", "HEADWATER_CONFIG"}
    # These are named only to be refused.
    used -= {f"HEADWATER_{name}" for name in (*KEY_NAMES, "MAX_CHANGE_BYTES")}
    assert "HEADWATER_CRASH_AT" in used
    stored_settings(dict.fromkeys(used, "1"), Settings.__annotations__)
