"""The losers that a new writer finds in the log."""

from types import SimpleNamespace

from headwater.log.fold import Admission
from headwater.log.lost_races import note_race, still_waiting


def at(sequence):
    return SimpleNamespace(sequence=sequence)


def note(losers, who, admission=Admission.CONFLICT, sequence=0):
    change = SimpleNamespace(kind="CHANGE", patch=b"patch", nonce=None, incarnation=who)
    note_race(losers, at(sequence), change, admission)


def test_losers_wait_in_order_until_they_win():
    losers = {}
    for who in (b"a", b"b", b"c", b"a"):
        note(losers, who)
    note(losers, b"b", Admission.ADMITTED)
    assert list(still_waiting(losers, at(1)).items()) == [(b"a", 2), (b"c", 1)]


def test_an_overdue_loser_is_ignored_until_it_loses_again():
    note(losers := {}, b"slow")
    assert not still_waiting(losers, at(4))
    note(losers, b"slow", sequence=50)
    assert still_waiting(losers, at(50)) == {b"slow": 2}


def test_losers_that_have_left_take_bounded_memory():
    losers = {}
    for number in range(300):
        note(losers, b"%d" % number, sequence=number)
    assert len(losers) == 256
