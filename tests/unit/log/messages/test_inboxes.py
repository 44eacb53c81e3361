"""Inboxes and cursors against a plain list."""

import random

import pytest
from msgspec.structs import replace

from headwater import KeyReused
from headwater.log.chain import partition_of
from headwater.log.fold import new_agent
from headwater.log.messages import inboxes
from headwater.state.drafts.draft import Recorder
from headwater.state.model import new_document
from headwater.state.patch import apply_patch, decode_patch
from headwater.state.requests import request_digests
from headwater.state.runtime.entries import replay_runtime, runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage
from headwater.state.values.codec import pack
from headwater.state.values.conversion import NO_TYPES


class Box:
    max_attempts = 3

    def __init__(self):
        self.inbox, self.document, self.patches = new_agent("inbox"), new_document(), []

    def messages(self):
        return inboxes.messages_of(self.inbox.document)

    def send(self, payload, topic="", key=None, now_ms=0):
        change = inboxes.InboxChange("a", self.inbox, InboxCursor.of(runtime_of(self.document)))
        made = change.add(StoredMessage(0, topic, pack(payload), key, "", now_ms), None)
        apply_patch(self.inbox.document, change.ops())
        self.inbox.head = replace(self.inbox.head, version=self.inbox.head.version + 1)
        return made

    def take(self, *topics, limit=None):
        draft = Recorder(self.document)
        draft.source = self
        taken = draft.view.inbox.take(*topics, limit=limit)
        self.patches.append(decode_patch(draft.patch()))
        return [each.payload for each in taken]


@pytest.mark.parametrize("seed", range(5))
def test_any_order_of_sends_and_takes_agrees_with_a_list(seed):
    rng, box, unread = random.Random(seed), Box(), {}
    for number in range(300):
        topic, limit = rng.choice("abc"), rng.choice([0, 1, 2, None])
        if rng.random() < 0.6:
            box.send(number, topic)
            unread[number] = topic
            assert len(box.messages()) == len(unread)
        else:
            expected = [n for n in unread if unread[n] == topic][:limit]
            assert box.take(topic, limit=limit) == expected
            unread = {n: t for n, t in unread.items() if n not in expected}


def test_keys_expire_by_age_and_number_but_not_while_unread(monkeypatch):
    monkeypatch.setattr(inboxes, "MAX_KEYS", 2)
    box = Box()
    ids = [box.send(0, key=key) for key in "abc"]
    assert box.send(0, key="a") == ids[0]
    box.take()
    assert box.send(0, key="b") == ids[1]
    assert box.send(0, key="a") not in ids
    box.send(0, now_ms=inboxes.KEYS_KEEP_MS + 1)
    assert box.inbox.document["data"] == {}


def test_a_repair_needs_only_the_last_change_of_the_cursor():
    box = Box()
    for topic in "abc":
        box.send(topic, topic)
    assert box.take("a") + box.take("c") == ["a", "c"]
    box.document = new_document()
    replay_runtime(box.document, box.patches[-1:])
    assert box.take() == ["b"]


@pytest.mark.parametrize("partitions", [1, 2, 12, 64])
def test_an_inbox_is_in_the_partition_of_its_agent(partitions):
    for name in ("a", "größe", "x" * 512):
        key = inboxes.inbox_id(name, partitions).encode()
        assert partition_of(key, partitions) == partition_of(name.encode(), partitions)


def test_the_digests_of_forgotten_keys_are_removed():
    def send(number, payload):
        message = StoredMessage(0, "", pack(payload), str(number), "", number * 3_600_000)
        change = inboxes.InboxChange("a", box.inbox, InboxCursor.of(runtime_of(box.document)))
        change.add(inboxes.KeyedMessage.of(message, request_digests(payload, NO_TYPES)), None)
        apply_patch(box.inbox.document, change.ops())
        box.inbox.head = replace(box.inbox.head, version=box.inbox.head.version + 1)

    box = Box()
    for number in range(300):
        send(number, "first")
        box.take()
        with pytest.raises(KeyReused):
            send(max(0, number - 20), "other")
    assert len(box.inbox.document["metadata"]["digests"]) < 130
    assert {len(entry) for entry in box.inbox.document["data"].values()} == {2}  # as 0.12.0 needs
