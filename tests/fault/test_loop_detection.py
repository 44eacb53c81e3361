"""Real detectors and strategies neither miss a hung loop nor disturb a slow one.

All loops run side by side on two nodes, once, and each test reads what that run has left.
"""

from collections import Counter
from contextlib import closing
from dataclasses import dataclass

import pytest

import headwater
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.records import Command, CommandKind, FailureType, RecoveryStatus
from headwater.kafka.topics.setup import connect_fleet
from tests.support import loop_journal
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs
from tests.support.sight import Sight, sight_of

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long, pytest.mark.timeout(600)]

PATIENCE_S, FORMS = 240, ("", "_async")
HANGS = {"once": 1, "often": 3}
both = pytest.mark.parametrize("form", FORMS, ids=["plain", "async"])


@dataclass(kw_only=True)
class Evidence:
    journal: loop_journal.LoopJournal
    sight: Sight
    results: dict[str, str]
    audits: Counter[str]
    """By loop: the audit's requests for the hash of its state, before any was told to end."""

    def entries(self, loop):
        return self.journal.lines("entered", loop)

    def check_undisturbed(self, loop):
        assert self.results[loop] == "finished"
        assert len(self.entries(loop)) == 1
        assert not self.sight.seen(component=f"agent:{loop}")


def audits_of_owners(config, journal):
    owners = {(line["node"], line["loop"]) for line in journal.lines("entered")}
    with closing(FleetConsumer(config, "commands")) as feed:
        commands = [decoded(Command, message) for message in feed.read_all()]
    return Counter(
        agent.agent_id
        for command in commands
        if command.kind is CommandKind.VERIFY and command.reason == "audit"
        for agent in command.agents
        if (command.node_id, agent.agent_id) in owners
    )


def run_loops(hw, journal):
    """The waits last as long as the slow loops' calls. Returns the results and the audits."""
    hung = {f"hung{form}-{how}": hangs for form in FORMS for how, hangs in HANGS.items()}
    slow = [f"slow{form}" for form in FORMS]
    endless = [f"{kind}{form}" for kind in ("waiting", "steady") for form in FORMS]
    for loop, hangs in hung.items():
        hw.start(loop, kind=loop.partition("-")[0], task=hangs)
    for loop in endless + slow:
        hw.start(loop, kind=loop)
    results = {loop: hw.result(loop, timeout=PATIENCE_S) for loop in [*hung, *slow]}
    audits = audits_of_owners(hw.config, journal)
    for loop in endless:
        hw.send(loop, True, topic="end")
        results[loop] = hw.result(loop, timeout=PATIENCE_S)
    return results, audits


@pytest.fixture(scope="module")
def evidence(headwater_kafka, tmp_path_factory):
    directory = tmp_path_factory.mktemp("loops")
    config = fresh_config(headwater_kafka, profile="default", heartbeat="1s", lease="10s")
    connect_fleet(config)
    journal = loop_journal.LoopJournal(directory / "journal")
    environment = {loop_journal.VARIABLE: str(journal.path), "XDG_DATA_HOME": str(directory)}
    node = ["node", "run", "tests.support.slow_loops", "--no-supervise"]
    commands = {"n1": node, "n2": node} | {name: [name] for name in ("compact", "detect", "heal")}
    with (
        headwater.connect(config) as hw,
        programs(config, directory) as run,
        sight_of(config) as sight,
    ):
        started = {
            name: run.start(name, "headwater", ["-v", *words], **environment)
            for name, words in commands.items()
        }
        for name in ("n1", "n2"):
            started[name].await_logged(" started at ")
        results, audits = run_loops(hw, journal)
        eventually(
            lambda: not sight.unfinished(slow=False),
            PATIENCE_S,
            lambda: f"all recoveries end: {sight.unfinished(slow=False)}",
        )
        assert all(program.running for program in started.values())
        yield Evidence(journal=journal, sight=sight, results=results, audits=audits)


@both
def test_a_hung_loop_is_restarted_with_its_state(evidence, form):
    loop = f"hung{form}-once"
    assert evidence.results[loop] == "finished"
    assert len(evidence.entries(loop)) == 2


@both
def test_a_loop_that_hangs_again_is_reported_and_moved(evidence, form):
    loop = f"hung{form}-often"
    assert evidence.results[loop] == "finished"
    failures = evidence.sight.seen(FailureType.TIMEOUT, f"agent:{loop}")
    outcomes = [evidence.sight.outcomes[failure.failure_id].status for failure in failures]
    assert RecoveryStatus.SUCCEEDED in outcomes
    assert {entry["node"] for entry in evidence.entries(loop)} == {"n1", "n2"}


@both
def test_a_long_call_after_quick_changes_is_neither_reported_nor_restarted(evidence, form):
    evidence.check_undisturbed(f"slow{form}")


@both
def test_a_wait_for_a_message_may_outlast_the_deadline(evidence, form):
    evidence.check_undisturbed(f"waiting{form}")


@both
def test_the_audit_does_not_interrupt_a_running_loop(evidence, form):
    assert evidence.audits[f"steady{form}"] >= 2
    evidence.check_undisturbed(f"steady{form}")


def test_only_the_hung_loops_time_out_and_nothing_else_fails(evidence):
    failures = {(each.type, each.component) for each in evidence.sight.seen()}
    assert {each for each in failures if each[0] is not FailureType.PERFORMANCE_DEGRADATION} == {
        (FailureType.TIMEOUT, f"agent:hung{form}-often") for form in FORMS
    }


def test_a_long_call_is_no_degradation_of_its_node(evidence):
    degradations = evidence.sight.seen(FailureType.PERFORMANCE_DEGRADATION)
    assert not [each.description for each in degradations]
