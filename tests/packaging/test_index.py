"""The manual's index leads to each capability under its usual name."""

import re

import pytest

from tests.support.processes import ROOT
from tools.check_docs import FENCE, HEADING, anchors

DOCS = ROOT / "docs"
LINKS = re.findall(r"\[([^\]]+)\]\(([^)#]+)#([^)]+)\)", (DOCS / "README.md").read_text("utf-8"))
SUBJECTS = (
    "snapshot content, integrity, checksum, listing, expiry, restore, incremental snapshot",
    "snapshot strategy, backup, checkpoint configuration, trigger, milestone, emergency",
    "create, delete, compression",
    "consistency level, strong, causal, bounded, timeouts, retries, replication, version vector",
    "conflict, strong write, two-phase commit, 2PC, 3PC, Paxos, Raft, consistency model, checker",
    "detection, reaction, healing",
    "failure type, severities, failure event, corruption detector, detection loop",
    "strategy interface, node failure, state corruption, performance degradation",
    "resource exhaustion, timeout, data inconsistency, escalation",
    "checkpoint recovery, log replay, reconstruction, drill, audit trail",
    "storage tier, layers, replicas, state metrics, monitoring strategies, alert",
)
NAMES = [name.lower() for subject in SUBJECTS for name in subject.split(", ")]


def section(page, anchor):
    """A heading with its prose up to the next heading, in lower case and on one line."""
    text = FENCE.sub("", (DOCS / page).read_text("utf-8"))
    for part in re.split(r"(?m)^(?=#+ )", text):
        if HEADING.match(part) and anchor in anchors(part):
            return " ".join(part.lower().split())
    return ""


@pytest.mark.parametrize("name", NAMES)
def test_the_index_links_a_name_to_a_section_that_has_it(name):
    targets = [(page, anchor) for text, page, anchor in LINKS if name in text.lower()]
    assert any(name in section(*target) for target in targets), targets


@pytest.mark.parametrize(("page", "anchor"), [link[1:] for link in LINKS])
def test_a_linked_section_shows_a_call_or_a_command(page, anchor):
    assert re.search(r"`(hw\.|headwater |open_)\w", section(page, anchor))
