"""The table of an agent's life: what each event does in each situation.

Clients, nodes, services and the Harness look their decisions up here. No cell has a default, so a
new situation or event fails until each of its cells is filled in.
"""

from __future__ import annotations

from enum import StrEnum, auto

from headwater.state.model import Document
from headwater.state.runtime.lifecycle import cancel_reason, outcome_of


class Situation(StrEnum):
    """Where an agent is in its life. Some situations share one ``LifeStatus``."""

    ABSENT = auto()
    IDLE = auto()
    OPEN = auto()
    """Not hosted, and owned by a live program."""
    ABANDONED = auto()
    """Not hosted, and owned by a dead program."""
    PENDING = auto()
    QUEUED = auto()
    """Waits for a place within ``max_running``, without a node."""
    LIMITED = auto()
    """Waits on its node, either for a permit or briefly for a place."""
    RUNNING = auto()
    WAITING = auto()
    SLEEPING = auto()
    FAILING = auto()
    READ_ONLY = auto()
    BORROWED = auto()
    """Hosted, and owned by a live program."""
    DOWN = auto()
    PAUSED = auto()
    EXHAUSTED = auto()
    """Paused, since it has no attempts left."""
    STOPPED = auto()
    QUARANTINED = auto()
    DONE = auto()
    FAILED = auto()
    CANCELLING = auto()
    CANCELLED = auto()


class LifeEvent(StrEnum):
    """What can happen to an agent."""

    START = auto()
    MESSAGE = auto()
    RECORD = auto()
    """A record of a source, or a message that is sent with ``start``."""
    REDELIVERY = auto()
    DUE_TIME = auto()
    """The end of its wait, or a wake."""
    STOP = auto()
    PAUSE = auto()
    CANCEL = auto()
    FORK = auto()
    RESTORE = auto()
    EXPIRY = auto()
    DELETION = auto()
    NODE_DEATH = auto()
    RESULT = auto()
    """A caller asks for its result."""


class Reaction(StrEnum):
    """What an event does. ``docs/statuses.md`` defines each."""

    IGNORE = auto()
    REFUSE = auto()
    WAIT = auto()
    BEGIN = auto()
    RESUME = auto()
    KEEP = auto()
    STEP = auto()
    REOPEN = auto()
    STOP = auto()
    PAUSE = auto()
    CANCEL = auto()
    COPY = auto()
    RESTORE = auto()
    DELETE = auto()
    MOVE = auto()
    RETURN = auto()
    RAISE = auto()


class Awaited(StrEnum):
    """What an agent needs before it can do work that is due. `fleet/failures/overdue.py` watches
    all but the last two. ``docs/statuses.md`` has the alerts of each.
    """

    CLAIM = auto()
    TAKEOVER = auto()
    PERMIT = auto()
    WAKE = auto()
    OWNER = auto()
    PERSON = auto()
    NOTHING = auto()


_AWAITED = """
claim     pending queued
takeover  down
permit    limited
wake      sleeping
owner     running waiting failing cancelling borrowed open
person    read_only paused exhausted stopped quarantined
nothing   absent idle abandoned done failed cancelled
"""

_WORK = """
situation    start   message  record  redelivery  due_time  node_death  result
absent       begin   refuse   begin   refuse      ignore    ignore      refuse
idle         begin   keep     begin   keep        keep      ignore      wait
open         wait    keep     wait    keep        keep      ignore      wait
abandoned    begin   keep     begin   keep        keep      ignore      wait
pending      ignore  keep     keep    keep        keep      ignore      wait
queued       ignore  keep     keep    keep        keep      ignore      wait
limited      ignore  keep     keep    keep        keep      move        wait
running      ignore  step     step    step        step      move        wait
waiting      ignore  step     step    step        step      move        wait
sleeping     ignore  step     step    step        step      ignore      wait
failing      ignore  keep     keep    keep        keep      move        wait
read_only    ignore  keep     keep    keep        keep      move        wait
borrowed     ignore  keep     keep    keep        keep      ignore      wait
down         ignore  keep     keep    keep        keep      move        wait
paused       ignore  keep     keep    keep        keep      move        wait
exhausted    ignore  keep     keep    keep        keep      move        raise
stopped      resume  keep     keep    keep        keep      ignore      wait
quarantined  ignore  keep     keep    keep        keep      ignore      raise
done         ignore  keep     reopen  reopen      ignore    ignore      return
failed       ignore  keep     reopen  reopen      ignore    ignore      raise
cancelling   ignore  step     refuse  step        step      move        wait
cancelled    ignore  refuse   refuse  refuse      ignore    ignore      raise
"""

_CONTROL = """
situation    stop    pause   cancel  fork    restore  expiry  deletion
absent       refuse  refuse  refuse  refuse  refuse   ignore  refuse
idle         refuse  refuse  refuse  copy    restore  delete  delete
open         refuse  refuse  refuse  copy    wait     ignore  wait
abandoned    refuse  refuse  refuse  copy    restore  delete  delete
pending      stop    refuse  cancel  copy    restore  ignore  delete
queued       stop    pause   cancel  copy    restore  ignore  delete
limited      stop    pause   cancel  copy    restore  ignore  delete
running      stop    pause   cancel  copy    restore  ignore  delete
waiting      stop    pause   cancel  copy    restore  ignore  delete
sleeping     stop    pause   cancel  copy    restore  ignore  delete
failing      stop    pause   cancel  copy    restore  ignore  delete
read_only    stop    pause   cancel  copy    restore  ignore  delete
borrowed     wait    refuse  wait    copy    wait     ignore  wait
down         stop    refuse  cancel  copy    restore  ignore  delete
paused       stop    pause   cancel  copy    restore  ignore  delete
exhausted    stop    pause   cancel  copy    restore  ignore  delete
stopped      ignore  refuse  cancel  copy    restore  ignore  delete
quarantined  ignore  refuse  cancel  copy    restore  ignore  delete
done         ignore  refuse  ignore  copy    restore  delete  delete
failed       ignore  refuse  ignore  copy    restore  delete  delete
cancelling   stop    pause   ignore  copy    restore  ignore  delete
cancelled    ignore  refuse  ignore  copy    restore  delete  delete
"""


def _rows(table: str) -> list[list[str]]:
    return [line.split() for line in table.strip().splitlines()]


def _reactions_in(table: str) -> dict[tuple[Situation, LifeEvent], Reaction]:
    heading, *rows = _rows(table)
    events = heading[1:]
    cells = {}
    for situation, *reactions in rows:
        for event, reaction in zip(events, reactions, strict=True):
            cells[Situation(situation), LifeEvent(event)] = Reaction(reaction)
    return cells


RULES = _reactions_in(_WORK) | _reactions_in(_CONTROL)
AWAITED = {
    Situation(situation): Awaited(awaited)
    for awaited, *situations in _rows(_AWAITED)
    for situation in situations
}


def situation_in(document: Document, otherwise: Situation = Situation.RUNNING) -> Situation:
    """The situation of an agent whose state says that it has finished or was cancelled.

    For any other agent this returns ``otherwise``, which the caller knows from the agent's route.
    """
    outcome = outcome_of(document)
    if cancel_reason(document) is not None:
        return Situation.CANCELLING if outcome is None else Situation.CANCELLED
    if outcome is None:
        return otherwise
    return Situation.DONE if outcome.error is None else Situation.FAILED
