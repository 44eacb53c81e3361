"""Hosted agents that fail until the file exists that CURED names."""

import os
from pathlib import Path

import headwater


def cured():
    return Path(os.environ["CURED"]).exists()


class Works(headwater.HostedAgent):
    pause = 1

    def step(self, agent):
        with agent.change() as state:
            state.data["n"] = state.data.get("n", 0) + 1


class Raises(Works):
    def step(self, agent):
        if not cured():
            raise RuntimeError("the key has expired")


class GivesUp(Raises):
    max_attempts = 1


class Doubts(Raises):
    def step(self, agent):
        with agent.effect("pay", key="once") as effect:
            effect.run(super().step, agent)

    def decide_effects(self, agent, effects):
        if cured():
            agent.effect.withdraw("once")
