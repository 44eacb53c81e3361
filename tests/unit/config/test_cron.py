"""Cron expressions of other schedulers, and due times against a plain calendar."""

from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner
from cronsim import CronSim

from headwater import ConfigError
from headwater.cli import cli
from headwater.config.cron import Cron

START_S = int(datetime(2027, 1, 1, tzinfo=UTC).timestamp())


def checked(expression, zone="UTC"):
    return Cron.checked(expression, zone, START_S)


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("0 9 ? * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * monday-Sunday", "0 9 * * 1-6,0"),
        ("0 22-06,12 1 * ?", "0 22-23,0-6,12 1 * *"),
        ("50-10/7 21-4/2 30-2 November-feb/2 FRI-TUE/2", "50,57,4 21,23,1,3 30-31,1-2 11,1 5,0,2"),
        ("58-00 0 9 ? Sept Thurs#2,7-1", "58-59,0 0 9 * Sep Thu#2,0-1"),
        ("*/5 01-03 LW jan 5L,0-7", "*/5 01-03 LW jan 5L,0-7"),
    ],
)
def test_what_is_stored_needs_only_cronsim(written, stored):
    assert checked(written).expression == stored
    assert next(CronSim(stored, datetime.fromtimestamp(START_S, UTC)))


@pytest.mark.parametrize(
    "cron", ["0 24-6 * * *", "0 22-6/0 * * *", "0 9 * * monkey", "0 12 * * ? *", "* 2 * 3 0L"]
)
def test_mistakes_are_refused(cron):
    with pytest.raises(ConfigError, match=r"bad|never due"):
        checked(cron, "Europe/Berlin")


@pytest.mark.parametrize(
    "zone",
    [
        *("America/Santiago", "Africa/Cairo", "Australia/Lord_Howe", "America/Havana"),
        *("Europe/Dublin", "America/Nuuk", "Pacific/Chatham", "Africa/Casablanca"),
        *("Antarctica/Troll", "America/New_York"),
    ],
)
def test_days_of_change_agree_with_a_calendar(zone):
    local, day_s, quarters = Cron("", zone).local, 86_400, (0, 15, 30, 45)
    days = range(START_S - 730 * day_s, START_S - 365 * day_s, day_s)
    changes = [s for s in days if local(s).utcoffset() != local(s + day_s).utcoffset()]
    assert changes
    cases = {
        "*/15 0 * * 0,5": lambda t: t.hour == 0 and t.isoweekday() in (5, 7),
        "*/15 23-3 * * *": lambda t: t.hour in (23, 0, 1, 2, 3) and t.minute in quarters,
        "*/30 9 * * *": lambda t: t.hour == 9 and t.minute in (0, 30),
        "45 * * * *": lambda t: t.minute == 45,
        "0 */2 * * *": lambda t: t.minute == 0 and t.hour % 2 == 0,
        "15,45 23-2 * * *": lambda t: t.hour in (23, 0, 1, 2) and t.minute in (15, 45),
        "0 0 * * *": lambda t: t.hour == t.minute == 0,
    }
    for cron, matches in cases.items():
        times, is_fixed = checked(cron, zone), "*" not in "".join(cron.split()[:2])
        for change_s in changes:
            moments, due = range(change_s - day_s, change_s + 9 * day_s, 900), []
            reached = local(moments[0]).replace(tzinfo=None)
            for at_s in moments:
                clock, passed = local(at_s).replace(tzinfo=None), []
                while reached < clock:
                    passed.append(reached := reached + timedelta(minutes=15))
                if any(map(matches, passed if is_fixed else [clock])):
                    due.append(at_s)
            for at_s in moments[:200]:
                assert times.next_after(at_s) == next(s for s in due if s > at_s), cron


@pytest.mark.parametrize(
    ("cron", "words"),
    [
        ("0 9 ? * SAT-SUN", "at 09:00 on Saturday and Sunday (UTC)"),
        ("0 9 */2 * MON", "if it's on Monday"),
        ("0 9 1-31 * MON", "every day"),
        ("@daily", "at 00:00 every day"),
    ],
)
def test_the_meaning_in_words(cron, words):
    assert words in checked(cron).in_words()


def test_seconds_last_are_noticed():
    for cron in ("30 2 * * * 0", "* * * * * */10", "0 9 * * 1-5 0", "*/5 * * * * 5"):
        assert "the first is the second" in checked(cron).warning()
    for cron in ("*/10 * * * * *", "0 30 2 * * 0", "0 0 9 * * 1", "0 */5 * * * 1-5", "0 9 * * 0"):
        assert checked(cron).warning() is None
    with pytest.raises(ConfigError, match=r"write '30 0 9 \* \* MON'"):
        checked("0 9 * * MON 30")


def test_a_dry_run_shows_the_meaning_and_the_warning():
    words = ["schedules", "set", "a", "--kind", "K", "--dry-run", "--cron", "30 2 * * * 0"]
    shown = CliRunner().invoke(cli, words).output
    assert "on Sunday (UTC); next at" in shown and "write '0 30 2 * * *'" in shown
