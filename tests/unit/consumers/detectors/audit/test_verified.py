"""When the audit verifies an unchanged agent again."""

import pytest

from consumers.detectors.audit.verified import VALID_S, VerifiedAgents
from headwater.errors import CorruptData


class Logs:
    index = snapshots = events = (2, 10)
    records = 5

    def firsts(self, name, partitions):
        return {p: getattr(self, name)[0] for p in partitions}

    def ends(self, name, partitions):
        return {p: span[1] for p in partitions if (span := getattr(self, name))}

    def topic(self, name):
        return self

    def scan_many(self, spans):
        if self.records is None:
            raise CorruptData("a batch has a wrong checksum", "checksum")
        yield 0, [b""] * self.records, True


@pytest.mark.parametrize(
    ("change", "at_s", "is_kept"),
    [
        ({}, 2, True),
        ({"index": (2, 11), "events": (2, 20)}, 2, True),
        ({}, VALID_S, False),
        ({"events": (2, 20)}, 2, False),
        ({"index": (2, 11), "snapshots": (3, 11)}, 2, False),
        ({"index": (2, 11), "events": (2, 9)}, 2, False),
        ({"index": (2, 100_000)}, 2, False),
        ({"events": None}, 2, False),
        ({"records": 4}, 2, False),
        ({"records": None}, 2, False),
    ],
)
def test_an_agent_counts_as_verified_while_its_logs_are_intact(change, at_s, is_kept):
    logs = Logs()
    verified = VerifiedAgents(logs, logs)
    verified.check_offsets({0}, 0)
    verified.agents(0).add("a")
    assert not verified.check_offsets({0}, 1)
    vars(logs).update(change)
    found = verified.check_offsets({0}, at_s), verified.agents(0)
    assert found == ((set(), {"a"}) if is_kept else ({0}, set()))


@pytest.mark.parametrize(
    ("then", "doubted"), [({"index": (2, 11)}, set()), ({}, {0}), ({"events": (2, 30)}, {0})]
)
def test_a_compactor_has_until_the_next_check_to_commit_new_events(then, doubted):
    logs = Logs()
    verified = VerifiedAgents(logs, logs)
    verified.check_offsets({0}, 0)
    logs.events = 2, 20
    assert not verified.check_offsets({0}, 1, has_compactor=True)
    vars(logs).update(then)
    assert verified.check_offsets({0}, 2, has_compactor=True) == doubted
