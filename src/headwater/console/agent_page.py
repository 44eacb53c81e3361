"""What the page of one agent shows, at any of its versions."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from operator import attrgetter
from typing import Any

from headwater.config.convert import as_choice, as_moment
from headwater.console.census import is_shadow
from headwater.console.chat import chat_of
from headwater.console.cluster import ClusterWatch
from headwater.console.markup import PageAddress, PageData
from headwater.console.reads import PageReads
from headwater.console.snapshots import as_cursor
from headwater.console.values import branches, descend
from headwater.console.waits import passed_over, wait_data
from headwater.errors import AgentNotFound, ConfigError, HeadwaterError
from headwater.ext.graph_threads.messages import thread_messages
from headwater.fleet.components import components_of, kind_component
from headwater.fleet.failures.overdue import OVERDUE_ALERTS
from headwater.fleet.failures.unknown_effects import STARTED, UNKNOWN, effect_status
from headwater.fleet.records import RouteStatus
from headwater.lifecycle.queries.status import StatusReader
from headwater.log.fold import Head
from headwater.log.lifecycle.rules import Situation
from headwater.log.lifecycle.timeline import Activity, is_call, short_call, short_text
from headwater.log.lifecycle.waits import wait_site
from headwater.log.records import check_agent_id
from headwater.recovery import Recovered
from headwater.recovery.followers.inboxes import unread_messages
from headwater.recovery.history.checkpoints import head_of, list_checkpoints
from headwater.state.compare import compare
from headwater.state.model import AgentState
from headwater.state.runtime.chat_messages import turn_messages
from headwater.state.runtime.child_reports import RETRY
from headwater.state.runtime.entries import NEXT, RUNTIME, is_reserved, runtime_of
from headwater.state.runtime.journal import is_function, is_refusal
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect, divergence_of
from headwater.state.runtime.lifecycle import (
    CHILDREN,
    REOPENED,
    STARTED_AT,
    cancel_reason,
    children_of,
    outcome_of,
    parent_of,
)
from headwater.state.values.previews import preview
from headwater.state.values.tags import CONTAINERS

_ITEMS = 100
_CHILDREN = 20
_CHARACTERS = 50_000
_AFTER_FAILED_STEPS = Situation.FAILING, Situation.EXHAUSTED, Situation.QUARANTINED
_WITHOUT_OWNER = Situation.STOPPED, Situation.IDLE
"""In any other situation, the agent's own code may yet decide an unknown effect."""
_LEFT_OUT = {"role": "not shown", "content": "This message is too large, or cannot be stored."}


def agent(watch: ClusterWatch, here: PageAddress, agent_id: str) -> PageData:
    """An agent, and one tab. A state that cannot be read leaves the rest of the page usable."""
    cluster = watch.cluster(reachable=True)
    head = head_of(cluster.reads.recovery, check_agent_id(agent_id.removeprefix("!")))
    tabs = AgentTabs(cluster.reads, here, head)
    components = components_of(head.agent_id)
    moment, tab = here.get("at"), as_choice(here.get("tab", "conversation"), "tab", TABS)
    page: PageData = {
        "head": head,
        "report": cluster.statuses.report(head),
        "open": [i for i in cluster.tables.incidents() if i.component in components and i.open],
        "alerts": cluster.tables.alerts(),
        "unescalated": [a for a in cluster.tables.unescalated() if a.component in components],
        "unhosted": cluster.tables.unhosted(),
        "tabs": TABS,
        "version": None if moment else head.version,
        **dict.fromkeys(("document", "content", "error", "wait")),
    }
    try:
        if tab in ("snapshots", "checkpoints"):  # needed most when the state is lost
            page["content"] = TABS[tab](tabs)
        page |= tabs.summary()
        if not here.get("tab") and not moment and not tabs.messages:
            tab = "state"
        page["content"] = page["content"] or TABS[tab](tabs)
    except HeadwaterError as error:
        page["error"] = error
    page |= {"tab": tab} | _statuses(cluster.statuses, head.agent_id, page)
    page |= _causes(cluster.reads, page, is_now=not moment)
    if (route := page.get("route")) is not None and route.status is RouteStatus.RUNNING:
        of_kind = (a for a in page["alerts"].values() if a.component == kind_component(route.kind))
        page["unescalated"] += [each for each in of_kind if each.name in OVERDUE_ALERTS]
    return page


