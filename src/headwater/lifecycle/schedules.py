"""Schedules, as a client defines, lists, pauses and deletes them.

A schedule is a hosted agent of a built-in kind (`headwater.node.schedules`), whose task is its
`SchedulePlan`. A change is a message to it, so it needs no node. Readers apply the unread ones.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal, Self, get_args

import msgspec

from headwater.config.convert import as_choice
from headwater.config.cron import Cron, portable
from headwater.errors import AgentNotFound, ConfigError
from headwater.fleet.routes.status import LifeStatus
from headwater.lifecycle.arguments import CLAIM_TIMEOUT
from headwater.lifecycle.family.child_reports import inbox_of
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.finder import Selection
from headwater.lifecycle.start_request import StartRequest
from headwater.log.messages.inboxes import messages_of
from headwater.producer.messages.inboxes import limits_for, message_types, new_message
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import releasing
from headwater.recovery import Recovery
from headwater.state.ids import SCHEDULE_KIND, IdLike, as_id
from headwater.state.model import Document
from headwater.state.runtime.entries import NEXT, runtime_of
from headwater.state.runtime.inbox import InboxCursor, Message
from headwater.state.runtime.lifecycle import (
    KindLike,
    LabelsLike,
    StartRecord,
    as_labels,
    kind_name,
    outcome_of,
    start_of,
    state_version_of,
)
from headwater.state.values.codec import unpack

log = logging.getLogger("headwater.client")

MissedPolicy = Literal["latest", "all", "skip"]
OverlapPolicy = Literal["allow", "skip", "wait"]

CHANGES = "changes"
"""The topic of messages with new values for fields of a `SchedulePlan`."""
MISSED_AFTER_S = 60
"""A due time is missed once it is so late. A takeover takes less, and so loses no run."""

_CLOCK_SKEW_S = 300
"""Clocks that differ by less only delay runs."""
_NEVER_S = 2**63 - 1
_PREFIX = f"{SCHEDULE_KIND}:"
_LONGEST_NAME_BYTES = 400


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """A schedule, with the arguments of ``Client.schedule``. Times are in its zone.

    ``next_run`` is the first due time that it has not dealt with: None while it is paused, and in
    the past while it is behind. ``last_run`` is the due time of the agent ``last_run_id``.
    ``status`` is that of the schedule's own agent, normally "waiting".

    Notes:
    - A schedule is a hosted agent with the id ``headwater.schedule:NAME`` and the kind
      ``headwater.schedule``. Its state does not grow with its runs.
    - Between runs, a schedule waits and eventually sleeps. The compactor wakes it, so a sleeping
      schedule is late while the compactor is down.
    - Agent listings and ``recover_many()`` omit schedules, unless you ask for their kind or id.
      Agent counts and a node's own list include them.
    - A schedule is "pending" or "down" while no node has it. It is "failing" if it cannot start a
      run or read the last one, which it retries indefinitely. It is "stopped" after
      ``headwater stop`` or an interrupted deletion, and ``hw.schedule`` starts it again.
    - Defining, pausing and deleting need no node. A paused schedule stays paused when you replace
      its definition.
    - A name is printable text of up to 400 bytes. A definition can have up to 63 labels, and must
      fit in ``max_message_bytes``.
    - When you create or resume a schedule, or change its ``cron`` or ``zone``, it counts from that
      moment by your process's clock. Runs that were due before a change stay due, and get the new
      definition. A pause drops them.
    - A run that is due just as you pause, change or delete the schedule may still start with the
      old definition.
    - The task keeps the state version that ``hw.start`` would have given it. Later runs are
      upgraded from that version.
    - A run's id is started only once, also if you have started it yourself.
    - The node's clock decides when a run is due. If that clock is ahead, runs start early, and are
      not repeated when their real time comes.
    - When a node finds a schedule more than five minutes ahead of its own clock, it logs a warning
      and continues from the present. If the compactor's clock was ahead too, the schedule may sleep
      until the wrong time. To wake it, call ``hw.schedule`` with the same definition.
    - With ``missed="latest"``, no missed run starts if a later run is due and still on time. A
      takeover takes less than a minute, so it misses no runs.
    - With ``overlap="wait"``, ``missed`` applies to a run that has waited too long. A run has
      finished when it is done, failed, cancelled or deleted.
    - In ``cron``, names of days and months may be short or full, in any case. Sunday is 0 or 7.
      Quartz numbers it 1, so use names when you copy from Quartz.
    - In the day fields, ``?`` means ``*``. ``L``, ``5L`` and ``MON#1`` are the month's last day,
      last Friday and first Monday.
    - A range may wrap around: ``21-4/2`` means the hours 21, 23, 1 and 3. A wrapping range of days
      with a step assumes a month of 31 days.
    - If you give both day fields, either may match. If one begins with ``*``, both must match, as
      in Debian's cron. Write ``1-31/2`` for ``*/2`` to let either match.
    - ``@hourly``, ``@daily``, ``@midnight``, ``@weekly``, ``@monthly``, ``@yearly`` and
      ``@annually`` are due at the start of their period.
    - When clocks skip an hour, one run at its end replaces all its fixed times. When they repeat an
      hour, a fixed time runs only the first time.
    - If the minute or hour begins with ``*``, or the seconds are not 0, nothing runs for a skipped
      hour, and a repeated hour runs both times.
    - ``zone`` is an IANA time zone name or a ``ZoneInfo``. ``hw.schedule`` logs the meaning of
      ``cron`` at level INFO, and warns you if the seconds seem to be in the last field.
    - Nodes of a release without schedules do not run them. If a schedule is failing, ``headwater
      nodes --agents`` shows its error.
    - A paused or stopped run has not finished, so it blocks its schedule unless ``overlap`` is
      "allow".
    - The last ``hw.schedule`` wins, so an old program that restarts during a deploy puts its old
      definition back.
    """

    name: str
    kind: str
    cron: str
    zone: str
    task: Any
    labels: dict[str, str]
    missed: str
    overlap: str
    paused: bool
    status: LifeStatus
    next_run: datetime | None
    last_run: datetime | None
    last_run_id: str | None


class DuePeriod(msgspec.Struct, frozen=True):
    """The due times of one expression, after ``after_s`` and up to ``until_s``."""

    cron: str
    zone: str
    after_s: int
    until_s: int

    def next_after(self, at_s: int) -> int | None:
        """The first due time after ``at_s``, if there is one."""
        due_s = Cron(self.cron, self.zone).next_after(max(at_s, self.after_s))
        return due_s if due_s <= self.until_s else None

    def last_until(self, at_s: int) -> int | None:
        """The last due time up to ``at_s``, if there is one."""
        times, until_s = Cron(self.cron, self.zone), min(at_s, self.until_s)
        if times.next_after(self.after_s) > until_s:
            return None
        return times.last_in(self.after_s, until_s)


class SchedulePlan(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule's whole state. Times are seconds since 1970."""

    kind: str
    cron: str
    zone: str
    task: bytes
    """Packed, so that a node needs none of its classes."""
    state_version: int | None
    labels: dict[str, str]
    missed: str
    overlap: str
    paused: bool = False
    after_s: int
    """Due times of ``cron`` up to this one have been dealt with. It never decreases."""
    last_s: int | None = None
    is_starting: bool = False
    """The run of ``last_s`` is decided, and may not have been started yet."""
    written_cron: str | None = None
    """The user's spelling, if ``cron`` is a translation of it."""
    rewound_s: int | None = None
    """Replaces ``after_s`` while that is in the future, where a wrong clock has put it."""
    former_times: list[DuePeriod] = []
    """The times that had unstarted runs when they were replaced, oldest first."""

    @classmethod
    def of(cls, document: Document) -> Self:
        """From the state of a schedule's agent. Ignores the fields of later releases."""
        return msgspec.convert(document["task"], cls)

    @property
    def times(self) -> Cron:
        """Its due times."""
        return Cron(self.cron, self.zone)

    @property
    def spelling(self) -> str:
        """Its cron expression as the user wrote it."""
        written = self.written_cron or ""  # an earlier release changes only `cron`
        return written if portable(written) == self.cron else self.cron

    @property
    def _backlog(self) -> list[DuePeriod]:
        """``former_times``, unless an earlier release, which ignores them, has continued since."""
        former = self.former_times
        return former if former and former[-1].until_s == self.after_s else []

    def as_stored(self) -> dict[str, Any]:
        """Its fields as a state holds them."""
        return msgspec.structs.asdict(self) | _stored(self.former_times)

    def with_(self, fields: Mapping[str, Any]) -> Self:
        """With other values for some fields."""
        return msgspec.convert({**self.as_stored(), **fields}, type(self))

    def changed_by(self, messages: Iterable[Message]) -> Self:
        """After messages of `CHANGES`. New times, and a resumption, count from their message on."""
        plan = self
        for message in messages:
            before, plan = plan, plan.with_(message.payload)
            if (before.times, before.paused) != (plan.times, plan.paused):
                after_s = max(plan.after_s, int(message.sent_at.timestamp()))
                former = [] if before.paused or plan.paused else before._replaced_at(after_s)
                plan = plan.with_({"after_s": after_s, "rewound_s": None} | _stored(former))
        return plan

    def _replaced_at(self, until_s: int) -> list[DuePeriod]:
        """What ``former_times`` should be after the present times have ended."""
        former = [*self._backlog, DuePeriod(self.cron, self.zone, self.after_s, until_s)]
        return former if any(times.last_until(until_s) for times in former) else []

    def rewound_at(self, now_s: int) -> int | None:
        """What ``rewound_s`` should be. ``after_s`` is kept, because the wrong clock may be this
        one: the years since its time must not count as missed once it is corrected.
        """
        if now_s > self.after_s:
            return None
        position_s = self.after_s if self.rewound_s is None else self.rewound_s
        return now_s if position_s > now_s + _CLOCK_SKEW_S else self.rewound_s

    def passing(self, due_s: int) -> dict[str, Any]:
        """The fields that record that a due time has been dealt with."""
        if due_s > self.after_s:
            return {"after_s": due_s} | _stored([])
        if self.rewound_s is not None:
            return {"rewound_s": due_s} | _stored([])
        return _stored(
            msgspec.structs.replace(times, after_s=max(times.after_s, due_s))
            for times in self._backlog
            if times.until_s > due_s
        )

    def next_due(self, now_s: int) -> int:
        """The next due time that the ``missed`` policy does not skip."""
        missed_s, rewound_s = now_s - MISSED_AFTER_S, self.rewound_at(now_s)
        present = DuePeriod(self.cron, self.zone, rewound_s or self.after_s, _NEVER_S)
        periods = [present] if rewound_s else [*self._backlog, present]

        def next_after(at_s: int) -> int:
            return min(filter(None, (period.next_after(at_s) for period in periods)))

        first_s = next_after(0)
        if first_s > missed_s or self.missed == "all":
            return first_s
        timely_s = next_after(missed_s)
        if timely_s <= now_s or self.missed == "skip":
            return timely_s
        return max(filter(None, (period.last_until(missed_s) for period in periods)))


