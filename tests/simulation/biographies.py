"""The model of lives: what the log says of each id, what callers were told, and what follows.

An id's records and its inbox are in one partition, so an offset there dates a call among them.
Nothing here reads life entries or notes: those are what is tested.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count, pairwise
from math import inf
from typing import Any, NamedTuple

from headwater.log.chain import partition_of
from headwater.log.fold import VERSIONED, Admission, fold, new_agent
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.records import parse
from headwater.state.runtime.belongings import attached_to
from headwater.state.runtime.lifecycle import children_of, parent_of, start_of
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.keys import decrypted
from tests.simulation.ledger import BrokenPromise

EVENTS = "headwater.events"


def token_of(document):
    """What names a life of an agent without a parent, in its own state and its descendants'."""
    return document["data"].get("life") or document["task"]


def ancestors(agent_id):
    """The id itself, too. A child's id is its parent's, a slash and a number."""
    parts = agent_id.split("/")
    return ["/".join(parts[: n + 1]) for n in range(len(parts))]


class Version(NamedTuple):
    offset: int
    number: int
    kind: str
    document: dict


@dataclass(eq=False)
class Life:
    """The records of an id between two deletions; ``after`` is the offset of the first of those."""

    agent_id: str
    after: int
    born: int
    claimant: str
    versions: list[Version] = field(default_factory=list)
    claimed: int = -1
    """The offset of its last claim."""
    ended: float = inf
    is_erased: bool = False

    def __str__(self):
        return f"{self.agent_id} ({self.token}, from offset {self.born})"

    @property
    def document(self):
        return self.versions[-1].document

    @property
    def token(self):
        return token_of(self.document) if self.versions else None

    @property
    def is_restored(self):
        return bool(self.versions) and self.versions[0].kind == "RESTORE"


@dataclass(eq=False)
class Call:
    """Ticks order calls, and offsets order a call and a record. One whose outcome is unknown never
    ends. ``is_done``: it was acknowledged; ``is_refused``: it did nothing.
    """

    what: str
    agent_id: str
    value: Any
    first_tick: int
    began: int
    last_tick: float = inf
    ended: float = inf
    is_done: bool = False
    is_refused: bool = False

    def __str__(self):
        return f"{self.what}({self.agent_id}, {self.value}) at offsets {self.began} to {self.ended}"

    def is_within(self, life):
        """A claim alone makes no life: it may be a late one, which its process then undoes."""
        has_begun = bool(life.versions) and life.versions[0].offset < self.began
        return has_begun and self.ended <= life.ended

    def may_reach(self, life):
        return not self.is_refused and life.born < self.ended and self.began <= life.ended