def _causes(reads: PageReads, page: PageData, *, is_now: bool) -> PageData:
    """What explains the agent's present problem or wait, as far as that can be read."""
    head, document, situation = page["head"], page["document"], page["situation"]
    found: PageData = {"unknown": [], "passed_over": [], "failed_step": None}
    if not is_now:
        return found
    with suppress(HeadwaterError):
        if document and situation in _WITHOUT_OWNER:
            effects = LedgerEntries(document["tool_contexts"]).effects()
            found["unknown"] = [each for each in effects if effect_status(each, head) == UNKNOWN]
        if document and (page["wait"] or situation is Situation.WAITING):
            found["passed_over"] = passed_over(reads.inbox(head.agent_id, document), page["wait"])
        if situation in _AFTER_FAILED_STEPS:
            newest_first = reversed(reads.activities(head.agent_id))
            found["failed_step"] = next((each for each in newest_first if each.traceback), None)
    return found


def _statuses(reader: StatusReader, agent_id: str, page: PageData) -> PageData:
    """Those of the agent and its newest children now, whichever version the page shows."""
    if (listed := next(reader.listed([agent_id]), None)) is None:
        raise AgentNotFound(f"agent {agent_id!r} was deleted")
    children = {}
    with suppress(HeadwaterError):  # the page is worth showing without them
        for each in reader.listed(name for name, _ in page.get("children", ())[-_CHILDREN:]):
            children[each.entry.head.agent_id] = each.status
    return {
        "mode": listed.status,
        "situation": listed.situation,
        "route": listed.route,
        "labels": listed.labels,
        "is_shadow": is_shadow(listed),
        "children_shown": _CHILDREN,
        "child_statuses": children,
    }


