"""Tickets that a model answers. A refund is checked by two sub-agents, and approved by a person."""

import json
import os

from openai import AsyncOpenAI
from pydantic import BaseModel

from headwater import AsyncClient, Done, HostedAgent, Limit, Source, Wait

MODEL = os.getenv("OPENAI_MODEL") or "gpt-4o-mini"
CHECKS = ("order", "policy")
llm = AsyncOpenAI(max_retries=0)  # a 429 pauses the whole limit instead
model = Limit("model", concurrency=5)


class Question(BaseModel):
    """A record of the topic `tickets`. Any other becomes a dead letter."""

    id: int
    customer: str
    text: str
    refund: int = 0


async def ask(messages):
    """At most five of these calls run at once, in the whole fleet."""
    async with model:
        response = await llm.chat.completions.create(model=MODEL, messages=messages)
    return response.choices[0].message.content


class Check(HostedAgent):
    """A sub-agent; its result or failure is a message to its ticket."""

    max_attempts = 5

    async def step(self, agent):
        """The only step."""
        return Done(await ask([{"role": "user", "content": agent.state.task}]))


class Ticket(HostedAgent):
    """Answers its questions in turn. A follow-up reopens it."""

    types = (Question,)
    deadline = "5m"
    max_running_per_label = {"customer": 3}  # noqa: RUF012
    sources = (
        Source(
            "tickets",
            decode=Question.model_validate_json,
            agent_id=lambda record: f"ticket-{record.value.id}",
            labels=lambda record: {"customer": record.value.customer},
        ),
    )

    async def step(self, agent):
        """Each message is taken in the same change as the reaction to it."""
        if agent.state.status == "answering":
            async with agent.effect("model", idempotent=True) as effect:
                answer = await effect.run(ask, agent.state.messages.copy())
            await self.publish(agent, answer)
        async with agent.change() as state:
            is_open = state.status in ("checking", "asking")
            return self.decide(state) if is_open else self.listen(agent, state)

    async def on_cancel(self, agent):
        """A question that is open gets its result, too."""
        if agent.state.status in ("checking", "asking", "answering"):
            await self.publish(agent, "The ticket was withdrawn.")

    def listen(self, agent, state):
        """Begin with the next question, or finish."""
        for message in state.inbox.take("tickets", limit=1):
            question, state.step = message.payload, state.step + 1
            state.messages.append({"role": "user", "content": question.text})
            state.data = {"refund": question.refund, "approved": False, "checks": 0}
            state.status = "checking" if question.refund else "answering"
            for check in CHECKS if question.refund else ():
                task = f"Check the {check} for a refund of {question.refund}."
                state.spawn(f"{agent.agent_id}/{state.step}/{check}", kind=Check, task=task)
            return None
        return Done(state.messages[-1]["content"]) if state.messages else Wait("tickets")

    def decide(self, state):
        """Each question has its own topic, so a late approval cannot approve the next refund."""
        for report in state.inbox.take("children"):
            note = report.payload["value"] or "A check has failed."
            state.messages.append({"role": "system", "content": note})
            state.data["checks"] += 1
        if state.data["checks"] < len(CHECKS):
            return Wait("children")
        state.status = "asking"
        for message in state.inbox.take(f"approval-{state.step}", limit=1):
            state.status, state.data["approved"] = "answering", message.payload is True
            note = "Refund approved." if state.data["approved"] else "Refund declined."
            state.messages.append({"role": "system", "content": note})
            state.inbox.reply(message, note)
            return None
        return Wait([f"approval-{state.step}", "approval"])  # the second is for `waiting_for`

    def result(self, state, answer):
        """A record of the topic `results`."""
        refund = state.data["refund"] if state.data["approved"] else 0
        return {"question": state.step, "answer": answer, "refund": refund}

    async def publish(self, agent, answer):
        """The result and the change that closes its question are one transaction."""
        async with AsyncClient(self.hw).transaction() as tx:
            state = await tx.change(agent)
            tx.send("results", json.dumps(self.result(state, answer)), key=agent.agent_id)
            state.messages.append({"role": "assistant", "content": answer})
            state.status = "closed"


class Digest(HostedAgent):
    """Started each night; lists the tickets that wait for an approval."""

    def step(self, agent):
        """The only step."""
        waiting = list(self.hw.agents(kind=Ticket, waiting_for="approval"))
        with self.hw.transaction() as tx:
            tx.send("results", json.dumps({"waiting": waiting}), key=agent.agent_id)
            tx.change(agent).then(Done(len(waiting)))
