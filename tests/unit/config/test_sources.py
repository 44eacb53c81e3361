"""Settings as people write them into arguments, variables and files."""

import traceback
from dataclasses import fields
from datetime import timedelta

import pytest

from headwater import STRONG, Config, ConfigError, connect
from headwater.config import Settings

SERVERS = {"HEADWATER_BOOTSTRAP_SERVERS": "x:1"}
SECRET = "hunter2"


@pytest.fixture
def load(tmp_path):
    def load(content, **variables):
        file = tmp_path / "headwater.toml"
        file.write_bytes(content if isinstance(content, bytes) else content.encode())
        return Config.load({**SERVERS, "HEADWATER_CONFIG": str(file), **variables})

    return load


@pytest.mark.parametrize(
    ("name", "written", "meant"),
    [
        ("send_timeout", 5, timedelta(seconds=5)),
        ("effects_keep", "1h30m", timedelta(minutes=90)),
        ("lease", "5s", timedelta(seconds=5)),
        ("level", "strong", STRONG),
        ("profile", "Fast", "fast"),
        ("max_state_bytes", "32 MiB", 32 << 20),
        ("create_topics", "no", False),
        ("node_id", 1, "1"),
        ("partitions", "3", 3),
    ],
)
def test_every_source_converts_alike(load, name, written, meant):
    for config in (
        Config(bootstrap_servers="x:1", **{name: written}),
        Config.load(SERVERS, **{name: written}),
        Config.load(SERVERS).with_(**{name: written}),
        load("", **{f"HEADWATER_{name.upper()}": f"{written!r}\r"}),
        load(f"{name} = {written!r}"),
    ):
        found = getattr(config, name)
        assert (found, type(found)) == (meant, type(meant))


@pytest.mark.parametrize("name", [*Settings.__annotations__, "sesion"])
def test_a_wrong_type_or_name_is_refused_by_name(name):
    with pytest.raises(ConfigError, match=name):
        Config.load(SERVERS, **{name: object()})


def test_every_setting_is_a_typed_keyword():
    assert set(Settings.__annotations__) == {each.name for each in fields(Config)}


def test_an_address_is_no_config():
    with pytest.raises(ConfigError, match="bootstrap_servers="):
        connect("x:1")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_files_from_windows_are_read(load, encoding):
    assert load('node_id = "Größe"\r\n'.encode(encoding)).node_id == "Größe"


def test_dotted_keys_are_properties(load):
    config = load(
        f'[kafka]\nsasl.password = "{SECRET}"\nsasl.username = "a"\n'
        "[topics.events]\nsegment.ms = 9",
        HEADWATER_KAFKA_SASL_USERNAME="'b' ",
    )
    assert config.kafka == {"sasl.password": SECRET, "sasl.username": "'b' "}
    assert config.topics == {"events.segment.ms": "9"}
    assert SECRET not in repr(config)


def test_brokers_may_be_a_list_or_a_property():
    assert Config(bootstrap_servers=["a:1", "b:1"]).bootstrap_servers == "a:1,b:1"
    config = Config.load(SERVERS, kafka={"bootstrap.servers": "a:1, b:1"})
    assert (config.bootstrap_servers, config.kafka) == ("a:1,b:1", {})


def test_empty_variables_are_unset(load):
    names = [*Settings.__annotations__, "kafka_sasl_username", "checkpoints_keep"]
    empty = {f"HEADWATER_{name.upper()}": "" for name in names} | SERVERS
    assert load('prefix = "shop."', **empty) == load('prefix = "shop."')
    assert load('prefix = "shop."', HEADWATER_PREFIX='""').prefix == ""


def test_the_variables_of_kubernetes_services_are_ignored():
    links = {
        f"HEADWATER_{service}_{name}": "9092"
        for service in ("KAFKA", "KAFKA_BOOTSTRAP", "CHECKPOINTS")
        for name in ("SERVICE_HOST", "SERVICE_PORT_TLS", "PORT", "PORT_9092_TCP_ADDR")
    }
    config = Config.load({**SERVERS, **links, "HEADWATER_KAFKA_SASL_KERBEROS_SERVICE_NAME": "k"})
    assert config.kafka == {"sasl.kerberos.service.name": "k"}


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (f"# {SECRET}\n# Größe".encode("cp1252"), "line 2 .* UTF-8"),
        (f"[kafka]\nsasl.password={SECRET}", "invalid TOML .at line 2"),
        (f"[{SECRET}]\n[{SECRET}]", "invalid TOML"),
        (f'kafka = "{SECRET}"', "kafka must be a table"),
        (f'[backup]\npassword = "{SECRET}"', "backup: cannot use"),
        (f'[kafka]\na.b = "{SECRET}"\n"a.b" = 1', "a.b is set twice"),
        (f'[topics]\nencryption_key = "{SECRET}"', "move it above the first table"),
        ("a = " + "[" * 5000, "invalid TOML"),
        ("#" * (2 << 20), "limit of 1,048,576"),
    ],
    ids=range(9),
)
def test_an_error_has_the_cause_and_no_content(load, content, says):
    with pytest.raises(ConfigError, match=says) as caught:
        load(content)
    assert SECRET not in "".join(traceback.format_exception(caught.value))
