"""Schedules under a Harness's clock."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from headwater import AgentNotFound, ConfigError, Done, HostedAgent, Migrations, TooLarge, Wait
from headwater.config.cron import Cron, _zone_names
from headwater.lifecycle.schedules import Schedules
from headwater.node.schedules import ScheduleAgent
from headwater.state.values.codec import pack
from headwater.testing import Harness, crash_at_every_point

NOW = datetime(2027, 1, 4, 0, 30, tzinfo=UTC)
AGENT = "headwater.schedule:job"


@dataclass
class Order:
    number: int


class Quick(HostedAgent):
    types = (Order,)

    def step(self, agent):
        return Done(agent.state.task)


class Slow(HostedAgent):
    def step(self, agent):
        return Done() if agent.state.inbox.peek() else Wait()


@pytest.fixture
def harness():
    with Harness(Quick, Slow, now=NOW) as made:
        yield made


def hours(harness):
    return [int(name[-9:-7]) for name in harness.agents()]


def outage(harness, **duration):
    harness.crash()
    harness._cluster.now_ms += timedelta(**duration) // timedelta(milliseconds=1)
    harness.advance(0)


def test_each_due_time_starts_one_agent_with_the_task_and_labels(harness):
    given = {"kind": Quick, "cron": "0 2 * * *", "zone": "Europe/Berlin", "labels": {"team": 7}}
    assert harness.hw.schedule("job", task=Order(1), **given)
    harness.advance("2d")
    assert not harness.hw.schedule("job", task=Order(1), **given)
    runs = ["job@2027-01-04T01:00:00Z", "job@2027-01-05T01:00:00Z"]
    assert harness.agents() == harness.agents(labels={"headwater.schedule": "job"}) == runs
    assert (harness.result(runs[1]), harness.labels(runs[1])["team"]) == (Order(1), "7")
    (found,) = harness.hw.schedules()
    assert (found.task, found.labels, found.status) == (Order(1), {"team": "7"}, "waiting")
    assert found.next_run.isoformat() == "2027-01-06T02:00:00+01:00"
    assert (found.last_run.isoformat(), found.last_run_id) == ("2027-01-05T02:00:00+01:00", runs[1])


def test_no_crash_loses_or_repeats_a_run_even_if_it_was_deleted():
    ran = []

    class Vanishing(HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                state.step += 1
            if agent.state.step == 1:
                ran.append(agent.agent_id)
            agent.delete()

    def scenario(harness):
        ran.clear()
        harness.hw.schedule("job", kind=Vanishing, cron="@hourly")
        harness.advance("2h")
        looks = (
            harness._fleet.recovery.recover_or_empty(f"job@2027-01-04T0{n}:00:00Z").head
            for n in (1, 2)
        )
        assert all(head.deleted for head in looks) and len(set(ran)) == len(ran)

    assert crash_at_every_point(scenario, Vanishing, now=NOW) > 10


def test_a_start_that_is_repeated_late_revives_no_deleted_run(harness, monkeypatch):
    """The run is started and deleted between the stalled node's look and its start."""
    harness.hw.schedule("job", kind=Slow, cron="@hourly")
    start = harness._fleet.node.life.lives.start

    def overtaken(agent_id, *arguments, **options):
        harness.hw.start(agent_id, kind=Slow, run=False)
        harness.hw.delete(agent_id)
        return start(agent_id, *arguments, **options)

    monkeypatch.setattr(harness._fleet.node.life.lives, "start", overtaken)
    monkeypatch.setattr(Harness, "_caller", property(lambda self: self._outside))
    harness.advance("1h")
    assert harness.agents() == [] and harness.hw.schedules()[0].last_run.hour == 1


@pytest.mark.parametrize(
    ("missed", "down", "expected"),
    [
        ("latest", {"hours": 3}, [3]),
        ("all", {"hours": 3}, [1, 2, 3]),
        ("skip", {"hours": 3}, []),
        ("latest", {"hours": 2, "minutes": 30, "seconds": 59}, [3]),
        ("skip", {"hours": 2, "minutes": 30, "seconds": 59}, [3]),
        ("skip", {"hours": 2, "minutes": 31}, []),
    ],
)
def test_missed_runs(harness, missed, down, expected):
    harness.hw.schedule("job", kind=Quick, cron="@hourly", missed=missed)
    outage(harness, **down)
    assert hours(harness) == expected
    harness.advance("1h")
    assert hours(harness) == [*expected, 4]


