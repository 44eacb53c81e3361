"""The console's text for an effect of a step that has diverged."""

from types import SimpleNamespace

import pytest

from headwater.config import Config
from headwater.console.markup import templates
from headwater.fleet.failures.unknown_effects import effect_status
from headwater.log.fold import genesis
from headwater.state.runtime.ledger import RecordedEffect, divergence_of


@pytest.mark.parametrize(("ended_at", "text"), [(None, "has not used"), (2, "with other inputs")])
def test_a_diverged_effect_shows_why_and_how_to_decide_it(ended_at, text):
    effect = RecordedEffect(
        key="k", name="pay", epoch=1, version=1, began_at=1, ended_at=ended_at,
        unused=(("k", "pay"),),
    )  # fmt: skip
    head = genesis("a")
    rows = [(effect, effect_status(effect, head))]
    tabs = templates(Config(bootstrap_servers="memory"), ["headwater"]).get_template("tabs.html")
    content = SimpleNamespace(rows=rows, divergence_of=divergence_of, name_of=str)
    html = tabs.make_module({"head": head}).effects(content)
    for part in ("Stopped because the repeated step has diverged", text, "To make it anyway"):
        assert part in html
    assert "effects confirm a k" in html and "If the call took place" not in html
