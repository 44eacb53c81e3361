"""A chat that asks for approval before it has two sub-agents research a question."""

import os
from datetime import timedelta

from openai import AsyncOpenAI

from headwater import Done, HostedAgent, Wait

MODEL = os.getenv("OPENAI_MODEL") or "gpt-4o-mini"
APPROVAL = timedelta(seconds=float(os.getenv("APPROVAL_SECONDS") or 86_400))
SIDES = ("for", "against")
llm = AsyncOpenAI()


class Researcher(HostedAgent):
    """Answers one question; its result or failure is a message to its parent."""

    max_attempts = 5

    async def step(self, agent):
        """The only step."""
        question = [{"role": "user", "content": agent.state.task}]
        response = await llm.chat.completions.create(model=MODEL, messages=question)
        return Done(response.choices[0].message.content)


class Chat(HostedAgent):
    """One conversation. Its status says what it waits for; other messages stay in the inbox."""

    async def step(self, agent):
        """Each message is taken in the same change as the reaction to it."""
        if agent.state.status == "answering":
            await answer(agent)
        async with agent.change() as state:
            react = {"asking": decide, "researching": collect}.get(state.status, listen)
            return react(agent, state)


def listen(agent, state):
    """Begin a turn with the user's next message."""
    for message in state.inbox.take("user", limit=1):
        state.messages.append({"role": "user", "content": message.payload["text"]})
        state.status = "asking" if message.payload["research"] else "answering"
        question = state.inbox.defer(message)  # a caller waits for the end of the turn
        state.data = {"question": question, "deadline": agent.now() + APPROVAL, "notes": []}
        return None
    return Wait("user")


def decide(agent, state):
    """An approval names its question, so a late one cannot approve the next."""
    question, deadline = state.data["question"], state.data["deadline"]
    in_time = [each.payload for each in state.inbox.take("approval") if each.sent_at <= deadline]
    answers = [each["approved"] for each in in_time if each["question"] == question]
    if not answers and agent.now() < deadline:
        return Wait("approval", until=deadline)
    if answers and answers[0]:
        for side in SIDES:
            task = f"Argue {side}: {state.messages[-1]['content']}"
            state.spawn(f"{agent.agent_id}/{question}/{side}", kind=Researcher, task=task)
        state.status = "researching"
    else:
        state.status, state.data["notes"] = "answering", ["The research was not approved."]
    return None


def collect(agent, state):
    """Wait for both sub-agents."""
    for message in state.inbox.take("children"):
        state.data["notes"].append(message.payload["value"] or "A researcher has failed.")
    if len(state.data["notes"]) < len(SIDES):
        return Wait("children")
    state.status = "answering"
    return None


async def answer(agent):
    """Stream the answer into the state. After a crash, the first token replaces half an answer."""
    notes = [{"role": "system", "content": note} for note in agent.state.data["notes"]]
    messages, text = agent.state.messages.copy() + notes, ""
    async with await llm.chat.completions.create(model=MODEL, messages=messages, stream=True) as it:
        async for chunk in it:
            text += "".join(choice.delta.content or "" for choice in chunk.choices)
            async with agent.change(level="weak") as state:
                state.data["draft"] = text
    async with agent.change() as state:
        state.messages.append({"role": "assistant", "content": text})
        state.inbox.reply(state.data["question"], {"answer": text})
        state.status, state.data = "idle", {}
