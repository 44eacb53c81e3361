"""A graph's state may hold Headwater's own classes, which LangGraph stores by their modules."""

import json
from datetime import UTC, datetime

import pytest
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.types import Send

from headwater import LifeStatus, Message
from headwater.ext._serialized import dump, load
from headwater.ext.langgraph import HeadwaterSaver
from headwater.testing import Harness
from tools.write_fixture import FIXTURES

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
STATE = {
    "last": Message(id=1, topic="user", payload="hi", key=None, sender="u", sent_at=NOON),
    "next": Send("answer", [LifeStatus.WAITING]),
    "text": "headwater.state.inbox",
}
STORED = bytes.fromhex(json.loads((FIXTURES / "modules-0.12.0.json").read_text())["graph_state"])
"""`STATE` as release 0.12.0 has stored it."""


@pytest.mark.parametrize("allowed", [True, [Message, LifeStatus]], ids=["default", "strict"])
def test_a_state_of_the_last_release_has_its_objects(allowed):
    state = load(JsonPlusSerializer(allowed_msgpack_modules=allowed), ("msgpack", STORED))
    assert state == STATE
    assert state["next"].arg[0] is LifeStatus.WAITING


def test_a_state_is_stored_as_the_last_release_reads_it():
    assert dump(JsonPlusSerializer(), STATE) == ("msgpack", STORED)


def test_names_are_translated_within_a_ciphertext():
    serde = EncryptedSerializer.from_pycryptodome_aes(JsonPlusSerializer(), key=bytes(16))
    name, ciphertext = serde.cipher.encrypt(STORED)
    assert load(serde, (f"msgpack+{name}", ciphertext)) == STATE

    type_, written = dump(serde, STATE)
    assert (type_, serde.cipher.decrypt(name, written)) == (f"msgpack+{name}", STORED)


def test_a_thread_keeps_them_in_its_values_and_its_writes():
    saver = HeadwaterSaver(Harness().hw)
    checkpoint = empty_checkpoint() | {"channel_values": STATE}
    checkpoint["channel_versions"] = versions = dict.fromkeys(STATE, "1")
    thread = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}
    saver.put_writes(saver.put(thread, checkpoint, {}, versions), [("last", STATE["last"])], "task")

    saved = saver.get_tuple(thread)
    assert saved.checkpoint["channel_values"] == STATE
    assert saved.pending_writes == [("task", "last", STATE["last"])]
