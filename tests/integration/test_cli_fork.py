"""``headwater fork`` and ``checkpoint import`` warn of the effects that the copy would repeat."""

import json
import secrets
from contextlib import suppress
from types import SimpleNamespace

import pytest

import headwater
from headwater.cli import output
from headwater.client.history import AgentHistories
from headwater.errors import Unprovable
from tests.integration.test_cli_checkpoint import run
from tests.integration.test_fork_effects import Order
from tests.integration.test_time_travel import caught_up, delete_events
from tests.support.clusters import fresh_config
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease="30s", partitions=1)


@pytest.fixture
def order(hw):
    """An agent whose version 1 has no effects."""
    order = Order(hw)
    assert order.attempt(1) == 1
    return order


def fork(config, order, *options, at=1, **more):
    return run(config, "fork", order.id, secrets.token_hex(4), "--at", str(at), *options, **more)


def listed(config, order, *options, at=1):
    """By key, what --later-effects would do; and the text on stderr."""
    result = fork(config, order, "--dry-run", "--json", *options, at=at)
    found = json.loads(result.stdout)["effects_since"]
    return {each["key"]: each["with_later_effects"] for each in found}, result.stderr


def pay(hw, order, *keys, **options):
    with hw.agent(order.id) as agent:
        for key in keys:
            with agent.effect("pay", key=key, **options) as effect:
                effect.run(str)
    return agent.version


@pytest.mark.parametrize("option", ["--yes", "--dry-run", "--json"])
def test_a_fork_lists_later_effects_and_names_the_option(config, order, option):
    order.attempt("mail", "keyed", "cut")
    said = fork(config, order, option).stderr
    assert "may repeat 3 effects" in said and "--later-effects avoids" in said
    assert "mail ('mail@1')" in said and "keyed ('keyed')" in said
    assert "outcome unknown" in next(line for line in said.split("\n") if "cut@1" in line)


