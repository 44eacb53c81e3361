"""Random sequences of events. A script returns all that a user can see after each round."""

import asyncio
import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial

from headwater import Done, Failed, HostedAgent, Source, Wait
from headwater.errors import AgentFailed, HeadwaterError
from tests.rules.stages import Script, attempt

ROUNDS, ROUND_S, CRASH_S = 14, 16, 50
ORDERS = ("note", "pay", "done", "done", "fail", "poison", "break", "doubt", "spawn", "nap", "busy")
EVENTS = (
    *("start", "message", "record", "send_with_start") * 3,
    *("redelivery", "wake", "stop", "pause", "resume", "cancel", "fork", "restore", "expiry"),
    *("deletion", "erasure", "decision", "resume", "redelivery", "restore"),
)

calls = Counter()
"""The effects that were made."""
world = {"is_mended": False}


def call(key, *, is_lost=False):
    calls[key] += 1
    if is_lost:
        raise TimeoutError


class Helper(HostedAgent):
    max_attempts = 2

    async def step(self, agent):
        async with agent.effect("help") as effect:
            await effect.run(asyncio.to_thread, call, agent.agent_id)
        return Wait() if agent.state.task == 2 else Done(1 // agent.state.task)


class Clerk(HostedAgent):
    """Carries out one order a step."""

    max_attempts, sources = 4, (Source("Clerk"),)

    def step(self, agent):
        for message in agent.state.inbox.peek("Clerk", "Careful", "Single", limit=1):
            return self.carry_out(agent, message.topic, *message.payload)
        with agent.change() as state:
            for each in state.inbox.take("children"):
                state.data[each.sender] = each.payload
            if (due_s := state.data.get("due_s")) and agent.now().timestamp() >= due_s:
                state.data["due_s"] = due_s = None
                state.messages.append("due")
        if agent.state.status == "busy":
            return timedelta(seconds=1)
        return Wait("*", due_s and datetime.fromtimestamp(due_s, UTC))

    def carry_out(self, agent, topic, order, number, due_s):
        if order in ("pay", "doubt", "break"):
            with agent.effect(order, key=f"{number}" if number % 2 else None) as effect:
                effect.run(call, f"{order} {number}", is_lost=order == "doubt")
        if order == "break" and not world["is_mended"]:
            raise ConnectionError("the shop is closed")
        with agent.change() as state:
            state.inbox.take(topic, limit=1)
            state.messages.append(f"{order} {number}")
            state.status, state.step = "note" if self.max_running else order, state.step + 1
            if order == "poison" and not world["is_mended"]:
                raise KeyError(number)
            if order == "spawn":
                state.spawn(f"{agent.agent_id}/{number}", kind=Helper, task=number % 3)
            elif order == "nap":
                state.data["due_s"] = due_s
            elif order in ("done", "fail"):
                state.then(Done(number) if order == "done" else Failed(f"order {number}"))


class Careful(Clerk):
    sources = (Source("Careful"),)

    def on_cancel(self, agent):
        with agent.effect("refund") as effect:
            effect.run(call, f"refund {agent.agent_id}")


class Single(Clerk):
    max_running, sources = 1, (Source("Single"),)


AGENTS = {"a": Clerk, "b": Clerk, "c": Careful, "d": Careful, "e": Single}


def script(seed):
    seed = int(seed)
    return Script(partial(run, seed), (Clerk, Careful, Single, Helper), seed % 2 or None, seed=seed)


def run(seed, stage):
    rng, seen, free, versions = random.Random(seed), [], None, {name: [] for name in AGENTS}
    calls.clear()
    for round_ in range(ROUNDS):
        world["is_mended"], answers = rng.random() < 0.3, {}
        end_s = stage.now_s() + ROUND_S
        if (chance := rng.random()) < 0.06:
            stage.crash()
            end_s += CRASH_S
        elif chance < 0.15:
            free = free() if free else stage.occupy(Single)
        else:
            for number, name in enumerate(AGENTS, round_ * len(AGENTS)):
                # A nap ends in the next round, well after its events.
                event, order = rng.choice(EVENTS), [rng.choice(ORDERS), number, end_s + 10]
                past = versions[name] or [1]
                version = past[int(rng.random() * len(past))]
                answer = attempt(apply, stage, name, event, order, version)
                answers[f"{name}: {event} {order[:2]}"] = shown(answer)
        stage.advance(end_s - stage.now_s())
        agents = {name: look(stage, name) for name in sorted(stage.hw.agents())}
        for name in agents.keys() & versions:
            versions[name].append(stage.hw.get(name).version)
        seen.append({"events": answers, "agents": agents, "effects": dict(calls)})
    return seen


def apply(stage, name, event, order, version):
    hw, kind, copy = stage.hw, AGENTS[name], f"copy {order[1]}"
    send = partial(hw.send, name, order, topic=kind.__name__)
    return {
        "start": lambda: hw.start(name, kind=kind, labels={"order": order[1]}),
        "message": lambda: bool(send()),
        "send_with_start": lambda: bool(send(start=kind)),
        "record": lambda: stage.feed(kind.__name__, order, key=name),
        "redelivery": lambda: len(hw.redeliver(name)),
        "wake": lambda: hw.wake(name),
        "stop": lambda: hw.stop(name),
        "pause": lambda: attempt(stage.pause, name) is None,
        "resume": lambda: attempt(stage.resume, name) is None,
        "cancel": lambda: hw.cancel(name, reason="withdrawn"),
        "fork": lambda: hw.fork(name, version, copy) and hw.start(copy, kind=Clerk),
        "restore": lambda: bool(hw.restore(name, version, timeout=0.2)),
        "expiry": lambda: stage.expire(name),
        "deletion": lambda: hw.delete(name, timeout=0.5),
        "erasure": lambda: hw.delete(name, erase=True),
        "decision": lambda: decide(hw, hw.get(name).agent_id),
    }[event]()


def decide(hw, name):
    with hw.agent(name, claim="steal") as agent:
        for each in (pending := agent.effect.pending()):
            agent.effect.confirm(each.key, None)
    return len(pending)


def shown(answer):
    if isinstance(answer, AgentFailed):
        return f"{type(answer).__name__}: {answer}"
    return type(answer).__name__ if isinstance(answer, HeadwaterError) else answer


def look(stage, name):
    hw, state = stage.hw, stage.hw.get(name).state
    return {
        "status": stage.status(name),
        "situation": str(stage.life.statuses.situation(name)),
        "result": shown(attempt(hw.result, name, timeout=0)),
        "labels": hw.labels(name),
        "done": list(state.messages),
        "reports": {key: each for key, each in state.data.items() if key != "due_s"},
        "unread": sorted(
            [e.sender or e.payload[0], e.attempts, e.set_aside] for e in hw.inbox(name)
        ),
    }
