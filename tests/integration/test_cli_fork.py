"""``headwater fork`` and ``checkpoint import`` give the copy the original's later effects."""

import pytest

import headwater
from tests.integration.test_cli_checkpoint import run
from tests.integration.test_fork_effects import Order
from tests.support.clusters import fresh_config

pytestmark = pytest.mark.kafka

OPTIONS = [((), []), (("--later-effects",), []), (("--no-later-effects",), ["mail", "keyed"])]


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease="30s", partitions=1)


@pytest.fixture
def order(hw):
    """An agent whose version 1 has no effects."""
    order = Order(hw)
    assert order.attempt(1) == 1
    return order


@pytest.mark.parametrize(("options", "repeated"), OPTIONS)
def test_a_fork_repeats_effects_only_on_request(hw, config, order, options, repeated):
    order.attempt("mail", "keyed")
    run(config, "fork", order.id, (fork := Order(hw)).id, "--at", "1", *options)
    fork.attempt("mail", "keyed")
    assert fork.calls == repeated


def test_a_fork_stops_at_an_effect_whose_record_was_freed(order):
    order.attempt("reserve", 2, "mail")
    with pytest.raises(headwater.EffectUnknown):
        order.fork(1).attempt("reserve")
    assert order.calls == ["reserve", "mail"]


def test_a_fork_of_a_deleted_agent_gets_its_effects(hw, order):
    order.attempt("keyed")
    hw.delete(order.id)
    order.fork(1).attempt("keyed")
    assert order.calls == ["keyed"]


@pytest.mark.parametrize(("options", "repeated"), OPTIONS)
def test_an_import_repeats_effects_only_on_request(hw, config, order, tmp_path, options, repeated):
    file = tmp_path / "exported"
    file.write_bytes(hw.export_checkpoint(order.id, hw.checkpoint(order.id).checkpoint_id))
    order.attempt("mail", "keyed")
    run(config, "checkpoint", "import", str(file), "--as", (copy := Order(hw)).id, *options)
    copy.attempt("mail", "keyed")
    assert copy.calls == repeated


def test_another_cluster_refuses_a_checkpoint_that_effects_have_followed(
    hw, order, headwater_kafka
):
    kept = hw.checkpoint(order.id).checkpoint_id
    newest = hw.export_checkpoint(order.id, kept)
    order.attempt("keyed")
    outdated = hw.export_checkpoint(order.id, kept)
    with headwater.connect(fresh_config(headwater_kafka, partitions=1)) as there:
        namesake = Order(there)
        namesake.id = order.id
        namesake.attempt(7, "mail")
        there.import_checkpoint(newest, "newest")
        with pytest.raises(headwater.PointNotFound, match="later_effects=False"):
            there.import_checkpoint(outdated, "outdated")
        there.import_checkpoint(outdated, "outdated", later_effects=False)
        assert there.checkpoints("outdated")[0].details.keys() == {"imported"}
