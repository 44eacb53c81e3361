"""What the records of a source become, on the Harness."""

import gzip
import json
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from click.testing import CliRunner
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.error import SchemaRegistryError
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.serialization import SerializationContext, StringDeserializer
from pydantic import BaseModel

from headwater import ConfigError, Done, HostedAgent, InboxFull, Source, Wait
from headwater.cli import cli
from headwater.testing import Harness

AVRO = json.dumps({"type": "record", "name": "T", "fields": [{"name": "id", "type": "long"}]})
VALUES = SerializationContext("tickets", "value")


def desk(*, types=(), then=None, **options):
    def step(self, agent):
        with agent.change() as state:
            state.messages.extend(each.payload for each in state.inbox.take())
        return then or Wait("*")

    sources = [Source("tickets", **options)]
    return type("Desk", (HostedAgent,), {"sources": sources, "step": step, "types": types})


def by_id(record):
    return f"ticket-{record.value['id']}"


def reasons(harness):
    return [each.reason for each in harness.dead_letters]


def test_a_record_starts_its_agent_and_a_later_one_reopens_it():
    kind = desk(agent_id=by_id, labels=lambda r: {"user": r.value["user"]}, then=Done(None))
    with Harness(kind) as harness:
        harness.feed("tickets", {"id": 7, "user": "ann"})
        assert (harness.status("ticket-7"), harness.labels("ticket-7")) == ("done", {"user": "ann"})
        harness.feed("tickets", {"id": 7, "user": "bob"})
        assert [each["user"] for each in harness.state("ticket-7").messages] == ["ann", "bob"]


def test_a_message_names_its_record_and_may_carry_key_and_headers():
    kind = desk(
        decode_key=StringDeserializer(),
        payload=lambda r: [r.key, r.value, r.headers["traceparent"]],
        message_topic="user",
    )
    with Harness(kind) as harness:
        harness.feed("tickets", None, key="a")
        harness.feed("tickets", 1, key="a", headers={"traceparent": "00-1"}, run=False)
        (message,) = harness.inbox("a")
    assert (message.topic, message.sender) == ("user", "tickets[0]@1")
    assert message.payload == ["a", 1, b"00-1"]


def test_tombstones_old_and_unwanted_records_are_skipped():
    kind = desk(where=lambda record: record.value != 2, since=datetime(2030, 1, 2, tzinfo=UTC))
    with Harness(kind, now=datetime(2030, 1, 1, tzinfo=UTC)) as harness:
        harness.feed("tickets", 1, key="a")
        harness.advance("1d")
        for value in (None, 2, 3):
            harness.feed("tickets", value, key="a")
        assert (harness.state("a").messages, harness.dead_letters) == ([3], [])
    with Harness(desk(tombstones=True)) as harness:
        harness.feed("tickets", None, key="a")
        assert harness.state("a").messages == [None]


@pytest.mark.parametrize(
    ("options", "value", "reason"),
    [
        ({}, b"{", "it cannot be decoded: DecodeError"),
        ({"decode": gzip.decompress}, b"no gzip", "it cannot be decoded: BadGzipFile"),
        ({}, {"no": "id"}, "it cannot be mapped to an agent: KeyError: 'id'"),
        ({"agent_id": None}, 1, "it has no key"),
        ({"agent_id": lambda _: None}, 1, "agent id must be a string"),
        ({"agent_id": lambda _: "!x"}, 1, "are reserved"),
        ({"payload": lambda _: object()}, {"id": 1}, "made a message: UnsupportedValue"),
        ({}, {"id": 1, "text": "x" * 2000}, "made a message: TooLarge"),
    ],
)
def test_a_bad_record_is_a_dead_letter_with_its_reason(options, value, reason):
    with Harness(desk(**{"agent_id": by_id} | options), max_message_bytes=1000) as harness:
        harness.feed("tickets", value)
        (letter,) = harness.dead_letters
        assert reason in letter.reason
        assert value == (letter.value if isinstance(value, bytes) else json.loads(letter.value))
        assert harness.agents() == []


def test_a_record_for_an_agent_of_another_kind_is_a_dead_letter_that_its_erasure_finds():
    class Other(HostedAgent):
        def step(self, agent):
            return Wait("*")

    with Harness(desk(agent_id=by_id), Other) as harness:
        harness.start("ticket-1", kind=Other)
        harness.feed("tickets", {"id": 1}, key="k")
        (letter,) = harness.dead_letters
        assert "is of kind 'Other'" in letter.reason
        assert (letter.agent_id, letter.headers) == ("ticket-1", (("headwater.key", b"k"),))
        assert harness.inbox("ticket-1") == []


def test_a_record_for_a_cancelled_agent_is_a_dead_letter():
    with Harness(desk()) as harness:
        harness.feed("tickets", 1, key="a")
        harness.cancel("a")
        harness.feed("tickets", 2, key="a")
        assert "AgentCancelled" in reasons(harness)[0]
        assert harness.state("a").messages == [1]


def test_a_full_inbox_is_no_dead_letter():
    with Harness(desk(), max_inbox_messages=1) as harness:
        harness.feed("tickets", 1, key="a", run=False)
        with pytest.raises(InboxFull):
            harness.feed("tickets", 2, key="a", run=False)
        assert harness.dead_letters == []


