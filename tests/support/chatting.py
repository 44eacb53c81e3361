"""Chats that make one call for each message, and a program that keeps them busy. Runs on 0.4.0.

``python -m tests.support.chatting NAME`` works until the file ``stop-NAME`` is in $CHATS.
"""

import json
import os
import sys
import time
from pathlib import Path

from confluent_kafka import Producer

import headwater

FOLDER = Path(os.environ.get("CHATS", ""))
TOPIC = os.environ.get("CHATS_TOPIC", "chats")
LONG_CHATS, END = 4, "end"


def call(agent_id, payload):
    with (FOLDER / "calls").open("a") as calls:
        calls.write(f"{agent_id} {payload}\n")
    time.sleep(0.1)
    return payload


class Chat(headwater.HostedAgent):
    sources = (headwater.Source(TOPIC, message_topic="user"),)

    def step(self, agent):
        if not (unread := agent.state.inbox.peek(limit=1)):
            return headwater.Wait(topics=["user"])
        with agent.effect("answer") as effect:
            answer = effect.run(call, agent.agent_id, unread[0].payload)
        with agent.change() as state:
            state.inbox.take(limit=1)
            state.messages.append(answer)
            state.step += 1
            if answer == END:
                state.then(headwater.Done(list(state.messages)))
        return None


def expected(name, rounds):
    """The messages of each chat, after a program has ended."""
    return {f"{name}-short-{n}": [n, END] for n in range(rounds)} | {
        f"{name}-{way}-{n}": [*range(n, rounds, LONG_CHATS), END]
        for way in ("sent", "fed")
        for n in range(LONG_CHATS)
    }


def chat(hw, name):
    """Each round has a whole life, and a message each for two long ones. No call may fail."""
    producer = Producer(
        {"bootstrap.servers": hw.config.bootstrap_servers, "enable.idempotence": True}
    )

    def to_long_chats(number, payload):
        hw.send(f"{name}-sent-{number}", payload, topic="user", start=Chat)
        producer.produce(TOPIC, json.dumps(payload), f"{name}-fed-{number}")
        assert not producer.flush(60)

    number = 0
    while not (FOLDER / f"stop-{name}").exists():
        hw.start(short := f"{name}-short-{number}", kind=Chat)
        hw.send(short, number, topic="user")
        to_long_chats(number % LONG_CHATS, number)
        hw.send(short, END, topic="user")
        assert hw.result(short, timeout=60) == [number, END]
        number += 1
        with (FOLDER / f"{name}.rounds").open("a") as rounds:
            rounds.write(".")
    for number in range(LONG_CHATS):
        to_long_chats(number, END)


if __name__ == "__main__":
    with headwater.connect() as client:
        chat(client, sys.argv[1])
