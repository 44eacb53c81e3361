"""Limits of files and pipes apply before the input is parsed, or read to its end."""

import io
import os
from dataclasses import fields

import pytest
from click.testing import CliRunner

from headwater import Config, ConfigError, Limit
from headwater.cli import cli
from headwater.cli.agents import change
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.diagnostics.text import hide_passwords, without_password
from headwater.kafka.login import oidc
from headwater.log.causal_past import parse_token
from headwater.producer.publish.markers import check_type
from headwater.states import TierStates
from headwater.tiers import open_tier

DOTTED = ".".join("a" * 2000)


def load(tmp_path, text):
    (file := tmp_path / "headwater.toml").write_text(f'bootstrap_servers = "127.0.0.1:1"\n{text}')
    return Config.load({"HEADWATER_CONFIG": str(file)})


@pytest.mark.parametrize(
    "line",
    [
        "KEY = 1",
        "[KEY]",
        "[[KEY]]",
        "kafka = {KEY = 1}",
        r'kafka = {a = "#\"", b = """\""" """", KEY = 1}',
        r"kafka = {a = '\', b = '''#'''', KEY = 1}",
    ],
)
@pytest.mark.parametrize("part", ["a", ' "#" ', "\t''"])
def test_a_deeply_dotted_key_is_refused(tmp_path, line, part):
    with pytest.raises(ConfigError, match="line 2 has a dotted key over the limit of 32 parts"):
        load(tmp_path, line.replace("KEY", DOTTED.replace("a", part)))


@pytest.mark.parametrize("form", ['"{}"', "'{}'", '"""\n{}"""', "'''\n{}'''"])
def test_dots_in_texts_and_comments_do_not_count(tmp_path, form):
    config = load(tmp_path, f"# {DOTTED}\nkafka.sasl.password = {form.format(DOTTED)}")
    assert config.kafka["sasl.password"] == DOTTED


@pytest.mark.parametrize(("line", "cause"), [("lease =\xa01", "space U.00A0"), ("```", "fence")])
def test_what_was_pasted_with_the_settings_is_named(tmp_path, line, cause):
    with pytest.raises(ConfigError, match=f"at line 2, .*{cause}"):
        load(tmp_path, line)


def test_many_dotted_keys_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="limit of 50,000 names and values"):
        load(tmp_path, "".join(f"k{n}{'.a' * 30} = 1\n" for n in range(2000)))


@pytest.mark.parametrize(("depth", "limit"), [(40, "10,000 properties"), (5000, "255 characters")])
def test_nested_tables_of_properties_are_not_expanded(depth, limit):
    table = {}
    for _ in range(depth):
        table = {"a": table, "b": table}
    with pytest.raises(ConfigError, match=f"limit of {limit}"):
        Config(bootstrap_servers="127.0.0.1:1", kafka=table)


def test_the_answer_of_a_token_endpoint_has_a_limit(monkeypatch):
    monkeypatch.setattr(oidc, "urlopen", lambda *_, **__: io.BytesIO(bytes(2 << 20)))
    client = oidc.OidcClient(
        url="http://127.0.0.1:1", credentials="a:b", scope="", extensions="",
        ca_location=None, ca_pem=None,
    )  # fmt: skip
    with pytest.raises(ConfigError, match="limit of 1,048,576 bytes"):
        client.fetch()


def test_an_import_from_a_pipe_has_the_limit_of_a_file(monkeypatch):
    monkeypatch.setattr(change, "_MAX_EXPORT_BYTES", 100)
    reading, writing = os.pipe()
    os.write(writing, bytes(101))
    os.close(writing)
    result = CliRunner().invoke(cli, ["checkpoint", "import", f"/dev/fd/{reading}", "--as", "a"])
    os.close(reading)
    assert result.exit_code == 1 and "the limit is 100 bytes" in result.output


@pytest.mark.parametrize("name", [*(each.name for each in fields(Config)), "kafka.a", "topics.a"])
def test_a_number_too_long_to_print_names_its_setting(tmp_path, name):
    (file := tmp_path / "headwater.toml").write_text(f"{name} = 0x{'f' * 5000}")
    servers = {} if name == "bootstrap_servers" else {"bootstrap_servers": "127.0.0.1:1"}
    with pytest.raises(ConfigError, match=name):
        Config.load({"HEADWATER_CONFIG": str(file)}, **servers)


class Unprintable(list):
    def __repr__(self):
        pytest.fail("the text of a list can have any size")


@pytest.mark.parametrize(
    "call",
    [
        lambda value: TierStates(open_tier("memory:"), codec=value),
        lambda value: CheckpointPolicy(trigger=value),
        lambda value: Config(bootstrap_servers="127.0.0.1:1", metrics_listen=value),
        lambda value: Config(bootstrap_servers="127.0.0.1:1", kafka={"acks": [value]}),
        lambda value: Limit("calls", rate=value),
        lambda value: parse_token(value, 0),
        check_type,
    ],
)
def test_a_list_for_an_option_is_refused_without_its_text(call):
    with pytest.raises(ConfigError, match="a value of type Unprintable"):
        call(Unprintable([1]))


@pytest.mark.parametrize("part", ["key", "://:", "&key"])
def test_a_long_address_is_searched_once_and_refused(part):
    url = "?" + part * 300_000
    assert without_password(f"{url}&token=hidden") == f"{url}&token=***"
    assert hide_passwords("it is hidden", f"{url}&token=hidden") == "it is ***"
    with pytest.raises(ConfigError, match="limit of 65,536 characters"):
        open_tier(url)