def test_a_takeover_misses_nothing_and_a_long_outage_costs_one_run(harness):
    harness.hw.schedule("job", kind=Quick, cron="*/10 * * * * *")
    outage(harness, seconds=35)
    assert len(harness.agents()) == 3
    harness.hw.schedule("job", kind=Quick, cron="*/5 * * * *")
    outage(harness, days=3000, minutes=2)
    assert harness.agents()[3:] == ["job@2035-03-23T00:30:00Z"]


@pytest.mark.parametrize(
    ("overlap", "missed", "during", "after"),
    [
        ("allow", "latest", [1, 2, 3], [1, 2, 3]),
        ("skip", "latest", [1], [1]),
        ("wait", "latest", [1], [1, 3]),
        ("wait", "all", [1], [1, 2]),
        ("wait", "skip", [1], [1]),
    ],
)
def test_overlapping_runs(harness, overlap, missed, during, after):
    harness.hw.schedule("job", kind=Slow, cron="@hourly", overlap=overlap, missed=missed)
    harness.advance("3h")
    assert hours(harness) == during
    harness.send("job@2027-01-04T01:00:00Z", "end")
    harness.advance("1m")
    assert hours(harness) == after
    harness.hw.delete(harness.agents()[-1], erase=True)
    harness.advance("30m")
    assert hours(harness)[-1] == (3 if missed == "all" else 4)


def test_a_pause_holds_through_a_new_definition_and_makes_up_for_nothing(harness):
    hw = harness.hw
    hw.schedule("job", kind=Quick, cron="@hourly", missed="all")
    assert hw.pause_schedule("job") and not hw.pause_schedule("job")
    assert hw.schedule("job", kind=Quick, cron="@hourly", missed="all", task="new")
    (unread,) = hw.schedules()
    assert (unread.paused, unread.next_run, unread.task) == (True, None, "new")
    harness.advance("3h")
    assert hw.resume_schedule("job") and not hw.resume_schedule("job")
    harness.advance("1h")
    assert hours(harness) == [4] and harness.result(harness.agents()[0]) == "new"


def test_new_times_count_from_their_change_and_a_new_task_keeps_missed_runs(harness):
    harness.hw.schedule("job", kind=Quick, cron="@yearly", missed="all")
    harness.advance("3h")
    harness.hw.schedule("job", kind=Quick, cron="@hourly", missed="all", task=1)
    harness._cluster.now_ms += 7_200_000
    assert harness.hw.schedule("job", kind=Quick, cron="@hourly", missed="all", task=True)
    harness.advance(0)
    assert hours(harness) == [4, 5]


def change_during_outage(harness, *changes, missed):
    """An hourly schedule gets each of these expressions after two more hours without a node."""
    harness.hw.schedule("job", kind=Quick, cron="@hourly", missed=missed)
    harness.advance(0)
    for cron in changes:
        harness._cluster.now_ms += 7_200_000
        harness.hw.schedule("job", kind=Quick, cron=cron, missed=missed, task=cron)


@pytest.mark.parametrize(
    ("missed", "changes", "expected"),
    [
        ("latest", ["@daily"], [2]),
        ("all", ["@daily"], [1, 2]),
        ("skip", ["@daily"], []),
        ("latest", ["0 3 * * *", "@daily"], [3]),
        ("latest", ["@yearly", "@daily"], [2]),
        ("all", ["0 4 * * *", "@daily"], [1, 2, 4]),
    ],
)
def test_new_times_keep_the_runs_that_were_due_before(harness, missed, changes, expected):
    change_during_outage(harness, *changes, missed=missed)
    harness.advance("3h")
    assert hours(harness) == expected
    assert {harness.result(run) for run in harness.agents()} <= {"@daily"}
    harness.advance("1d")
    assert hours(harness) == [*expected, 0]
    assert harness.state(AGENT).task["former_times"] == []