class Biographies:
    """Of all ids. :meth:`read` brings them up to date."""

    def __init__(self, partitions):
        self.lives: dict[str, list[Life]] = defaultdict(list)
        self.calls: list[Call] = []
        self._partitions = partitions
        self._deletions: dict[str, list[tuple[int, bool]]] = defaultdict(list)
        """The offset of each DELETE, and whether it erases."""
        self._agents = {}
        self._topic = EVENTS
        self._positions = [0] * partitions
        self._ticks = count()

    # What happens.

    def _log_of(self, agent_id):
        return brokers.cluster.topics[EVENTS][partition_of(agent_id.encode(), self._partitions)]

    def begin(self, what, agent_id, value=None):
        self.calls.append(
            Call(what, agent_id, value, next(self._ticks), self._log_of(agent_id).high)
        )
        return self.calls[-1]

    def end(self, call, *, is_done=False, is_refused=False):
        call.last_tick, call.ended = next(self._ticks), self._log_of(call.agent_id).end
        call.is_done, call.is_refused = is_done, is_refused

    def continue_in(self, topic, cuts):
        """Read up to a backup's moment, and from then on the cluster that was restored from it."""
        self.read(cuts)
        self._topic, self._positions = topic, [0] * self._partitions

    @kernel.atomically()
    def read(self, cuts=None):
        for number, log in enumerate(brokers.cluster.topics.get(self._topic, ())):
            end = cuts[number].end if cuts else log.last_stable_offset
            messages, self._positions[number] = log.read(
                self._positions[number], end, committed=True, max_bytes=1 << 40
            )
            for message in decrypted(messages):
                if not (cuts and message.offset() in cuts[number].dropped):
                    self._take(message.offset(), parse(message.key(), message.value()))

    def _take(self, offset, change):
        name = change.agent_id
        agent = self._agents.setdefault(name, new_agent(name))
        existed = agent.head.exists
        if fold(agent, change) is not Admission.ADMITTED:
            return
        lives, deletions = self.lives[name], self._deletions[name]
        if change.kind == "DELETE":
            deletions.append((offset, change.patch == ERASES))
            if lives:
                lives[-1].ended = min(lives[-1].ended, offset)
                lives[-1].is_erased |= change.patch == ERASES
            return
        if agent.head.exists and not existed:
            lives.append(Life(name, deletions[-1][0] if deletions else -1, offset, change.node_id))
        if change.kind == "CLAIM":
            lives[-1].claimed = offset
        if change.kind in VERSIONED:
            document = agent.share().document
            lives[-1].versions.append(Version(offset, agent.head.version, change.kind, document))

    # Questions.

    def ids(self):
        return sorted(name for name in self.lives if not is_inbox(name))

    def all(self):
        """The lives that had a state."""
        return [life for name in self.ids() for life in self.lives[name] if life.versions]

    def present(self, agent_id):
        lives = self.lives.get(agent_id)
        return lives[-1] if lives and lives[-1].ended == inf else None

    def inboxes(self, agent_id):
        return self.lives.get(inbox_id(agent_id, self._partitions), [])

    def is_erased(self, life):
        """An erasure covers all earlier versions of the id."""
        return any(erases and at >= life.ended for at, erases in self._deletions[life.agent_id])

    def calls_of(self, agent_id, *kinds):
        return [each for each in self.calls if each.agent_id == agent_id and each.what in kinds]

    def family(self, life):
        """The lives of its descendants and attached agents."""
        return [
            other
            for other in self.all()
            if other.token == life.token and life.agent_id in ancestors(other.agent_id)[:-1]
        ]

    def _resumptions(self, call):
        """The calls that may have undone a stop."""
        later = self.calls_of(call.agent_id, "start")
        return [each for each in later if each.last_tick > call.first_tick and not each.is_refused]

    def statuses(self, life):
        """Those that a hosted agent without an outcome may have."""
        name = life.agent_id
        stops = [each for each in self.calls_of(name, "stop") if each.is_done]
        if any(self._stops(each, life) and not self._resumptions(each) for each in stops):
            return {"STOPPED", "DONE"} if self.calls_of(name, "restore") else {"STOPPED"}
        starts = [each.first_tick for each in self.calls_of(name, "start") if each.is_done]
        found = {"RUNNING"}
        for each in self.calls_of(name, "stop", "delete", "erase", "restore"):
            if each.may_reach(life) and each.last_tick > max(starts, default=-1):
                found |= {"STOPPED", "DONE"} if each.what == "restore" else {"STOPPED"}
        return found

    @staticmethod
    def _stops(call, life):
        started = (each.offset for each in life.versions if start_of(each.document))
        return call.is_within(life) and next(started, inf) < call.began

    def revived(self, life):
        """The life whose deletion this one has undone, if any."""
        lives = [each for each in self.lives[life.agent_id] if each.versions]
        return next((a for a, b in pairwise(lives) if b is life and life.is_restored), None)

    def continued(self, life):
        """A life, and those that it continues because their deletions were undone."""
        before = self.revived(life)
        return [life, *(self.continued(before) if before else ())]

    def labels(self, agent_id, until=inf):
        """Those that an id may have before an offset: of each write that no other one has certainly
        followed. An undone deletion writes those that it had removed.
        """
        written = [(each, each.value) for each in self.calls_of(agent_id, "label")]
        if until == inf:
            written += [(each, {}) for each in self.calls_of(agent_id, "delete", "erase")]
        written = [(call, value) for call, value in written if call.began <= until]
        logged = [(-1, [{}]), *((at, [{}]) for at, _ in self._deletions[agent_id])]
        for life in self.lives.get(agent_id, ()):
            first = next((each for each in life.versions if start_of(each.document)), None)
            if first is not None and (labels := start_of(first.document).labels):
                logged.append((first.offset, [labels]))
            if (before := self.revived(life)) and before.ended < until:
                logged.append((life.versions[0].offset + 0.5, self._returned_labels(before, life)))
        at, labels = max((each for each in logged if each[0] < until), key=lambda each: each[0])
        done = [call for call, value in written if call.is_done and value and call.ended <= until]
        found = [] if any(call.began > at for call in done) else labels
        last_tick = max((call.first_tick for call in done), default=-1)
        return found + [v for call, v in written if call.ended > at and call.last_tick > last_tick]

    def _returned_labels(self, before, life):
        """The deleting process reads them after its claim. Labels that are set later can win."""
        read = max(before.claimed, before.versions[-1].offset)
        later = [
            each.value
            for each in self.calls_of(life.agent_id, "label")
            if each.ended > read and each.began <= life.versions[0].offset
        ]
        start = start_of(life.versions[0].document)
        of_start = [start.labels] if later and start else []
        return self.labels(life.agent_id, read + 0.5) + later + of_start

    # What holds at every moment.

    def check(self):
        self.read()
        checks = self._runs, self._reports, self._letters, self._stopped, self._deleted
        for problem in (each for check in (*checks, self._undone) for each in check()):
            raise BrokenPromise(problem)

    def _runs(self) -> Iterator[str]:
        """Each life is run by its own code, and each spawn has one life."""
        for life in self.all():
            for version in life.versions:
                start, by = start_of(version.document), version.document["data"].get("by")
                if by is not None and (start is None or start.kind != by):
                    yield f"{life} was started as {start and start.kind}, and run as {by}"
        children = [
            each for each in self.all() if parent_of(each.document) and not each.is_restored
        ]
        # A version that is restored after a deletion has the same token, and may spawn anew.
        spawned = Counter(
            (name, life.token)
            for life in self.all()
            for name in {name for each in life.versions for name in children_of(each.document)}
            if not (life.is_restored and name in children_of(life.versions[0].document))
        )
        for (name, token), times in Counter((c.agent_id, c.token) for c in children).items():
            if times > (due := max(spawned[name, token], 1)):
                yield f"{name} was spawned {due} times by {token}, and has run {times} times"

    def _reports(self) -> Iterator[str]:
        """No state has two reports of a child, or one that was meant for another life."""
        for life in self.all():
            for document in (version.document for version in life.versions):
                yield from (f"{life}: {each}" for each in wrong_reports(document, ()))
            for report in reports_in(life.document):
                doubted = [*ancestors(report["agent_id"])]
                calls = [c for name in doubted for c in self.calls_of(name, "delete", "erase")]
                is_asked = any(
                    c.agent_id != life.agent_id or c.may_reach(life) or life.is_restored
                    for c in calls
                )
                others = self.lives.get(report["agent_id"], ())
                is_taken = any(each.is_restored and each.token != life.token for each in others)
                causes = ["it was deleted"] * is_asked + ["exists already"] * is_taken
                if report["error"] and not any(each in report["error"] for each in causes):
                    yield f"{life} has the report {report}"

    def takers(self):
        """By message, the life of each change that took it."""
        found = defaultdict(list)
        for life in self.all():
            before = Counter()
            for version in life.versions:
                taken = Counter(orders_in(version.document))
                for number in (taken - before).elements() if version.kind == "CHANGE" else ():
                    found[number].append(life)
                before = taken
        return found

    def _letters(self) -> Iterator[str]:
        """A message is taken once at most, by the life that it was sent to or its continuation."""
        takers = self.takers()
        for call in (each for each in self.calls if each.what == "send"):
            lives = takers[call.value]
            is_misled = lives and not any(map(call.may_reach, self.continued(lives[0])))
            if len(lives) > 1 or is_misled:
                yield f"{call} was taken by {', '.join(map(str, lives))}"

    def _stopped(self) -> Iterator[str]:
        """No step follows a stop until a start."""
        for life in self.all():
            for stop in self.calls_of(life.agent_id, "stop"):
                if not (stop.is_done and self._stops(stop, life)):
                    continue
                until = min((each.began for each in self._resumptions(stop)), default=inf)
                for before, version in zip(life.versions, life.versions[1:], strict=False):
                    has_stepped = version.document["step"] > before.document["step"]
                    is_late = stop.ended <= version.offset < until
                    if has_stepped and is_late and version.kind == "CHANGE":
                        yield f"{life} took a step at offset {version.offset}, after {stop}"

    def _deleted(self) -> Iterator[str]:
        """A deletion ends the life that it was meant for, and no other."""
        for life in self.all():
            calls = self.calls_of(life.agent_id, "delete", "erase")
            for call in calls:
                if call.is_done and call.is_within(life):
                    yield f"{life} has outlived {call}"
            if life.ended < inf and not self._asked_for(life):
                yield f"{life} was deleted at offset {life.ended}, which no caller had asked for"

    def _undone(self) -> Iterator[str]:
        """A life whose deletion is undone knows all its children, also in an older version."""
        for before, life in pairwise(self.all()):
            if life.is_restored and (life.agent_id, life.token) == (before.agent_id, before.token):
                last, first = before.document, life.versions[0].document
                forgotten = children_of(last).keys() - children_of(first).keys()
                if forgotten and start_of(last) == start_of(first):
                    yield f"{life} has forgotten its children {sorted(forgotten)}"

    def _asked_for(self, life):
        """Of a life and its ancestors, those that a caller may have deleted."""
        return [
            other
            for name in ancestors(life.agent_id)
            for other in self.lives.get(name, ())
            if other is life or other.token == life.token
            if any(call.may_reach(other) for call in self.calls_of(name, "delete", "erase"))
        ]

    # What holds once all acts are completed.

    def leftovers(self, *, is_disturbed) -> Iterator[str]:
        """What is left of deleted lives. A claim that meets a DELETE revives the id without a
        state, and only its own process undoes that.
        """
        self.read()
        for name in self.ids():
            life, inboxes = self.present(name), self.inboxes(name)
            if life is None and inboxes and inboxes[-1].ended == inf:
                yield f"{name} was deleted, and has an inbox"
            is_blank = life and not life.versions and not self.calls_of(name, "open", "restore")
            if is_blank and not is_disturbed:
                yield f"{name} was deleted, and a claim of {life.claimant} has revived it"
        for life in self.all():
            if life.ended < inf and not any(o.ended < inf for o in self._asked_for(life)):
                yield f"{life} was deleted with an ancestor, which was not deleted"
        for life in filter(lambda each: each.is_erased, self.all()):
            inboxes = [i for i in self.inboxes(life.agent_id) if life.born < i.born < life.ended]
            listed = children_of(life.document) | attached_to(life.agent_id, life.document)
            children = [each for each in self.family(life) if each.agent_id in listed]
            for other in (*inboxes, *children):
                if not self.is_erased(other):
                    yield f"{life} was erased, but not {other}"

    def unread(self, agent_id):
        """The messages that the present life has to have in its inbox."""
        life, takers = self.present(agent_id), self.takers()
        lives = self.continued(life)
        sent = [
            call
            for call in self.calls_of(agent_id, "send")
            if call.is_done and any(map(call.is_within, lives))
        ]
        return {call.value for call in sent if not takers[call.value]}


def orders_in(document):
    return [each for each in document["messages"] if isinstance(each, int)]


def reports_in(document):
    return [each for each in document["messages"] if isinstance(each, dict)]


def wrong_reports(document, unread) -> Iterator[str]:
    """Among those that an agent has taken, and its ``unread`` ones."""
    reports = [*reports_in(document), *unread]
    for child, times in Counter(each["agent_id"] for each in reports).items():
        if times > 1 or child not in children_of(document):
            yield f"it has {times} reports of {child}, and the children {children_of(document)}"
    for each in reports:
        if each["error"] is None and each["value"] != token_of(document):
            yield f"it has the report {each} of another life's child"