def test_a_decoder_may_return_a_type_of_the_kind():
    class Order(BaseModel):
        id: int

    with Harness(desk(decode=Order.model_validate_json, types=[Order])) as harness:
        harness.feed("tickets", {"id": 1}, key="a")
        harness.feed("tickets", {"id": "x"}, key="a")
        assert harness.state("a").messages == [Order(id=1)]
        assert "ValidationError" in reasons(harness)[0]


@pytest.mark.parametrize(
    ("schema", "serializer", "deserializer"),
    [
        (AVRO, AvroSerializer, AvroDeserializer),
        ('{"title": "T", "type": "object"}', JSONSerializer, JSONDeserializer),
    ],
)
def test_deserializers_of_the_schema_registry_decode(schema, serializer, deserializer):
    registry = SchemaRegistryClient.new_client({"url": "mock://"})
    encoded = serializer(schema_str=schema, schema_registry_client=registry)({"id": 7}, VALUES)
    decode = deserializer(schema_str=None, schema_registry_client=registry)
    with Harness(desk(agent_id=by_id, decode=decode)) as harness:
        for value in (b"not framed", b"\0\0\0\0\x63\x0e", encoded):
            harness.feed("tickets", value)
        assert harness.state("ticket-7").messages == [{"id": 7}]
        assert [each.offset for each in harness.dead_letters] == [0, 1]


class Registry(BaseHTTPRequestHandler):
    def do_GET(self):
        status, body = self.server.answer if "/schemas/ids/" in self.path else (200, [])
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


def test_a_registry_that_does_not_answer_makes_no_dead_letter():
    server = HTTPServer(("127.0.0.1", 0), Registry)
    registry = SchemaRegistryClient(
        {"url": f"http://127.0.0.1:{server.server_port}", "max.retries": 0}
    )
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    with Harness(desk(agent_id=by_id, decode=AvroDeserializer(registry))) as harness:
        try:
            for server.answer in [(503, {"error_code": 50003}), (401, {}), (404, "a proxy's")]:
                with pytest.raises(SchemaRegistryError):
                    harness.feed("tickets", b"\0\0\0\0\x01\x0e")
            server.answer = 404, {"error_code": 40403, "message": "Schema not found"}
            harness.feed("tickets", b"\0\0\0\0\x02\x0e")
            server.answer = 200, {"schema": AVRO}
            harness.feed("tickets", b"\0\0\0\0\x01\x0e")
        finally:
            server.shutdown()
            server.server_close()
        with pytest.raises(Exception, match="refused"):
            harness.feed("tickets", b"\0\0\0\0\x03\x0e")
        assert harness.state("ticket-7").messages == [{"id": 7}]
        (reason,) = reasons(harness)
        assert "Schema not found" in reason


def test_a_class_may_have_sources_of_another_meaning():
    with Harness(type("K", (desk(),), {"sources": ["wiki", "news"]})) as harness:
        assert harness.start("a", kind="K")


def test_the_plan_lets_only_nodes_read_a_source():
    words = ["topics", "plan", "node", "client", "--source", "tickets", "--json"]
    env = {"HEADWATER_BOOTSTRAP_SERVERS": "127.0.0.1:1", "HEADWATER_PREFIX": "headwater."}
    node, client = json.loads(CliRunner(env=env).invoke(cli, words).stdout)["roles"]
    for role, expected in ((node, True), (client, False)):
        names = [name for r in role["rights"] if "Read" in r["operations"] for name in r["names"]]
        assert ("tickets" in names, "headwater.source." in names) == (expected, expected)


def test_the_plan_lets_only_an_applications_roles_write_an_output():
    words = ["topics", "plan", "--output", "results", "--output", "invoices", "--json"]
    env = {"HEADWATER_BOOTSTRAP_SERVERS": "127.0.0.1:1", "HEADWATER_PREFIX": "headwater."}
    granted = {
        role["role"]: right["operations"]
        for role in json.loads(CliRunner(env=env).invoke(cli, words).stdout)["roles"]
        for right in role["rights"]
        if {"results", "invoices"} <= {*right["names"]}
    }
    assert granted == {"client": ["Write"], "node": ["Write"], "caller": ["Write"]}


async def later(record):
    return "a"


@pytest.mark.parametrize(
    ("declare", "said"),
    [
        (lambda: Source("^tickets.*"), "name of a Kafka topic"),
        (lambda: Source("t", agent_id="id"), "agent_id must be a function"),
        (lambda: Source("t", agent_id=later), "not async"),
        (lambda: Source("t", since=datetime.min), "time zone"),  # noqa: DTZ901
        (lambda: Harness(type("K", (desk(),), {"sources": Source("t")})), "must be a list"),
        (lambda: Harness(type("K", (desk(),), {"sources": [Source("t")] * 2})), "twice"),
        (lambda: Harness(desk()).feed("other", 1), "no kind has a source"),
    ],
)
def test_a_wrong_declaration_is_refused(declare, said):
    with pytest.raises(ConfigError, match=said):
        declare()
