"""Edits that one change repeats many times do no more work each time."""

import pytest

from headwater.state.drafts import sequence_views
from headwater.state.drafts.draft import Recorder
from headwater.state.drafts.loans import Loans
from headwater.state.model import new_document
from headwater.state.patch import apply_patch, decode_patch


def test_a_slice_assignment_does_not_visit_all_loans(monkeypatch: pytest.MonkeyPatch) -> None:
    messages = Recorder(new_document()).view.messages
    first, second = {"n": 1}, {"n": 2}
    messages.extend([first, second])
    monkeypatch.delattr(Loans, "__iter__")
    messages[:] = [second, first]
    assert messages[0] is second and messages[1] is first


def test_emptying_a_set_by_pop_searches_it_a_few_times(monkeypatch: pytest.MonkeyPatch) -> None:
    searches = []

    def counting(members, count, take=sequence_views.islice):
        searches.append(count)
        return take(members, count)

    monkeypatch.setattr(sequence_views, "islice", counting)
    members = Recorder({**new_document(), "data": {"s": set(range(1000))}}).view.data["s"]
    assert sorted(members.pop() for _ in range(1000)) == list(range(1000))
    assert 0 < len(searches) <= 10


def test_pop_follows_other_edits_of_the_set() -> None:
    """A removed member is not returned, and an equal one of another type is returned as it is."""
    recorder = Recorder({**new_document(), "data": {"s": set(range(8))}})
    members = recorder.view.data["s"]
    members.pop(), members.pop()
    members.clear()
    members.update([2.0, 9])
    assert sorted(map(repr, (members.pop(), members.pop()))) == ["2.0", "9"]
    with pytest.raises(KeyError):
        members.pop()
    copy = {**new_document(), "data": {"s": set(range(8))}}
    apply_patch(copy, decode_patch(recorder.patch()))
    assert copy["data"] == {"s": set()}
