"""Configuration: layers, conversions, secrets."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from headwater import Config
from headwater.config import Profile
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.errors import ConfigError
from headwater.kafka import clients


def test_environment_overrides_file_and_arguments_override_both(tmp_path: Path) -> None:
    """File, then environment, then arguments; librdkafka's properties are merged."""
    file = tmp_path / "headwater.toml"
    file.write_text(
        'bootstrap_servers = "file:1"\nprefix = "f."\nsend_timeout = 7\n'
        '[kafka]\n"security.protocol" = "SSL"\n"sasl.username" = "file"\n'
    )
    config = Config.load(
        {
            "HEADWATER_CONFIG": str(file),
            "HEADWATER_BOOTSTRAP_SERVERS": "env:1",
            "HEADWATER_MAX_STATE_BYTES": "5000",
            "HEADWATER_KAFKA_SASL_USERNAME": "env",
            "HEADWATER_KAFKA_HEAP_MB": "300",  # of a local Kafka
        },
        prefix="arg.",
    )
    assert (config.bootstrap_servers, config.prefix) == ("env:1", "arg.")
    assert config.send_timeout == timedelta(seconds=7)
    assert config.max_state_bytes == 5000
    assert config.kafka == {"security.protocol": "SSL", "sasl.username": "env"}


@pytest.mark.parametrize(
    ("environ", "says"),
    [
        ({"HEADWATER_PROFILE": "warp"}, "profile"),
        ({"HEADWATER_PARTITIONS": "many"}, "partitions"),
        ({"HEADWATER_PARTITIONS": "0"}, "partitions"),
        ({"HEADWATER_SEND_TIMEOUT": "-1"}, "send_timeout"),
        ({"HEADWATER_CONFIG": "/nowhere/headwater.toml"}, "headwater.toml"),
        ({"HEADWATER_CREATE_TOPICS": "perhaps"}, "create_topics"),
        ({"HEADWATER_HEARTBEAT": "0.05"}, r"heartbeat must be at least 0\.1 s, not 0\.05 s"),
        ({"HEADWATER_HEARTBEAT": "0"}, r"heartbeat must be at least 0\.1 s, not 0 s"),
        ({"HEADWATER_LEASE": "inf"}, "lease: 'inf' is no duration"),
        ({"HEADWATER_HEARTBEAT": "2"}, r"lease \(3 s\) must be at least 3 times .*lease to 6"),
        ({"HEADWATER_LEASE": "1"}, r"lease \(1 s\) must be at least 3 times heartbeat \(1 s\)"),
        ({"HEADWATER_LEASE": "61"}, "lease must be at most 60 s, not 61 s"),
        ({"HEADWATER_SNAPSHOTS_KEEP": "a day"}, "snapshots_keep: 'a day' is no duration"),
        ({"HEADWATER_SNAPSHOTS_LISTED": "0"}, "snapshots_listed must be at least 1"),
        ({"HEADWATER_CHECKPOINTS_KEEP": "week"}, r"\[checkpoints\] keep: 'week' is no duration"),
        ({"HEADWATER_CHECKPOINTS_MAX_KEPT": "0"}, r"\[checkpoints\] max_kept must be at least 1"),
        (
            {"HEADWATER_CHECKPOINTS_STEPS": "5"},
            "unknown settings steps; there are enabled, trigger",
        ),
    ],
)
def test_a_wrong_setting_is_named(environ: dict[str, str], says: str) -> None:
    """The message says which setting is wrong."""
    with pytest.raises(ConfigError, match=says):
        Config.load({"HEADWATER_BOOTSTRAP_SERVERS": "x:1", **environ})


