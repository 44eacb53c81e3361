"""Records as producers write them, keys for duplicates, and ids from outside."""

import json
import math
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import msgspec
import pytest

from headwater import ConfigError, Done, HostedAgent, Wait
from headwater.drill.sandbox import abandoned_shadows
from headwater.kafka.groups.source_consumer import RawRecord
from headwater.log.messages.dead_letters import decode_letter, encode_letter
from headwater.log.messages.inboxes import inbox_id
from headwater.log.messages.limits import LIMIT_PREFIX
from headwater.log.messages.source_progress import progress_id
from headwater.node.sources.source import dead_letter_of, record_of
from headwater.state.runtime.belongings import PAGE_PREFIX, THREAD_PREFIX
from headwater.testing import Harness
from tests.unit.node.sources.test_sources import desk, reasons

OWN = [inbox_id("a", 1), f"{LIMIT_PREFIX}kind:Desk", progress_id("Desk", "tickets", 0)]
OWN += ["headwater.schedule:daily", "headwater.cancellation:1:0"]
OF_ADAPTERS = [f"{THREAD_PREFIX}a", f"{PAGE_PREFIX}a", "openai-agents/a", "pydantic-ai/a"]


def test_json_is_read_as_producers_write_it():
    codes = ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
    values = {'["é😀"]'.encode(code): ["é😀"] for code in codes} | {
        b'"cut \\ud83d"': "cut \ud83d",
        b'"cut \xed\xa0\xbd"': "cut \ud83d",
        b'"cut \xf0\x9f\x98"': "cut \ufffd",
        b'\xef\xbb\xbf[-Infinity, "\\ude00"]': [-math.inf, "\ude00"],
    }
    with Harness(desk()) as harness:
        for value in (*values, b"NaN", '"café"'.encode("latin-1"), (49).to_bytes(4), b""):
            harness.feed("tickets", value, key="a")
        *taken, last = harness.state("a").messages
        assert taken == list(values.values()) and math.isnan(last)
        assert len(harness.dead_letters) == 3


def test_a_decoder_need_not_know_byte_order_marks():
    with Harness(desk(decode=msgspec.json.decode)) as harness:
        harness.feed("tickets", "[1]".encode("utf-8-sig"), key="a")
        assert harness.state("a").messages == [[1]]


def test_half_an_emoji_may_be_in_an_id_a_key_and_a_label():
    kind = desk(agent_id=lambda r: r.value, key=lambda r: r.value, labels=lambda r: {"t": r.value})
    with Harness(kind) as harness:
        harness.feed("tickets", json.dumps("a\ud83d").encode())
        assert harness.labels("a\\ud83d") == {"t": "a\\ud83d"}


def test_numbers_and_uuids_are_ids():
    good = [70, 70.0, Decimal("70.00"), Decimal("7E+1"), b"70", 0, 0.0, -1.5, 2**70, UUID(int=1)]
    names = [*good, True, math.nan, 1e17, [7], (7).to_bytes(8)]
    with Harness(desk(agent_id=lambda record: names[record.value])) as harness:
        for index in range(len(names)):
            harness.feed("tickets", index)
        assert set(harness.agents()) == {"70", "0", "-1.5", str(2**70), str(UUID(int=1))}
        assert [each.offset for each in harness.dead_letters] == list(range(len(good), len(names)))
        assert "set decode_key" in reasons(harness)[-1]


def test_an_agent_gets_one_record_or_message_of_each_key():
    with Harness(desk(key=lambda record: record.value, then=Done(None))) as harness:
        for value in (1, b"null", 2, b"null"):
            harness.feed("tickets", value, key="a")
        finished = harness.hw.recover("a").version
        harness.feed("tickets", "1", key="a")
        harness.send("a", "again", key="2", start="Desk")
        harness.feed("tickets", 1, key="b")
        assert (harness.state("a").messages, harness.inbox("a")) == ([1, None, 2, None], [])
        assert (harness.hw.recover("a").version, harness.state("b").messages) == (finished, [1])


@pytest.mark.parametrize("headers", [(), (("headwater.source", b"1 X"), ("headwater.key", b"x"))])
@pytest.mark.parametrize("agent_id", ["", "a"])
def test_a_stored_letter_has_its_whole_record_and_its_kind(agent_id, headers):
    record = RawRecord("tickets", 1, 2, b"k", b"{", headers, 1234)
    letter = decode_letter(encode_letter(dead_letter_of(record, agent_id, "", 5).of_kind("A b")))
    assert (record_of(letter), letter.kind, letter.is_whole) == (record, "A b", True)
    assert letter.has_record and not decode_letter(encode_letter(letter.erased())).has_record


class Parent(HostedAgent):
    max_attempts = 1

    def step(self, agent):
        with agent.change() as state:
            state.spawn(state.task, kind="Desk")
            reports = state.inbox.take()
        return Done(str(reports[0].payload)) if reports else Wait("*")


@pytest.mark.parametrize("name", OWN)
def test_no_agent_gets_the_id_of_an_own_state(name):
    with Harness(desk(), Parent) as harness:
        harness.feed("tickets", 1, key="a")
        harness.feed("tickets", 2, key=name)
        assert "are reserved" in reasons(harness)[0]
        for call in (
            lambda: harness.start(name, kind="Desk"),
            lambda: harness.send(name, 3, start="Desk"),
            lambda: harness.hw.fork("a", 1, name),
            lambda: harness.send(name, 3),
        ):
            with pytest.raises(ConfigError, match="are reserved"):
                call()
        assert harness.agents() == ["a"]


def test_no_child_gets_the_id_of_an_own_state():
    with (
        Harness(desk()) as harness,
        harness.hw.agent("q") as agent,
        agent.change() as state,
        pytest.raises(ConfigError, match="are reserved"),
    ):
        state.spawn(OWN[1], kind="Desk")


def test_a_drill_takes_no_hosted_agent_for_its_shadow():
    observer = SimpleNamespace(routes=SimpleNamespace(all=list), node=lambda _: None)
    with Harness(desk()) as harness:
        harness.feed("tickets", 1, key="drill.18.volt")
        assert abandoned_shadows(harness.hw, observer) == []


@pytest.mark.parametrize("name", OF_ADAPTERS)
def test_only_a_program_starts_an_agent_with_the_prefix_of_an_adapter(name):
    with Harness(desk(then=Done(None)), Parent) as harness:
        with harness.hw.agent(f"{name}-state") as agent, agent.change() as state:
            state.messages.append("private")
        for key in (name, agent.agent_id):
            harness.feed("tickets", 0, key=key)
        assert ["are reserved" in each for each in reasons(harness)] == [True, True]
        assert harness.start(name, kind="Desk")
        harness.send(name, 1)
        harness.feed("tickets", 2, key=name)
        assert harness.state(name).messages == [1, 2]
        harness.send(f"{name}-sent", 3, start="Desk")
        harness.start("p", kind=Parent, task=f"{name}-child")
        harness.hw.fork("p", 1, f"{name}-fork")
        assert {f"{name}-{how}" for how in ("sent", "child", "fork")} <= set(harness.agents())