class AgentTabs:
    """The content of each tab, for one request."""

    def __init__(self, reads: PageReads, here: PageAddress, head: Head) -> None:
        self._reads = reads
        self._here = here
        self._head = head

    @cached_property
    def _shown(self) -> Recovered:
        return self._reads.state(self._head, self._here.get("at"))

    @cached_property
    def _thread(self) -> list[Any] | None:
        return thread_messages(AgentState(self._head.agent_id, **self._shown.agent.document))

    @cached_property
    def _of_turn(self) -> list[Any]:
        return turn_messages(self._shown.agent.document)

    @cached_property
    def messages(self) -> list[Any]:
        """Those of a LangGraph thread, or those of the state and of its unfinished turn."""
        added = (_LEFT_OUT if each is None else each for each in self._of_turn)
        return self._thread or [*self._shown.agent.document["messages"], *added]

    def summary(self) -> PageData:
        """What stands beside every tab."""
        document = self._shown.agent.document
        runtime = runtime_of(document)
        return {
            "started_at": runtime.get(STARTED_AT),
            "ran_again": REOPENED in runtime or RETRY in runtime,
            "waits_since": runtime.get(NEXT, {}).get("at"),
            "restore_to": self._lasting_moment(),
            "version": self._shown.version,
            "warnings": self._shown.warnings,
            "document": document,
            **wait_data(document),
            "wait_site": wait_site(document),
            "is_function": is_function(document),
            "divergence_of": divergence_of,
            "is_cancelled": cancel_reason(document) is not None,
            "outcome": outcome_of(document),
            "parent": parent_of(document),
            "children": list(children_of(document).items()),
            "children_path": ("tool_contexts", RUNTIME, CHILDREN),
        }

    def _lasting_moment(self) -> int | str:
        """A checkpoint may be kept after its version is gone, and "10m ago" moves."""
        moment = as_moment(self._here.get("at") or self._shown.version)
        return moment if isinstance(moment, str) else self._shown.version

    def conversation(self) -> PageData:
        """The newest messages, or an earlier page of them."""
        paging = self._here.paging(len(self.messages), _ITEMS, from_end=True)
        return {
            "paging": paging,
            "turns": chat_of(paging.of(self.messages), paging.start),
            "in_state": 0 if self._thread else len(self._shown.agent.document["messages"]),
            "added": len(self._of_turn),
            "left_out": self._of_turn.count(None),
        }

    def timeline(self) -> PageData:
        """What the agent did last, or an earlier page of it."""
        found = self._reads.activities(self._head.agent_id)
        paging = self._here.paging(len(found), _ITEMS, from_end=True)
        rows = paging.of(found)
        # A class chooses the names of its effects.
        text_of = short_text if is_function(self._shown.agent.document) else attrgetter("text")
        return {"paging": paging, "rows": rows, "bars": bars_of(rows), "text_of": text_of}

    def state(self) -> PageData:
        """A page of the value at ``path``."""
        steps = _as_steps(self._here.get("path", "[]"))
        value, names = descend(self._shown.agent.document, steps)
        place = {"steps": steps, "names": names}
        if type(value) in CONTAINERS and value:
            paging = self._here.paging(len(value), _ITEMS)
            nodes = branches(value, steps, paging.start, paging.stop)
            return {**place, "paging": paging, "nodes": nodes}
        value = value if isinstance(value, str | bytes) else preview(value)
        paging = self._here.paging(len(value), _CHARACTERS)
        return {**place, "paging": paging, "nodes": [], "text": str(paging.of(value))}

    def diff(self) -> PageData:
        """The differences from the moment ``from``, by default the version before. Those in
        Headwater's own records are only counted, unless ``own`` is given.
        """
        moment = self._here.get("from", str(max(0, self._shown.version - 1)))
        before = self._reads.state(self._head, moment)
        places = compare(before.agent.document, self._shown.agent.document).places
        shown = [each for each in places if self._here.get("own") or not is_reserved(each.path)]
        paging = self._here.paging(len(shown))
        return {
            "paging": paging,
            "places": paging.of(shown),
            "before": before.version,
            "hidden": len(places) - len(shown),
        }

    def effects(self) -> PageData:
        """The ledger: undecided effects first, then the newest."""
        found = LedgerEntries(self._shown.agent.document["tool_contexts"]).effects()
        found.sort(key=lambda effect: (not effect.undecided, -effect.began_at))
        rows = self._rows([(effect, self._status(effect)) for effect in found if is_call(effect)])
        # A class chooses the names of its effects.
        name_of = short_call if is_function(self._shown.agent.document) else str
        return rows | {"divergence_of": divergence_of, "name_of": name_of}

    def _status(self, effect: RecordedEffect) -> str:
        if self._shown.version < self._head.version and not effect.finished:
            return STARTED  # a later version may have its outcome
        if is_refusal(effect.result):
            return "REFUSED"
        return effect_status(effect, self._head if self._here.get("at") else self._shown.head)

    def snapshots(self) -> PageData:
        """The newest chains of snapshots or those ``before`` a cursor, and their checkpoints."""
        agent_id = self._head.agent_id
        found = self._reads.snapshots(agent_id, as_cursor(self._here.get("before")))
        checkpoints = list_checkpoints(self._reads.recovery, agent_id) if found.rows else []
        return {"paging": None, **found._asdict(), "checkpoints": checkpoints}

    def checkpoints(self) -> PageData:
        """The checkpoints that are kept now."""
        return self._rows(list_checkpoints(self._reads.recovery, self._head.agent_id))

    def inbox(self) -> PageData:
        """The messages that are unread now."""
        return self._rows(unread_messages(self._reads.recovery, self._head.agent_id))

    def _rows(self, found: list[Any]) -> PageData:
        paging = self._here.paging(len(found))
        return {"paging": paging, "rows": paging.of(found)}


TABS: dict[str, Callable[[AgentTabs], PageData]] = {
    name: getattr(AgentTabs, name)
    for name in (
        "conversation", "timeline", "state", "diff", "effects", "snapshots", "checkpoints", "inbox"
    )
}  # fmt: skip


def bars_of(rows: list[Activity]) -> dict[int, tuple[int, int, int]]:
    """Start, end and scale of each step and effect, by its row. The axis omits the time between
    them, since a wait of a day would leave no room for the calls.
    """
    spans, idle_ms, busy_ms = {}, 0, 0
    for row, each in sorted(enumerate(rows), key=lambda pair: pair[1].at):
        if each.kind in ("step", "effect"):
            idle_ms = max(idle_ms, each.at - busy_ms)
            spans[row] = each.at - idle_ms, each.at - idle_ms + (each.duration_ms or 0)
            busy_ms = max(busy_ms, spans[row][1])
    return {row: (*span, busy_ms or 1) for row, span in spans.items()}


def _as_steps(text: str) -> tuple[Any, ...]:
    try:
        if type(steps := json.loads(text)) is list:
            return tuple(steps)
    except ValueError, RecursionError:
        pass
    raise ConfigError('path must be a JSON list of keys and positions, such as ["messages",0]')