def _stored(former_times: Iterable[DuePeriod]) -> dict[str, Any]:
    return {"former_times": [msgspec.structs.asdict(times) for times in former_times]}


def name_of(agent_id: str) -> str:
    """The name of the schedule that is this agent."""
    return agent_id.removeprefix(_PREFIX)


def run_id(name: str, due_s: int) -> str:
    """The id of a schedule's run. In UTC, where no hour is repeated."""
    return f"{name}@{datetime.fromtimestamp(due_s, UTC):%Y-%m-%dT%H:%M:%SZ}"


def agent_of(name: IdLike) -> str:
    """The id of the agent that is a schedule. Raises :class:`ConfigError` for a bad name."""
    name = as_id(name, "a schedule's name", _LONGEST_NAME_BYTES)
    if not (name.strip() and name.isprintable()) or len(name.encode()) > _LONGEST_NAME_BYTES:
        raise ConfigError(
            f"a schedule's name must be printable text of 1 to {_LONGEST_NAME_BYTES} bytes, "
            f"not {name[:80]!r}"
        )
    if name.startswith(("!", "headwater.")):
        raise ConfigError(f"schedule {name!r}: names that begin with ! or headwater. are reserved")
    return _PREFIX + name


class Schedules:
    """The schedules, for one client. ``check`` raises once that is closed. Thread-safe."""

    def __init__(self, lifecycle: Lifecycle, check: Callable[[], None]) -> None:
        self._life = lifecycle
        self._check = check

    @property
    def _context(self) -> Context:
        self._check()
        return self._life.context

    def define(
        self,
        name: IdLike,
        kind: KindLike,
        cron: object,
        zone: object,
        task: Any,
        labels: LabelsLike | None,
        missed: object,
        overlap: object,
    ) -> bool:
        """See ``Client.schedule``."""
        context, agent_id, now_s = self._context, agent_of(name), self._context.now_ms() // 1000
        times, version = Cron.checked(cron, zone, now_s), state_version_of(kind)
        log.info("schedule %r runs %s", name_of(agent_id), times.in_words())
        if warning := times.warning():
            log.warning("schedule %r: %s", name_of(agent_id), warning)
        written = " ".join(str(cron).split())
        types = message_types(context.config, context.recovery.types, agent_id)
        definition = {
            "kind": kind_name(kind),
            "cron": times.expression,
            "written_cron": None if written == times.expression else written,
            "zone": times.zone,
            "task": types.store(task, ("task",))[1],
            "state_version": version or context.state_version or version,
            "labels": as_labels({**as_labels(labels), SCHEDULE_KIND: name_of(agent_id)}),
            "missed": as_choice(missed, "missed", get_args(MissedPolicy)),
            "overlap": as_choice(overlap, "overlap", get_args(OverlapPolicy)),
        }
        # Also for a new schedule: a definition that is too large must not fail only as a change.
        as_message = new_message(types, definition, CHANGES, None, "", 0)
        limits_for(context.config, agent_id, as_message)
        first = definition | {"after_s": now_s}
        request = StartRequest(StartRecord(SCHEDULE_KIND, {}), first, version=1)
        while not self._life.lives.start(agent_id, request):
            with suppress(AgentNotFound):
                plan, waits_since_s = self._read_with_time(agent_id)
                differs = plan.with_(definition) != plan
                # The message also wakes a schedule that fell asleep under a wrong clock.
                if differs or waits_since_s > now_s + _CLOCK_SKEW_S:
                    context.inboxes.send(agent_id, definition, topic=CHANGES)
                return differs
            document = context.recovery.recover_or_empty(agent_id).agent.document
            if start_of(document) and not _has_plan(document):
                with suppress(AgentNotFound):
                    self._delete(agent_id)
        return True

    def set_paused(self, name: IdLike, paused: bool) -> bool:
        """See ``Client.pause_schedule``."""
        agent_id = agent_of(name)
        was_paused = self._read(agent_id).paused
        # Even if it seems so already: a broker that is cut off may have answered the read.
        self._context.inboxes.send(agent_id, {"paused": paused}, topic=CHANGES)
        return was_paused != paused

    def delete(self, name: IdLike) -> None:
        """See ``Client.delete_schedule``."""
        agent_id = agent_of(name)
        try:
            self._delete(agent_id)
        except AgentNotFound:
            raise _not_found(agent_id) from None

    def listed(self) -> list[Schedule]:
        """See ``Client.schedules``."""
        self._check()
        found = []
        for agent_id in self._life.statuses.finder.sorted(Selection(kinds=[SCHEDULE_KIND])):
            with suppress(AgentNotFound):
                found.append(self._describe(agent_id))
        return found

    def _describe(self, agent_id: str) -> Schedule:
        plan, name = self._read(agent_id), name_of(agent_id)
        times, last_s, now_s = plan.times, plan.last_s, self._context.now_ms() // 1000
        return Schedule(
            name=name,
            kind=plan.kind,
            cron=plan.spelling,
            zone=plan.zone,
            task=self._context.recovery.types.load(unpack(plan.task)),
            labels={key: value for key, value in plan.labels.items() if key != SCHEDULE_KIND},
            missed=plan.missed,
            overlap=plan.overlap,
            paused=plan.paused,
            status=self._life.statuses.status(agent_id),
            next_run=None if plan.paused else times.local(plan.next_due(now_s)),
            last_run=None if last_s is None else times.local(last_s),
            last_run_id=None if last_s is None else run_id(name, last_s),
        )

    def _read(self, agent_id: str) -> SchedulePlan:
        return self._read_with_time(agent_id)[0]

    def _read_with_time(self, agent_id: str) -> tuple[SchedulePlan, int]:
        """The plan, and when the agent's wait began."""
        # The inbox first: a message that has left it since is in the state.
        recovery, inbox = self._context.recovery, inbox_of(self._context, agent_id)
        document = recovery.recover_or_empty(agent_id).agent.document
        if (plan := current_plan(document, inbox, recovery)) is None:
            raise _not_found(agent_id)
        return plan, runtime_of(document).get(NEXT, {}).get("at", 0) // 1000

    def _delete(self, agent_id: str) -> None:
        self._check()
        timeout_s = CLAIM_TIMEOUT.total_seconds()
        with releasing(self._life.lives.seize(agent_id, timeout_s, "it is deleted")) as session:
            session.delete()


def current_plan(document: Document, inbox: Document, recovery: Recovery) -> SchedulePlan | None:
    """A schedule's plan with its unread changes; None if it has none."""
    if not _has_plan(document):
        return None
    cursor, stored = InboxCursor.of(runtime_of(document)), messages_of(inbox)
    unread = (each for each in stored if each.topic == CHANGES and cursor.is_unread(each.id))
    return SchedulePlan.of(document).changed_by(cursor.load(m, recovery.types) for m in unread)


def _has_plan(document: Document) -> bool:
    """False also for an agent that was cancelled, or restored to before its start."""
    return document["task"] is not None and outcome_of(document) is None


def _not_found(agent_id: str) -> AgentNotFound:
    return AgentNotFound(f"schedule {name_of(agent_id)!r} does not exist")
