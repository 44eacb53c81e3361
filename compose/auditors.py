"""The agents of the containers' demo: they audit the Python distributions of their image.

The agent is that of ``headwater demo``. Every container has the same image, so each knows the whole
plan, and what the states must be in the end.
"""

from __future__ import annotations

import warnings

from headwater.demo import audit
from headwater.demo.auditor import Auditor, plan_of, the_plan
from headwater.demo.verdict import hash_of
from headwater.web import Exposed

__all__ = ["Auditor", "agent_ids", "exposed", "plan_of", "wanted_hash"]

exposed = Exposed(Auditor, show=["step", "max_steps", "data.totals"])

warnings.simplefilter("ignore", SyntaxWarning)  # in the code that is audited


def agent_ids(round_: str) -> list[str]:
    """The agents of a round, such as ``first.auditor-1``."""
    return [f"{round_}.{plan.agent_id}" for plan in the_plan().agents]


def wanted_hash(agent_id: str) -> bytes:
    """SHA-256 of the state that an agent ends with without faults."""
    return hash_of(audit.uninterrupted(plan_of(agent_id), the_plan().installed))