def test_a_pause_drops_the_runs_of_former_times(harness):
    change_during_outage(harness, "@daily", missed="all")
    assert harness.hw.schedules()[0].next_run.hour == 1
    harness.hw.pause_schedule("job")
    harness.hw.resume_schedule("job")
    harness.advance("1d")
    assert hours(harness) == [0]


def test_former_times_end_once_an_earlier_release_has_started_a_later_run(harness):
    change_during_outage(harness, "@daily", missed="all")
    plan = Schedules(harness.hw._life, list)._read(AGENT)
    midnight_s = plan.times.next_after(plan.after_s)
    assert plan.with_({"after_s": midnight_s}).next_due(midnight_s) == midnight_s + 86_400


def test_a_deleted_schedule_leaves_its_runs_and_its_name_is_free(harness):
    hw = harness.hw
    hw.schedule("job", kind=Slow, cron="@hourly")
    harness.advance("1h")
    hw.pause_schedule("job")
    hw.delete_schedule("job")
    for call in (hw.delete_schedule, hw.pause_schedule, hw.resume_schedule):
        with pytest.raises(AgentNotFound, match="schedule 'job' does not exist"):
            call("job")
    harness.advance("1h")
    assert (hw.schedules(), hours(harness)) == ([], [1])
    assert hw.schedule("job", kind=Slow, cron="@hourly")
    harness.advance("1h")
    assert hours(harness) == [1, 3]


def test_a_schedule_whose_agent_has_ended_is_created_again(harness):
    def end(agent):
        with agent.change() as state:
            state.then(Done())

    harness.hw.schedule("job", kind=Quick, cron="@hourly")
    harness.call(AGENT, end)
    assert harness.hw.schedules() == []
    assert harness.hw.schedule("job", kind=Quick, cron="@hourly")
    harness.advance("1h")
    assert hours(harness) == [1]


def test_the_state_does_not_grow(harness):
    harness.hw.schedule("job", kind=Quick, cron="@hourly")
    sizes = []
    for _ in range(2):
        harness.advance("20h")
        sizes.append(len(pack(harness._cluster.agents[AGENT].document)))
    assert sizes[1] - sizes[0] < 5  # counters


def test_a_task_is_upgraded_from_the_version_that_it_was_written_for(harness):
    class Newer(Quick):
        kind = "Quick"
        migrations = Migrations()

    @Newer.migrations.upgrade(from_version=1)
    def to_cents(state):
        state.task *= 100

    harness.hw.schedule("old", kind=Quick, cron="@hourly", task=2)
    harness.deploy(Newer)
    harness.hw.schedule("new", kind=Newer, cron="@hourly", task=300)
    harness.advance("1h")
    assert sorted(map(harness.result, harness.agents())) == [200, 300]


