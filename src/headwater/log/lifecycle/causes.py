"""Why an agent has a status, or why a step or a command failed, as data.

A record has a `Cause` beside its message. Older releases write only the message, and this module
alone parses those. Its patterns describe stored data: they stay when a message is reworded.
"""

from __future__ import annotations

import re

import msgspec


class Cause(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Decisions depend on this, never on the message beside it. A later release may write any
    ``name``. ``attempts`` is the number of failed steps after which a node gave up on the agent.
    ``version`` is the version of the state that a node must know to run it. For a queued agent,
    ``attempts`` counts its failed steps in a row, of which the last ``terminal`` were terminal.
    """

    name: str
    attempts: int = 0
    version: int = 0
    terminal: int = 0


# Who asked for a status.
PERSON = Cause(name="person")
"""An operator, or a program through the client. The message is theirs."""
RECOVERY = Cause(name="recovery")
NODE = Cause(name="node")

# What a status alone does not say.
ASLEEP = Cause(name="asleep")
QUEUED = Cause(name="queued")
"""It waits for a permit, or for a place within ``max_running``."""
NO_THREAD = Cause(name="no_thread")
"""Its step is due on its node, and has not begun."""
COMMANDED = Cause(name="commanded")
"""A command waits for the agent, so a node claims it even without such a place."""
FAILED_OUTCOME = Cause(name="failed")
NEWER_STATE = Cause(name="newer_state")
CRASHES = Cause(name="crashes")

# Why a step or a command failed.
ERROR = Cause(name="error")
"""Any error without a cause of its own."""
OTHER_CODE = Cause(name="other_code")
"""An error that a deploy or a rollback may end."""
TIMEOUT = Cause(name="timeout")
BLOCKED_LOOP = Cause(name="blocked_loop")
DEFERRED = Cause(name="deferred")
UNKNOWN_EFFECT = Cause(name="unknown_effect")
NO_ROOM = Cause(name="no_room")
"""The node accepts no further agent, so another one may."""


def is_cause(found: Cause | None, wanted: Cause) -> bool:
    """Whether ``found`` is the ``wanted`` cause, with any arguments."""
    return found is not None and found.name == wanted.name


# Records without a cause.

_GIVEN_UP = re.compile(r"(?:a step|(\d{1,18}) steps in a row) failed: ")
_NEWER_STATE = re.compile(r"its state has version (\d{1,18}), ")
_OTHER_CODE = re.compile(r"(CodeMismatch|StateTooNew|UpgradeFailed)(: |$)")
_NO_ROOM = re.compile(
    r"(not moved: )?(node ['\"].*?['\"]: )?the node (is full|accepts no agents): "
)
_SKIPPED = re.compile(r"skipped by (.*?): (.*)|\(erased\)", re.DOTALL)
_FIXED = {
    ("RUNNING", "it sleeps until a message arrives or it is due"): ASLEEP,
    ("DONE", "it has failed"): FAILED_OUTCOME,
}


def parse_reason(status: str, reason: str) -> Cause | None:
    """The cause of a route, a note or a life entry that has none; None if it is unknown."""
    if status == "PAUSED" and (found := _GIVEN_UP.match(reason)):
        name = parse_step_error(reason[found.end() :]).name
        return Cause(name=name, attempts=int(found[1] or 1))
    if status == "RUNNING" and (found := _NEWER_STATE.match(reason)):
        return Cause(name=NEWER_STATE.name, version=int(found[1]))
    return _FIXED.get((status, reason))


def parse_step_error(last_error: str) -> Cause:
    """The cause of an agent's error in a heartbeat that has none."""
    if last_error.startswith("a step took longer than"):
        return TIMEOUT
    return OTHER_CODE if _OTHER_CODE.match(last_error) else ERROR


def parse_refusal(error: str) -> Cause:
    """The cause of an error in a reply, or in a recovery's result, that has none."""
    return NO_ROOM if _NO_ROOM.match(error) else ERROR


def parse_skip(reason: str) -> tuple[str | None, str] | None:
    """Who decided to skip a dead letter's record, and why; None if it was not skipped. After an
    erasure that is unknown, and the first value is None.
    """
    found = _SKIPPED.fullmatch(reason)
    return None if found is None else (found[1], found[2] or "")
