"""The example support desk: in memory, and on nodes through a kill, a deploy and a restore."""

import json
import os
import runpy
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib import import_module

import httpx
import pytest
from confluent_kafka import TopicPartition
from openai import AsyncOpenAI

import headwater
from consumers.retention import Retention
from examples.mock_server import FiveAtOnce, mock_server
from examples.support_desk import topics
from headwater.concurrency.clock import wall_ms
from headwater.local import LocalKafka
from headwater.recovery.bulk import read_life
from headwater.recovery.verify import verify
from headwater.testing import Harness, crash_at_every_point
from headwater.upgrade.topic_set import TopicSet
from tests.support.clusters import fresh_config, ours
from tests.support.fleet import await_compacted
from tests.support.processes import eventually, programs
from tests.support.restoring import hashes, once, restored
from tests.support.stored import command

AGENTS = "examples.support_desk.agents"
FIRST_RELEASE = [AGENTS]
SECOND_RELEASE = ["tests.support.desk_in_cents", f"{AGENTS}:Check", f"{AGENTS}:Digest"]
IS_SOAK = bool(os.environ.get("HEADWATER_TEST_SOAK"))
TICKETS, LEVEL = (2000, pytest.mark.soak) if IS_SOAK else (200, pytest.mark.long)
PATIENCE_S = 100 + TICKETS
NUMBERS = range(TICKETS)
QUARTERS = [NUMBERS[part * TICKETS // 4 : (part + 1) * TICKETS // 4] for part in range(4)]
REFUNDS = NUMBERS[7::20]
EARLY_REFUNDS = REFUNDS[: len(REFUNDS) // 2]
"""They wait for their approvals through the deploy, unless they are cancelled."""
CANCELLED = EARLY_REFUNDS[::2]
FOLLOWED_UP = NUMBERS[: TICKETS // 2 : 10]
WITHDRAWN = "The ticket was withdrawn."
PLACES, INBOX, PER_CUSTOMER = 40, 20, 3
SPAM = range(10_000, 10_000 + max(2 * PLACES, TICKETS // 4))
URGENT, LATE = range(20_000, 20_005), range(30_000, 30_000 + 2 * PLACES)
DISPUTED, REMINDERS = 40_000, range(INBOX + 5)
"""A ticket that waits for its approval, and has more follow-ups than its inbox holds."""


def question(number, text="Help.", refund=0, customer="ann"):
    return {"id": number, "customer": customer, "text": text, "refund": refund}


@pytest.fixture
def replies():
    """What the mock answers next; None is a 429."""
    return []


@pytest.fixture
def agents(monkeypatch, replies):
    def reply(_):
        return replies.pop(0) if replies else {"role": "assistant", "content": "Yes."}

    with mock_server(reply) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        module = import_module(AGENTS)
        monkeypatch.setattr(module, "llm", None)
        yield module


def renew_client(agents):
    client = httpx.AsyncClient(verify=False, trust_env=False)  # loading certificates is slow
    agents.llm = AsyncOpenAI(http_client=client, max_retries=0)


def sent(harness):
    return [(each.key.decode(), json.loads(each.value)) for each in harness.sent("results")]


@pytest.mark.long
def test_each_question_has_one_result_wherever_the_node_dies(agents):
    def scenario(harness):
        renew_client(agents)
        harness.feed("tickets", question(1, refund=120))
        assert harness.hw.call("ticket-1", True, topic="approval-1") == "Refund approved."
        assert harness.result("ticket-1") == "Yes."
        harness.feed("tickets", question(1, refund=80))
        harness.send("ticket-1", True, topic="approval-1")
        harness.cancel(labels={"customer": "ann"})
        assert sent(harness) == [
            ("ticket-1", {"question": 1, "answer": "Yes.", "refund": 120}),
            ("ticket-1", {"question": 2, "answer": WITHDRAWN, "refund": 0}),
        ]

    assert crash_at_every_point(scenario, agents.Ticket, agents.Check) > 30


def test_a_429_a_bad_record_and_the_digest(agents, replies):
    renew_client(agents)
    replies.append(None)
    kinds = agents.Ticket, agents.Check, agents.Digest
    with Harness(*kinds, now=datetime(2027, 1, 4, tzinfo=UTC)) as harness:
        harness.hw.schedule("digest", kind=agents.Digest, cron="0 2 * * *")
        harness.feed("tickets", question(1))
        harness.feed("tickets", {"id": 2})
        harness.feed("tickets", question(3, refund=5))
        harness.advance("1d")
        assert [error.status_code for error in harness.errors] == [429]
        assert len(harness.dead_letters) == 1
        assert sent(harness) == [
            ("ticket-1", {"question": 1, "answer": "Yes.", "refund": 0}),
            ("digest@2027-01-04T02:00:00Z", {"waiting": ["ticket-3"]}),
        ]


def test_a_person_decides_each_refund_that_waits(agents, monkeypatch, capsys):
    renew_client(agents)
    with Harness(agents.Ticket, agents.Check) as harness:
        for number, refund in enumerate([0, 120, 80]):
            harness.feed("tickets", question(number, refund=refund))
        harness.advance("1d")
        monkeypatch.setattr(headwater, "connect", lambda: nullcontext(harness.hw))
        monkeypatch.setattr("builtins.input", lambda asked: "y" if "120" in asked else "n")
        runpy.run_module("examples.support_desk.approve")
        assert [result["refund"] for _, result in sent(harness)] == [0, 120, 0]
    lines = capsys.readouterr().out.splitlines()
    assert lines[::2] == ["Refund approved.", "Refund declined."] and "done" in lines[1]


class Results:
    """The committed records of `results`, by ticket and question."""

    def __init__(self):
        self.consumer, self.found = topics.results(), {}

    def read(self):
        for record in self.consumer.consume(10_000, 0.2):
            assert not record.error(), record.error()
            result = json.loads(record.value())
            key = int(record.key().removeprefix(b"ticket-")), result["question"]
            assert key not in self.found, f"{key} has two results"
            self.found[key] = result
        return self.found

    def wait_for(self, numbers, question=1):
        wanted = {(number, question) for number in numbers}
        eventually(
            lambda: wanted <= self.read().keys(),
            PATIENCE_S,
            f"{len(wanted)} results",
            progress=lambda: len(self.found),
        )

    def read_to_the_end(self):
        def is_at_the_end():
            self.read()
            return self.consumer.position([partition])[0].offset >= end

        partition = TopicPartition("results", 0)
        end = self.consumer.get_watermark_offsets(partition, timeout=PATIENCE_S)[1]
        eventually(is_at_the_end, PATIENCE_S, "all results are read")
        return self.found

    def close(self):
        self.consumer.close()


class HeldModel(FiveAtOnce):
    """Counts its calls. Those about spam and late tickets hang until ``released``."""

    def __init__(self, work):
        super().__init__(work)
        self.calls, self.released = [], threading.Event()

    def __call__(self, messages):
        text = messages[-1]["content"]
        if text.startswith(("Spam", "Late")) and not self.released.is_set():
            self.calls.append(text)
            self.released.wait(3 * PATIENCE_S)
            return None
        if (answer := super().__call__(messages)) is not None:
            self.calls.append(text)
        return answer

    def about(self, word):
        return [int(each.split()[1]) for each in self.calls if each.startswith(word)]


def submit(numbers, text="Help", customer=None):
    def record(number):
        name = customer or ("eve" if number in CANCELLED else f"customer-{number % 7}")
        return question(number, f"{text} {number}", number * (number in REFUNDS), name)

    topics.submit(*((number, json.dumps(record(number))) for number in numbers))


def start_node(run, name, release, *options, **env):
    words = ["node", "run", *release, *options, "--no-supervise", "--replicas", "0"]
    started = run.start(name, "headwater", [*words, "--data-dir", str(run.directory / name)], **env)
    eventually(lambda: " started at " in started.log.read_text(), PATIENCE_S, name, 0.1)
    return started


def own_desk(stack, tmp_path, monkeypatch):
    kafka = stack.enter_context(LocalKafka())  # the example's topics have no prefix
    config = fresh_config(kafka, partitions=2, profile="default", lease="20s")
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", config.bootstrap_servers)
    topics.create_topics()
    variables = stack.enter_context(mock_server(FiveAtOnce(lambda: None)))
    run = stack.enter_context(programs(config, tmp_path))
    results = stack.enter_context(closing(Results()))
    return config, variables, run, results


def await_asking(hw, number):
    def is_asking():
        with suppress(headwater.errors.AgentNotFound):
            return hw.get(f"ticket-{number}").state.status == "asking"

    eventually(is_asking, PATIENCE_S, f"ticket {number} waits for its approval", 0.2)


def check_results(found):
    assert len(found) == TICKETS + len(FOLLOWED_UP)
    for number in NUMBERS:
        result = found[number, 1]
        if number in CANCELLED:
            assert (result["answer"], result["refund"]) == (WITHDRAWN, 0)
        elif number in REFUNDS:
            assert (result["refund"], result["release"]) == (number, 2)
        else:
            assert result["answer"] == f"About: Help {number}"
    for number in FOLLOWED_UP:
        assert found[number, 2]["answer"] == f"About: Thanks {number}"


def await_backlog(hw, model, word, numbers):
    def is_queued():
        queued = list(hw.agents(labels={"customer": word}, status="waiting"))
        return (len(queued), len(model.about(word))) == (len(numbers) - PER_CUSTOMER, PER_CUSTOMER)

    submit(numbers, word, customer=word)
    eventually(is_queued, PATIENCE_S, f"the backlog of {word} waits", 0.5)


def dispute(hw):
    """Its last records wait in the topic, so the group's offset stays before all later ones."""
    questions = [
        question(DISPUTED, refund=9),
        *(question(DISPUTED, f"Well {n}") for n in REMINDERS),
    ]
    topics.submit(*((DISPUTED, json.dumps(each)) for each in questions))
    await_asking(hw, DISPUTED)


def cancel_a_backlog(hw, model, results):
    await_backlog(hw, model, "Spam", SPAM)
    submit(URGENT, "Urgent")
    results.wait_for(URGENT)
    cancelled = hw.cancel(labels={"customer": "Spam"}, timeout=PATIENCE_S)
    assert sorted(cancelled) == [f"ticket-{number}" for number in SPAM]
    results.wait_for(model.about("Spam"))


def expire_finished_tickets(hw, run):
    def is_one_left():
        return list(hw.agents(kind="Ticket")) == [f"ticket-{DISPUTED}"]

    retention = run.start("retention", "headwater", ["retain"], HEADWATER_FINISHED_KEEP="2s")
    eventually(is_one_left, PATIENCE_S, "the finished tickets have expired", 1)
    retention.end(PATIENCE_S)


def back_up_a_backlog(hw, model, directory):
    """Its last ten tickets are delivered after the backup, so a restore needs them again."""
    await_backlog(hw, model, "Late", LATE[:-10])
    once(hw.config, str(directory / "backup"))
    submit(LATE[-10:], "Late", customer="Late")
    eventually(lambda: f"ticket-{LATE[-1]}" in hw.agents(), PATIENCE_S, "the last ticket", 0.5)


def finish_after_a_restore(config, directory, results, variables):
    def are_done():
        return sorted(hw.agents(kind="Ticket", status="done")) == names

    names = [f"ticket-{number}" for number in (*LATE, DISPUTED)]
    restored(config, str(directory / "backup"))
    with programs(config, directory) as run, headwater.connect(config) as hw:
        run.start("compactor", "headwater", ["services", "compactor"])
        start_node(run, "d", SECOND_RELEASE, "--max-agents", str(PLACES), **variables)
        results.wait_for(LATE)
        hw.send(f"ticket-{DISPUTED}", True, topic="approval-1")
        results.wait_for([DISPUTED], question=1 + len(REMINDERS))
        eventually(are_done, PATIENCE_S, "all tickets are done", 0.5)
        assert sorted(hw.agents(kind="Ticket")) == names
        assert [each for each in verify(hw._recovery) if not each.ok] == []


def check_backlog(found, model, interrupted):
    """Each question has one result and one call. Only the interrupted calls were made again."""
    spam = model.about("Spam")
    assert len(spam) == len(interrupted) == PER_CUSTOMER
    asked = {(number, 1): f"Urgent {number}" for number in URGENT}
    asked |= {(number, 1): f"Late {number}" for number in LATE}
    asked |= {(DISPUTED, 2 + number): f"Well {number}" for number in REMINDERS}
    unanswered = [*(f"Spam {n}" for n in spam), *(f"Late {n}" for n in interrupted)]
    checks = [f"Check the {each} for a refund of 9." for each in ("order", "policy")]
    calls = [*asked.values(), *unanswered, *checks, "Refund approved."]
    assert Counter(model.calls) == Counter(calls)
    assert found.pop((DISPUTED, 1))["refund"] == 9
    answers = {key: f"About: {text}" for key, text in asked.items()}
    answers |= {(number, 1): WITHDRAWN for number in spam}
    # The mock appends the notes of a ticket's checks to each later answer.
    given = {key: each["answer"].partition(" About: Check")[0] for key, each in found.items()}
    assert {key: text for key, text in given.items() if key[0] >= TICKETS} == answers


@pytest.mark.kafka
@pytest.mark.fault
@LEVEL
@pytest.mark.timeout(3 * PATIENCE_S)
def test_through_a_kill_a_deploy_a_backlog_and_a_restore(headwater_kafka, tmp_path, monkeypatch):
    def have_all_ended():
        return len(list(hw.agents(kind="Ticket", status=["done", "cancelled"]))) == TICKETS

    kafka = ours(headwater_kafka)  # the example's topics have no prefix
    config = fresh_config(kafka, partitions=2, profile="default", lease="60s")
    config = config.with_(max_inbox_messages=INBOX)
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", config.bootstrap_servers)
    topics.create_topics()
    answering = threading.Event()
    model = HeldModel(lambda: (answering.wait(PATIENCE_S), time.sleep(0.02)))
    with (
        mock_server(model) as variables,
        programs(config, tmp_path) as run,
        headwater.connect(config) as hw,
        closing(Results()) as results,
        ExitStack() as stack,
    ):
        stack.callback(model.released.set)
        words = ["services", "compactor", "detector", "strategies"]
        services = run.start("services", "headwater", words)
        submit(QUARTERS[0])
        doomed = start_node(run, "a", FIRST_RELEASE, HEADWATER_LEASE="10s", **variables)
        eventually(lambda: model.running == 5, PATIENCE_S, "node a has all permits")
        old = start_node(run, "b", FIRST_RELEASE, **variables)
        submit(QUARTERS[1])
        assert model.refused == 0
        doomed.kill()
        answering.set()
        results.wait_for({*QUARTERS[0], *QUARTERS[1]} - {*REFUNDS})
        refused_in_the_kill = model.refused
        for number in EARLY_REFUNDS:
            await_asking(hw, number)

        # The permits of cancelled calls, and restored agents, wait for this lease.
        small = variables | {"HEADWATER_LEASE": "20s", "HEADWATER_MAX_INBOX_MESSAGES": str(INBOX)}
        new = start_node(run, "c", SECOND_RELEASE, "--max-agents", str(PLACES), **small)
        submit(QUARTERS[2])
        assert len(hw.cancel(labels={"customer": "eve"}, timeout=PATIENCE_S)) == len(CANCELLED)
        results.wait_for(QUARTERS[2][:1])
        submit(QUARTERS[3])
        old.end(PATIENCE_S)
        submit(FOLLOWED_UP, "Thanks")
        results.wait_for({*NUMBERS} - {*REFUNDS})
        for number in {*REFUNDS} - {*CANCELLED}:
            hw.send(f"ticket-{number}", True, topic="approval-1", start="Ticket")
        results.wait_for(NUMBERS)
        results.wait_for(FOLLOWED_UP, question=2)
        eventually(have_all_ended, PATIENCE_S, "all tickets have ended", 0.5)
        check_results(results.read_to_the_end())
        assert model.refused == refused_in_the_kill

        model.calls.clear()
        dispute(hw)
        cancel_a_backlog(hw, model, results)
        expire_finished_tickets(hw, run)
        back_up_a_backlog(hw, model, tmp_path)
        new.kill()
        services.kill()
        interrupted = model.about("Late")
        model.released.set()
        elsewhere = config.with_(prefix=f"restored-{config.prefix}")
        finish_after_a_restore(elsewhere, tmp_path, results, small)
        check_backlog(results.read_to_the_end(), model, interrupted)


@pytest.mark.kafka
@pytest.mark.fault
@LEVEL
@pytest.mark.timeout(3 * PATIENCE_S)
def test_through_a_rebuild_after_pruning_that_is_killed_once(tmp_path, monkeypatch):
    def start(name, release):
        words = ["services", "compactor", "detector", "strategies"]
        services = run.start(f"services-{name}", "headwater", words)
        return start_node(run, name, release, "--sleep-after", "1s", **variables), services

    def answer(numbers):
        submit(numbers)
        results.wait_for({*numbers} - {*REFUNDS})

    def are_asleep():
        return all(read_life(hw._recovery, f"ticket-{n}").sleep for n in EARLY_REFUNDS)

    def accounts():
        with headwater.connect(config) as reader:
            lists = {each: sorted(reader.agents(status=each)) for each in ("done", "waiting")}
            return hashes(reader), lists, sorted(reader.agents(labels={"customer": "eve"}))

    with ExitStack() as stack:
        config, variables, run, results = own_desk(stack, tmp_path, monkeypatch)
        running = start("a", FIRST_RELEASE)
        answer(QUARTERS[0])
        await_compacted(config, 2)
        once(config, str(tmp_path / "backup"))
        answer(QUARTERS[1])
        with headwater.connect(config) as hw:
            eventually(are_asleep, PATIENCE_S, "the open tickets sleep", 0.5)
        for each in running:
            each.end(PATIENCE_S)
        with closing(Retention(config, 2)) as retention:
            retention.policy = replace(retention.policy, parts_keep=timedelta(0))
            retention.run(wall_ms() + 2 * 86_400_000)
        before = accounts()
        TopicSet(config).delete(["snapshots", "index"])

        assert (
            command(config, "rebuild", "--yes", crash_at="rebuild.index_written").returncode == -9
        )
        done = command(config, "rebuild", "--yes", "--json")

        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["from_backup"] == [0, 1]
        assert accounts() == before
        start("b", SECOND_RELEASE)
        hw = stack.enter_context(headwater.connect(config))
        assert len(hw.cancel(labels={"customer": "eve"}, timeout=PATIENCE_S)) == len(CANCELLED)
        submit(FOLLOWED_UP, "Thanks")
        answer([*QUARTERS[2], *QUARTERS[3]])
        for number in {*REFUNDS} - {*CANCELLED}:
            hw.send(f"ticket-{number}", True, topic="approval-1", start="Ticket")
        results.wait_for(NUMBERS)
        results.wait_for(FOLLOWED_UP, question=2)
        check_results(results.read_to_the_end())
        assert [each for each in verify(hw._recovery) if not each.ok] == []


@pytest.mark.kafka
@pytest.mark.fault
@LEVEL
@pytest.mark.timeout(3 * PATIENCE_S)
def test_with_expiry_the_number_of_stored_agents_levels_off(tmp_path, monkeypatch):
    """Tickets arrive as fast as the desk answers them, and never wait for retention."""

    def answer(numbers):
        refund = numbers[0]
        topics.submit(*((n, json.dumps(question(n, refund=9 * (n == refund)))) for n in numbers))
        await_asking(hw, refund)
        reply = hw.call(f"ticket-{refund}", True, topic="approval-1", timeout=PATIENCE_S)
        assert reply == "Refund approved."
        results.wait_for(numbers)

    def is_level():
        """The later half of the tickets has added less than a tenth of its number."""
        half = len(stored) // 2
        return half >= 10 and max(stored[half:]) < max(stored[:half]) + half * batch / 10

    batch, stored = TICKETS // 5, []
    with ExitStack() as stack:
        config, variables, run, results = own_desk(stack, tmp_path, monkeypatch)
        hw = stack.enter_context(headwater.connect(config))
        run.start("compactor", "headwater", ["services", "compactor"])
        for name in ("retention-a", "retention-b"):
            run.start(name, "headwater", ["retain"], HEADWATER_FINISHED_KEEP="5s")
        start_node(run, "a", FIRST_RELEASE, **variables)
        while not is_level():
            assert len(stored) < 50, f"the stored agents keep growing: {stored}"
            answer(range(len(stored) * batch, (len(stored) + 1) * batch))
            stored.append(len(list(hw.agents())))
        print(f"stored after each {batch} tickets: {stored}")
        eventually(lambda: not list(hw.agents()), PATIENCE_S, "all agents have expired", 1)
        refunds = Counter(each["refund"] for each in results.read_to_the_end().values())
        assert refunds == {9: len(stored), 0: len(stored) * (batch - 1)}
        assert [each for each in verify(hw._recovery) if not each.ok] == []


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(600)
def test_one_command_starts_everything(tmp_path):
    def has_answered():
        assert desk.running, desk.tail()
        return 'ticket-1 {"question": 1' in desk.log.read_text()

    unset = "HEADWATER_BOOTSTRAP_SERVERS", "HEADWATER_NODE_ID", "OPENAI_API_KEY", "OPENAI_BASE_URL"
    with programs(headwater.Config(bootstrap_servers="unused", partitions=1), tmp_path) as run:
        desk = run.start("all", "examples.support_desk", [], **dict.fromkeys(unset, ""))
        eventually(has_answered, 300, "the first ticket has its result", 0.3)
        desk.end(PATIENCE_S)
