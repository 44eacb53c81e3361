"""A cursor never passes a change that was not handled."""

from hypothesis import given
from hypothesis import strategies as st

from headwater.log.lifecycle.entry import LifeEntry, encode_life
from headwater.recovery.state_stream.cursor import IndexCursor
from headwater.recovery.state_stream.items import StateItem


def item(name="a", version=1, **fields):
    return StateItem(agent_id=name, version=version, lifecycle="active", **fields)


@given(st.lists(st.sampled_from(["a", "b", "c", "take", "finish", "defer", "retry", "again"])))
def test_every_record_below_the_offset_was_handled_with_a_later_read(steps):
    cursor, records, taken, handled_below = IndexCursor(), [], {}, {}
    for step in steps:
        if step == "take" and not taken:
            taken = dict.fromkeys(cursor.take(2), len(records))
        elif step in ("finish", "defer") and taken:
            key, read_at = taken.popitem()
            if step == "defer":
                cursor.defer(key)
            else:
                handled_below[key] = read_at
            cursor.finish(item(key.decode()))
        elif step in ("retry", "again"):
            cursor.retry(deferred=step == "again")
            taken = {}
        elif len(step) == 1:
            cursor.note(len(records), step.encode())
            records.append(step.encode())
        passed = enumerate(records[: cursor.done_below])
        assert all(offset < handled_below.get(key, 0) for offset, key in passed)
    cursor.retry(deferred=True)
    for key in cursor.take(3):
        cursor.skip(key)
    assert cursor.done_below == len(records)


def test_only_agents_and_their_lives_are_due():
    cursor = IndexCursor()
    keys = [b"!partition", b"", b"headwater.inbox:0:a", b"!life/headwater.schedule:s", b"!life/a"]
    for offset, key in enumerate([*keys, b"b", b"a"]):
        cursor.note(offset, key)
    assert cursor.waiting == {b"a": 4, b"b": 5}


def test_labels_that_have_changed_back_are_news():
    cursor = IndexCursor()
    cursor.finish(item())
    cursor.note(0, b"!life/a", encode_life(LifeEntry(revision=3)))
    assert not cursor.is_news(item())
    cursor.note(1, b"!life/a", encode_life(LifeEntry(labels={"x": "y"})))
    cursor.note(2, b"!life/a", encode_life(LifeEntry()))
    assert cursor.is_news(item())
