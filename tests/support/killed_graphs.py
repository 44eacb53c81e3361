"""Graphs that kill their process once, and note their calls in the file ``$CALLS``."""

import os
import signal
import sys
import threading
from pathlib import Path

from langchain.agents import create_agent

from examples.mock_chat_model import MockChatModel
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver, HostedGraph
from tests.support.graphs import chat, on, say


def calls():
    return Path(os.environ["CALLS"]).read_text().split()


def note(call):
    with Path(os.environ["CALLS"]).open("a") as file:
        print(call, file=file)


class NotingModel(MockChatModel):
    def _generate(self, messages, stop=None, run_manager=None, **options):
        note("model")
        return super()._generate(messages)


def pay(invoice: int) -> str:
    """Pay an invoice."""
    note(invoice)
    if invoice == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return "paid"


class KilledPayer(HostedGraph):
    graph = create_agent(NotingModel(), [pay], middleware=[HeadwaterMiddleware()])

    async def decide_effects(self, agent, effects):
        for effect in effects:
            if effect.key.partition("@")[0].removeprefix("call_") in calls():
                await agent.effect.confirm(effect.key, "paid")
            else:
                await agent.effect.withdraw(effect.key)


class KilledBeforePut(HeadwaterSaver):
    answered = threading.Event()

    def put_writes(self, config, writes, task_id, task_path=""):
        super().put_writes(config, writes, task_id, task_path)
        if "answer" in task_path:
            self.answered.set()

    def put(self, config, checkpoint, metadata, new_versions):
        if metadata["step"] == 1:
            self.answered.wait()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().put(config, checkpoint, metadata, new_versions)


if __name__ == "__main__":
    say(chat(KilledBeforePut()), on(sys.argv[1]), "hello")