def test_errors_never_pause_a_schedule(monkeypatch):
    def refuse(*_):
        raise ConfigError("no right to write")

    with Harness(Quick, now=NOW, retry=True) as harness:
        harness.hw.schedule("job", kind=Quick, cron="@hourly")
        with monkeypatch.context() as patched:
            patched.setattr(ScheduleAgent, "_start", refuse)
            harness.advance("35m")
        assert harness.hw.schedules()[0].status == "failing"
        harness.advance("2m")
        assert hours(harness) == [1]


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("30 2 * * *", "2027-03-27T12:00+01:00", ["28 03:00+0200", "29 02:30+0200"]),
        ("0 30 2 * * *", "2027-03-27T12:00+01:00", ["28 03:00+0200", "29 02:30+0200"]),
        ("0,30 2,3 * * *", "2027-03-28T01:00+01:00", ["28 03:00+0200", "28 03:30+0200"]),
        ("30 * * * *", "2027-03-28T01:00+01:00", ["28 01:30+0100", "28 03:30+0200"]),
        ("30 2 * * *", "2027-10-30T12:00+02:00", ["31 02:30+0200", "01 02:30+0100"]),
        ("30 2 * * *", "2027-10-31T02:10+01:00", ["01 02:30+0100"]),
        ("30 * * * *", "2027-10-31T02:00+02:00", ["31 02:30+0200", "31 02:30+0100"]),
        ("@Weekly", "2027-01-04T00:00+01:00", ["10 00:00+0100"]),
        (" 0  9 * jan mon-fri\n", "2027-01-08T10:00+01:00", ["11 09:00+0100"]),
    ],
)
def test_due_times_and_daylight_saving(cron, after, expected):
    first_s = at_s = int(datetime.fromisoformat(after).timestamp())
    times = Cron.checked(cron, ZoneInfo("Europe/Berlin"), at_s)
    for text in expected:
        at_s = times.next_after(at_s)
        assert f"{times.local(at_s):%d %H:%M%z}" == text
        assert times.last_in(first_s, at_s) == times.last_in(first_s, at_s + 1500) == at_s


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"cron": "every day"}, "wrong number of fields; write minute"),
        ({"cron": "0 24 * * *"}, "bad hour"),
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "0 0 */20 * 1L"}, "never due"),
        ({"cron": "@reboot"}, "@daily"),
        ({"cron": None}, "cron is"),
        ({"zone": "Berlin"}, "did you mean 'Europe/Berlin'"),
        ({"zone": "Europe/Berln"}, "did you mean 'Europe/Berlin'"),
        ({"zone": "localtime"}, "name of a time zone"),
        ({"zone": timezone(timedelta(hours=2))}, "name of a time zone"),
        ({"zone": None}, "name of a time zone"),
        ({"name": ""}, "printable text"),
        ({"name": "a\nb"}, "printable text"),
        ({"name": "é" * 201}, "400 bytes"),
        ({"name": "!a"}, "reserved"),
        ({"name": 7}, "must be a string"),
        ({"missed": "some"}, "latest, all, skip"),
        ({"overlap": True}, "allow, skip, wait"),
        ({"kind": None}, "kind must be"),
        ({"labels": ["a"]}, "mapping"),
        ({"task": "x" * 2_000_000}, "limit"),
    ],
)
def test_bad_input_is_refused_and_stores_nothing(harness, given, message):
    with pytest.raises((ConfigError, TooLarge), match=message):
        harness.hw.schedule(**{"name": "job", "kind": Quick, "cron": "@daily", **given})
    assert not harness._cluster.agents


def test_the_machines_own_zone_is_not_offered_under_another_name(monkeypatch):
    monkeypatch.setattr("zoneinfo.available_timezones", lambda: {"build/etc/localtime", "UTC"})
    assert _zone_names.__wrapped__() == {"utc": "UTC"}


def test_a_schedule_keeps_its_spelling_until_an_earlier_release_changes_it(harness, caplog):
    assert harness.hw.schedule("job", kind=Quick, cron="0 22-2 ? * monday")
    harness.advance("4h")
    assert not harness.hw.schedule("job", kind=Quick, cron="0 22-2 ? * monday")
    assert (hours(harness), harness.hw.schedules()[0].cron) == ([1, 2], "0 22-2 ? * monday")
    harness._fleet.node.life.context.inboxes.send(AGENT, {"cron": "@daily"}, topic="changes")
    assert harness.hw.schedules()[0].cron == "@daily"
    harness.hw.schedule("job", kind=Quick, cron="30 2 * * * 0")
    assert "the first is the second" in caplog.text


def set_back(harness, **duration):
    harness._cluster.now_ms -= timedelta(**duration) // timedelta(milliseconds=1)
    outage(harness)  # a Harness's timers, unlike a node's, go by the same clock


def test_a_clock_that_was_ahead_silences_nothing_and_repeats_no_run(harness):
    harness.hw.schedule("job", kind=Quick, cron="@hourly")
    outage(harness, hours=4)
    harness.hw.delete("job@2027-01-04T04:00:00Z")
    set_back(harness, hours=4)
    assert not harness.hw.schedule("job", kind=Quick, cron="@hourly")
    harness.advance("6h")
    assert hours(harness) == [1, 2, 3, 5, 6]


def test_a_clock_that_was_behind_leaves_no_missed_runs(harness):
    harness.hw.schedule("job", kind=Quick, cron="@hourly", missed="all")
    set_back(harness, days=2)
    assert harness._cluster.agents[AGENT].document["task"]["rewound_s"]
    outage(harness, days=2, hours=1)
    assert hours(harness) == [1]