def test_the_warning_precedes_the_question(hw, config, order, monkeypatch):
    monkeypatch.setattr(output, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    order.attempt("keyed")
    said = fork(config, order, stdin="n\n", code=130).stderr
    assert said.index("--later-effects") < said.index("Continue?")


def test_the_list_says_what_forks_do(config, order):
    order.attempt("reserve", "keyed", 2, "mail")
    found, said = listed(config, order)
    assert found == {"reserve@1": "unknown", "keyed": "recorded", "mail@2": "recorded"}
    assert "has no result for 1 effect," in said
    order.calls.clear()
    with pytest.raises(headwater.EffectUnknown):
        order.fork(1, later_effects=True).attempt("reserve")
    order.fork(1, later_effects=True).attempt("keyed", 2, "mail")
    assert order.calls == []
    order.fork(1).attempt("reserve", "keyed", 2, "mail")
    assert order.calls == ["reserve", "keyed", "mail"]


def test_no_warning_if_nothing_would_be_repeated(hw, config, order):
    paid = order.attempt("keyed", "mail")
    assert "--later-effects" not in fork(config, order, "--later-effects").stderr
    assert "--later-effects" not in run(config, "fork", order.id, f"{order.id}-now").stderr
    order.attempt(2)
    pay(hw, order, "search", None, idempotent=True)
    with hw.agent(order.id) as agent:
        for key in ("declined", None):
            with suppress(InterruptedError), agent.effect("cut", key=key) as effect:
                effect.run(order.call, "cut")
            agent.effect.withdraw(key or "cut@2")
    order.cancel()
    order.attempt("refund")
    found, said = listed(config, order, at=paid)
    assert found == {} and "--later-effects" not in said


def test_a_first_effect_that_is_idempotent_is_not_listed(hw, config, order):
    pay(hw, order, "search", idempotent=True)
    assert listed(config, order)[0] == {}


def test_an_effect_that_is_unknown_to_the_fork_is_not_repeated(config, order):
    order.attempt("mail")
    assert listed(config, order, at=2)[0] == {}


def test_the_same_step_of_a_later_round_is_listed(config, order):
    paid = order.attempt("mail")
    order.attempt(0, 1, "mail")
    assert list(listed(config, order, at=paid)[0]) == ["mail@1"]


@pytest.mark.parametrize("is_removed", [True, False])
def test_the_option_does_not_cover_an_expired_key(hw, config, order, monkeypatch, is_removed):
    pay(hw, order, "deposit")
    if is_removed:
        with headwater.connect(config.with_(effects_keep="1ms")) as hasty:
            pay(hasty, order, "rest")
    else:
        monkeypatch.setenv("HEADWATER_EFFECTS_KEEP", "1ms")
    for options in ((), ("--later-effects",)):
        found, said = listed(config, order, *options)
        assert found["deposit"] == "repeated" and "'deposit'" in said
        assert "--later-effects does not cover 1 effect" in said
        assert ("'rest'" in said) == (is_removed and not options)


def test_the_option_does_not_cover_a_key_with_the_agents_id(hw, config, order):
    pay(hw, order, f"pay-{order.id}")
    assert "agent.agent_id" in listed(config, order, "--later-effects")[1]


def test_a_long_list_is_bounded_and_keys_are_safe(hw, config, order):
    pay(hw, order, "a\x1b[2J\ndone\u202e", *map(str, range(60)))
    found, said = listed(config, order)
    assert len(found) == 61 and "and 41 more" in said and len(said.splitlines()) < 25
    assert r"'a\x1b[2J\ndone\u202e'" in said


def test_the_effects_of_a_deleted_agent_are_listed(hw, config, order):
    order.attempt("keyed")
    hw.delete(order.id)
    assert listed(config, order)[0] == {"keyed": "recorded"}


def test_the_list_is_complete_only_while_the_later_events_are_kept(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw:
        order, idle = Order(hw), Order(hw)
        for each in (order, idle):
            each.attempt(1, 2)
        order.attempt("reserve", 3, "keyed")
        with compacting(config):
            caught_up(hw)
            late = order.attempt(4)
            order.attempt("mail", 5, "ship")
            caught_up(hw)
        found, said = listed(config, order, at=late)
        assert list(found) == ["mail@4", "ship@5"] and "cannot list" not in said
        delete_events(hw)
        found, said = listed(config, order, at=late)
        assert list(found) == ["ship@5"] and "events are no longer kept" in said
        assert "warning" not in listed(config, idle, at=2)[1]


def test_a_past_state_is_forked_though_the_newest_is_unprovable(config, order, monkeypatch):
    def newest(*_):
        raise Unprovable("no proof")

    monkeypatch.setattr(AgentHistories, "_newest", newest)
    result = fork(config, order, "--json")
    assert "cannot list all effects" in result.stderr
    assert not json.loads(result.stdout)["effects_since_complete"]


def test_an_import_lists_later_effects_or_says_that_it_cannot(
    hw, config, order, headwater_kafka, tmp_path
):
    def imported(cluster, *options):
        name = secrets.token_hex(4)
        return run(cluster, "checkpoint", "import", str(file), "--as", name, *options).stderr

    file = tmp_path / "exported"
    file.write_bytes(hw.export_checkpoint(order.id, hw.checkpoint(order.id).checkpoint_id))
    assert "warning" not in imported(config)
    order.attempt("keyed")
    said = imported(config)
    assert "keyed ('keyed')" in said and "headwater fork --later-effects" in said
    assert "cannot list all effects" in imported(config, "--dry-run")
    with headwater.connect(elsewhere := fresh_config(headwater_kafka, partitions=1)) as there:
        namesake = Order(there)
        namesake.id = order.id
        namesake.attempt(7, "mail")
    said = imported(elsewhere)
    assert "cannot list all effects" in said and "mail" not in said
