"""Reports: the failures that users' own detectors find. Pure.

The component of a report is ``report:AGENT_ID``. So the agent's other failures never wait for it,
and a release that does not know reports escalates one instead of repairing the agent.
"""

from __future__ import annotations

import hmac
from hashlib import sha256
from itertools import count

import msgspec

from headwater.fleet.components import reported_agent
from headwater.fleet.records import Escalation, FailureEvent, FailureType, RecoveryResult

REPORTED = "REPORTED"
"""The type that people see for a report."""
STORED_TYPE = FailureType.DATA_INCONSISTENCY
"""The schemas have no type for reports. Older detectors end a failure of this type only after they
have audited its component, whereas they end a TIMEOUT as soon as the agent sleeps.
"""

# The fields of a report's context, besides its subject.
AGENT_ID, STRATEGY, MARK = "agent_id", "strategy", "mark"

_DAY_MS = 86_400_000


def is_report(record: FailureEvent | RecoveryResult | Escalation) -> bool:
    """Whether a record is about a report."""
    return reported_agent(record.component) is not None


def shown_type(record: FailureEvent | RecoveryResult | Escalation) -> str:
    """The type of a failure, for people."""
    return REPORTED if is_report(record) else record.type.value


def shown_description(failure: FailureEvent) -> str:
    """The description of a failure, for people. A user's text need not name its agent."""
    if (agent_id := reported_agent(failure.component)) is None:
        return failure.description
    return f"agent {agent_id}, {failure.subject}: {failure.description}"


def report_mark(secret: bytes, agent_id: str, born_version: int, subject: str, key: str) -> str:
    """What the repetitions of a report have in common. ``born_version`` distinguishes the agent
    from a deleted one with the same id. Failure ids derive from the mark and stay readable under
    encryption, so without a ``secret`` they would confirm a guess of the subject or the key.
    """
    parts = msgspec.json.encode([agent_id, born_version, subject])
    return hmac.digest(secret, parts + key.encode(errors="surrogatepass"), "sha256").hex()[:32]


def cleared(report: FailureEvent, now_ms: int) -> FailureEvent:
    """The record of a report's end."""
    return msgspec.structs.replace(report, resolved=True, resolved_at=now_ms)


class ReportTable:
    """The reports in one partition of the recovery topic."""

    def __init__(self) -> None:
        self._open: dict[tuple[str, str], dict[str, FailureEvent]] = {}
        """By component and subject, and then by id. No inner dictionary is empty."""
        self._places: dict[str, tuple[str, str]] = {}
        """The key in ``_open`` for each open report's id. A tombstone names only the id."""
        self._ended: set[str] = set()

    def take(self, event: FailureEvent) -> None:
        """Apply a record. A late repetition of a report that has ended does not open it again."""
        if not is_report(event) or event.failure_id in self._ended:
            return
        if event.resolved:
            self.end(event.failure_id)
        else:
            place = self._places[event.failure_id] = event.component, event.subject
            self._open.setdefault(place, {})[event.failure_id] = event

    def end(self, failure_id: str) -> None:
        """Apply the end of a report, or a tombstone."""
        self._ended.add(failure_id)
        if (place := self._places.pop(failure_id, None)) is not None:
            del self._open[place][failure_id]
            if not self._open[place]:
                del self._open[place]

    def open(self, component: str, subject: str) -> list[FailureEvent]:
        """The reports about a subject that have not been cleared, oldest first."""
        return list(self._open.get((component, subject), {}).values())

    def new_id(self, mark: str, now_ms: int) -> str:
        """The id for a new report. Processes that report at once choose the same.

        It includes the day, because a recovery is remembered for longer than the topic keeps its
        report, and the strategies ignore an id that they remember.
        """
        texts = (f"{mark} {now_ms // _DAY_MS} {number}" for number in count())
        ids = (sha256(text.encode()).hexdigest()[:32] for text in texts)
        return next(each for each in ids if each not in self._ended)
