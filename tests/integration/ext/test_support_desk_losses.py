"""The support desk runs with expiry, loses events and both tables, and is rebuilt."""

import json
from collections import Counter
from contextlib import ExitStack, closing

import pytest

import headwater
from examples.mock_server import FiveAtOnce, mock_server
from examples.support_desk import topics
from headwater.local import LocalKafka
from headwater.upgrade.topic_set import TopicSet
from tests.integration.ext.test_support_desk import (
    FIRST_RELEASE,
    NUMBERS,
    PATIENCE_S,
    QUARTERS,
    REFUNDS,
    await_asking,
    start_node,
    submit,
)
from tests.support.clusters import fresh_config
from tests.support.damage import delete_events
from tests.support.fleet import await_compacted
from tests.support.processes import eventually, programs
from tests.support.rebuilding import lose
from tests.support.restoring import once
from tests.support.stored import command

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]


@pytest.mark.timeout(3 * PATIENCE_S)
def test_the_accounts_are_exact_after_a_partial_rebuild(tmp_path, monkeypatch):
    def start(name):
        words = ["services", "compactor", "detector", "strategies"]
        return (
            start_node(run, name, FIRST_RELEASE, "--sleep-after", "1s", **variables),
            run.start(f"services-{name}", "headwater", words),
            run.start(f"retention-{name}", "headwater", ["retain"], HEADWATER_FINISHED_KEEP="3s"),
        )

    def has_results(numbers):
        for record in consumer.consume(10_000, 0.2):
            number = int(record.key().removeprefix(b"ticket-"))
            assert json.loads(record.value())["refund"] == number * (number in REFUNDS)
            results[number] += 1
        return results.keys() >= set(numbers)

    def answer(numbers):
        """Until only the tickets with refunds are stored, which wait for their approvals."""
        submit(numbers)
        eventually(lambda: has_results({*numbers} - {*REFUNDS}), PATIENCE_S, "the results")
        waiting = {f"ticket-{number}" for number in REFUNDS if number <= numbers[-1]}
        with headwater.connect(config) as hw:
            eventually(lambda: set(hw.agents(kind="Ticket")) == waiting, PATIENCE_S, "expiry", 1)
        await_compacted(config, 2)

    with ExitStack() as stack:
        kafka = stack.enter_context(LocalKafka())  # the example's topics have no prefix
        config = fresh_config(kafka, partitions=2, profile="default", lease="20s")
        monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", config.bootstrap_servers)
        topics.create_topics()
        variables = stack.enter_context(mock_server(FiveAtOnce(lambda: None)))
        run = stack.enter_context(programs(config, tmp_path))
        consumer, results = stack.enter_context(closing(topics.results())), Counter()
        running = start("a")
        answer(QUARTERS[0])
        once(config, str(tmp_path / "backup"))
        answer(QUARTERS[1])
        ranges = TopicSet(config).ranges("events", 2)
        answer(QUARTERS[2])
        for each in running:
            each.end(PATIENCE_S)
        for partition, (_, end) in enumerate(ranges):
            delete_events(config, partition, end)
        lose(config)

        done = json.loads(command(config, "rebuild", "--partial", "--yes", "--json").stdout)

        assert (done["replaced"], len(done["gaps"]), done["unprovable"]) == (True, 2, {})
        named = {*done["losses"]["lost"], *done["losses"]["lost_inboxes"]}
        named = {number for number in NUMBERS if f"ticket-{number}" in named}
        assert named <= {*QUARTERS[1]} & {*REFUNDS}  # the others have expired
        assert command(config, "effects", "allow", "--yes").returncode == 0
        start("b")
        answer(QUARTERS[3])
        hw = stack.enter_context(headwater.connect(config))
        for number in REFUNDS:
            await_asking(hw, number)
            hw.send(f"ticket-{number}", True, topic="approval-1")
        eventually(lambda: has_results(NUMBERS), PATIENCE_S, "all results")
        eventually(lambda: not list(hw.agents()), PATIENCE_S, "all agents have expired", 1)
        assert has_results(NUMBERS)
        assert results == Counter(NUMBERS)
