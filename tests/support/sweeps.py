"""A sweep of crashes for the adapters: one job, one outside world, and what every end must be.

The job: the model fails once, asks for `pay` and `mail` in parallel, then for `refund`, which needs
an approval, and answers with the receipts. It gives new call ids each time.
"""

import uuid
from collections import Counter

from headwater.testing import crash_at_every_point

ROUNDS = [["pay", "mail"], ["refund"]]
ANSWER = "mail done, pay done, refund done"


class World:
    """What no crash undoes."""

    def __init__(self):
        self.reset()
        self.decisions = 0

    def reset(self):
        self.made, self.has_failed = Counter(), False

    def fails_now(self):
        failed, self.has_failed = self.has_failed, True
        return not failed

    def do(self, tool):
        self.made[tool] += 1
        return f"{tool} done"

    def call_id(self):
        return f"call_{uuid.uuid4().hex}"

    async def decide(self, agent, effects):
        """As a person would, who asks the tools. No step may have diverged."""
        for effect in effects:
            assert not effect.unused, effect
            (tool,) = (each for each in ("pay", "mail", "refund") if each in effect.name)
            self.decisions += 1
            if self.made[tool]:
                await agent.effect.confirm(effect.key, f"{tool} done")
            else:
                await agent.effect.withdraw(effect.key)

    def sweep(self, kind, run, **options):
        """``run(harness)`` returns what must be equal at each end. Returns the undisturbed end."""
        ends = []

        def scenario(harness):
            self.reset()
            ends.append(run(harness))
            assert self.made == {"pay": 1, "mail": 1, "refund": 1}, self.made
            assert ends[-1] == ends[0], (ends[-1], ends[0])

        points = crash_at_every_point(scenario, kind, **options)
        assert points >= 20 and 0 < self.decisions < 2 * points
        return ends[0]