def test_heartbeat_and_lease_override_those_of_the_profile() -> None:
    environ = {"HEADWATER_BOOTSTRAP_SERVERS": "x:1", "HEADWATER_LEASE": "30"}
    config = Config.load(environ, heartbeat=timedelta(seconds=10))
    assert config.timing == Profile(heartbeat=timedelta(seconds=10), lease=timedelta(seconds=30))
    fast = Config.load(environ, profile="fast", lease=timedelta(seconds=2))
    assert fast.timing == Profile(heartbeat=timedelta(seconds=0.2), lease=timedelta(seconds=2))


def test_checkpoint_policies_are_set_for_all_agents_and_by_patterns(tmp_path: Path) -> None:
    """The tables of patterns change the default, which variables override."""
    file = tmp_path / "headwater.toml"
    file.write_text(
        '[checkpoints]\ninterval = "1m"\nmax_kept = 5\n'
        '[checkpoints."billing-test-*"]\nenabled = false\n'
        '[checkpoints."billing-*"]\nkeep = "90d"\ncompression = "adaptive"\n'
    )
    environ = {"HEADWATER_BOOTSTRAP_SERVERS": "x:1", "HEADWATER_CONFIG": str(file)}
    found = Config.load({**environ, "HEADWATER_CHECKPOINTS_MAX_KEPT": "7"}).checkpoints
    default = CheckpointPolicy(interval=timedelta(minutes=1), max_kept=7)
    assert found.of("other") == default
    assert found.of("billing-test-1") == replace(default, enabled=False)
    audited = replace(default, keep=timedelta(days=90), compression="adaptive")
    assert found.of("billing-1") == audited
    assert [pattern for pattern, _ in found.all] == ["billing-test-*", "billing-*", "*"]
    file.write_text('[checkpoints."billing-*"]\nkeep = 90\nmost = 3\n')
    with pytest.raises(ConfigError, match=r'\[checkpoints."billing-\*"\] unknown settings most'):
        Config.load(environ)


def test_an_unknown_setting_in_the_file_is_refused(tmp_path: Path) -> None:
    """A typing error is not passed over."""
    file = tmp_path / "headwater.toml"
    file.write_text('bootstrap = "x"\n')
    with pytest.raises(ConfigError, match="bootstrap"):
        Config.load({"HEADWATER_CONFIG": str(file)})


def test_secrets_are_not_shown() -> None:
    """A configuration can be logged."""
    config = Config(
        bootstrap_servers="x:1",
        kafka={"sasl.password": "hunter2", "sasl.username": "me", "ssl.key.password": "pem"},
    )
    assert "hunter2" not in repr(config) and "pem" not in repr(config) and "me" in repr(config)


def test_properties_that_guarantees_rest_on_are_reserved() -> None:
    """Acks and the like cannot be weakened from outside."""
    with pytest.raises(ConfigError, match="acks"):
        clients.producer(Config(bootstrap_servers="x:1", kafka={"acks": "1"}))
    with pytest.raises(ConfigError):
        clients.producer(Config(bootstrap_servers="x:1", kafka={"no.such.property": "1"}))


def test_the_password_in_the_address_of_a_tier_is_not_shown() -> None:
    """Whatever it is made of; the rest of the address is."""
    url = "postgresql://me:s:e/c@ret@host/db"
    config = Config(bootstrap_servers="b:1", backup=url, replica="s3://bucket/a")
    assert "backup='postgresql://me:***@host/db'" in repr(config)
    assert "replica='s3://bucket/a'" in repr(config)
    assert config.backup == url


def test_a_timeout_fits_the_32_bits_of_librdkafka() -> None:
    """Longer ones would wrap around, to any length."""
    config = Config.load({}, bootstrap_servers="a:1", send_timeout="50d", read_timeout="365d")
    assert config.send_timeout == config.read_timeout == timedelta(days=24)


@pytest.mark.parametrize("off", ["OFF", "no", "false", False])
def test_metrics_are_switched_off_like_any_switch(off: Any) -> None:
    """YAML makes ``false`` of an unquoted ``off``."""
    assert Config.load({}, bootstrap_servers="a:1", metrics_listen=off).metrics_listen == "off"
