"""What retention leaves of a dead letter, by its notes and by erasures."""

import pytest

from consumers.retention.erasure_traces import redact_letter
from headwater.kafka.groups.source_consumer import RawRecord
from headwater.log.messages.dead_letters import decode_letter, encode_letter
from headwater.log.messages.redeliveries import LetterNote, LetterStage, LetterTable
from headwater.node.sources.source import dead_letter_of

ASSIGNED, REFUSED, CLOSED = LetterStage.ASSIGNED, LetterStage.REFUSED, LetterStage.CLOSED
VALUES = {"whole": b"secret", "cut": b"secret" * 200_000, "tombstone": None}


def stored_letter(value=b"secret", agent_id="", kind="Desk", timestamp_ms=7):
    record = RawRecord("tickets", 1, 2, b"secret", value, (("secret", b"secret"),), timestamp_ms)
    return encode_letter(dead_letter_of(record, agent_id, "a secret", 5).of_kind(kind))


def redacted(stored, *stages, erased=()):
    notes = (LetterNote(0, stage, "taker", "run", 6).as_letter() for stage in stages)
    return redact_letter(dict.fromkeys(erased, 9), LetterTable(enumerate(notes, 1)), 0, stored)


@pytest.mark.parametrize(("kind", "timestamp_ms"), [("Desk", 7), ("Desk", -1), ("", 7)])
@pytest.mark.parametrize("agent_id", ["", "secret"])
@pytest.mark.parametrize("value", VALUES)
def test_a_closed_letter_keeps_only_what_identifies_a_repeat(value, agent_id, kind, timestamp_ms):
    stored = stored_letter(VALUES[value], agent_id, kind, timestamp_ms)
    left = redacted(stored, ASSIGNED, CLOSED)
    before, after = decode_letter(stored), decode_letter(left)
    assert b"secret" not in left and after.has_record
    for name in ("place", "sha256", "kind", "timestamp_ms", "found_at"):
        assert getattr(after, name) == getattr(before, name)
    assert redacted(left, ASSIGNED, CLOSED) == left


@pytest.mark.parametrize("stages", [(), (ASSIGNED,), (ASSIGNED, REFUSED)])
def test_an_open_letter_loses_nothing(stages):
    assert redacted(stored_letter(), *stages) == stored_letter()


@pytest.mark.parametrize("was_redacted", [False, True])
def test_an_erasure_also_removes_the_hash_of_a_delivered_letter(was_redacted):
    stored = redacted(stored_letter(), CLOSED) if was_redacted else stored_letter()
    left = redacted(stored, CLOSED, erased=["taker"])
    letter = decode_letter(left)
    assert b"secret" not in left and letter.sha256 is None and not letter.has_record
    assert redacted(left, CLOSED) == left
