"""Reverts an upgrade under which a turn has diverged, so that a rollback can continue the turn.

The state before the upgrade is read from the log. The turn's records, the ledger and the runtime
entries are kept, so nothing is repeated. The next attempt upgrades the state again.
"""

from __future__ import annotations

import logging
from typing import Any

from headwater.config.levels import EVENTUAL
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError
from headwater.functions.journal import QUESTIONS, STREAM
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl
from headwater.recovery.history.time_travel import travel
from headwater.state.migration_version import STATE_VERSION
from headwater.state.model import AgentState, Document
from headwater.state.runtime.entries import RUNTIME
from headwater.state.runtime.journal import (
    BEFORE_UPGRADE,
    DATA_BEFORE,
    JOURNAL,
    NOTES,
    SHOWN,
    journal_of,
)
from headwater.state.runtime.ledger import LEDGER
from headwater.state.values.codec import same

log = logging.getLogger("headwater.migrations")

_KEPT = {"data": (QUESTIONS, STREAM), "tool_contexts": (JOURNAL, LEDGER, RUNTIME)}
_REVERTED_NOTES = DATA_BEFORE, SHOWN, BEFORE_UPGRADE


def revert_upgrade(session: Session) -> None:
    """Revert the turn's last upgrade, if any. The session must end afterwards."""
    control = SessionControl(session)
    if (version := _notes(control.document).get(BEFORE_UPGRADE)) is None:
        return
    agent_id, refusal = session.agent_id, "agent %s: its upgrade cannot be reverted: %s"
    try:
        before, upgraded = (
            travel(control.recovery, agent_id, each).recovered.agent.document
            for each in (version, version + 1)
        )
        if not same(_upgradable(upgraded), _upgradable(control.document)):
            log.warning(refusal, agent_id, "its state has changed since")
            return
        control.expect_version(before["metadata"].get(STATE_VERSION, 1))
        session.replace(_reverted(agent_id, before, control.document), level=EVENTUAL)
        log.info("agent %s: its upgrade is reverted, since its turn has diverged", agent_id)
    except HeadwaterError as error:  # the step reports the divergence
        log.warning(refusal, agent_id, Content(str(error)))


def _notes(document: Document) -> dict[str, Any]:
    return dict(journal_of(document).get(NOTES, {}))


def _upgradable(document: Document) -> Document:
    """The parts of a state that are reverted, with its notes as a further field."""
    parts = document | {"session_id": "", "request_id": None}
    for field, kept in _KEPT.items():
        parts[field] = {k: v for k, v in document[field].items() if k not in kept}
    parts[NOTES] = {k: v for k, v in _notes(document).items() if k.startswith(_REVERTED_NOTES)}
    return parts


def _reverted(agent_id: str, before: Document, now: Document) -> AgentState:
    parts = _upgradable(before)
    for field, kept in _KEPT.items():
        parts[field] |= {k: v for k, v in now[field].items() if k in kept}
    notes = {k: v for k, v in _notes(now).items() if not k.startswith(_REVERTED_NOTES)}
    parts["tool_contexts"][JOURNAL] = {**journal_of(now), NOTES: notes | parts.pop(NOTES)}
    # Without the kind's types, whose new fields would be added to the old objects.
    return AgentState.from_document(agent_id, parts)
