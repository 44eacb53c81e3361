"""Why an agent has a status, or why a step or a command failed, as data.

A record has a `Cause` beside its message. Older releases write only the message, and this module
alone parses those. Its patterns describe stored data: they stay when a message is reworded.
"""

from __future__ import annotations

import re

import msgspec


class Cause(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A reason in a form that code can check. Decisions depend on it, never on a message's text."""

    name: str
    """One of the names below, or any other that a later release has written."""
    attempts: int = 0
    """The number of failed steps after which a node gave up on the agent. For a queued agent, the
    number of its consecutive failed steps.
    """
    version: int = 0
    """The version of the state that a node must know to run the agent."""
    terminal: int = 0
    """For a queued agent, how many of its last ``attempts`` failed with a terminal error."""


# Who asked for a status.
PERSON = Cause(name="person")
"""An operator, or a program through the client. The message is the reason that they gave."""
RECOVERY = Cause(name="recovery")
NODE = Cause(name="node")

# What a status alone does not say.
ASLEEP = Cause(name="asleep")
QUEUED = Cause(name="queued")
"""The agent waits for a permit, or for a place within ``max_running``."""
NO_THREAD = Cause(name="no_thread")
"""The agent's step is due on its node, and has not begun."""
COMMANDED = Cause(name="commanded")
"""A command waits for the agent, so a node claims it even without a place in ``max_running``."""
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
"""The node accepts no further agent, but another node may."""


def is_cause(found: Cause | None, wanted: Cause) -> bool:
    """Whether ``found`` is the ``wanted`` cause, with any arguments."""
    return found is not None and found.name == wanted.name


# The messages of older releases, whose records have no cause.

_GIVEN_UP = re.compile(r"(?:a step|(\d{1,18}) steps in a row) failed: ")
_NEWER_STATE = re.compile(r"its state has version (\d{1,18}), ")
_OTHER_CODE = re.compile(r"(CodeMismatch|StateTooNew|UpgradeFailed)(: |$)")
_NO_ROOM = re.compile(
    r"(not moved: )?(node ['\"].*?['\"]: )?the node (is full|accepts no agents): "
)
_SKIPPED = re.compile(r"skipped by (.*?): (.*)|\(erased\)", re.DOTALL)
_FIXED_REASONS = {
    ("RUNNING", "it sleeps until a message arrives or it is due"): ASLEEP,
    ("DONE", "it has failed"): FAILED_OUTCOME,
}


def parse_reason(status: str, reason: str) -> Cause | None:
    """Derive the cause from the reason in a route, a note or a life entry; None if unknown."""
    if status == "PAUSED" and (given_up := _GIVEN_UP.match(reason)):
        last_error = reason[given_up.end() :]
        attempts = int(given_up[1] or 1)  # "a step failed" has no number
        return Cause(name=parse_step_error(last_error).name, attempts=attempts)
    if status == "RUNNING" and (newer_state := _NEWER_STATE.match(reason)):
        return Cause(name=NEWER_STATE.name, version=int(newer_state[1]))
    return _FIXED_REASONS.get((status, reason))


def parse_step_error(last_error: str) -> Cause:
    """Derive the cause from the text of an agent's last error, as a heartbeat has it."""
    if last_error.startswith("a step took longer than"):
        return TIMEOUT
    return OTHER_CODE if _OTHER_CODE.match(last_error) else ERROR


def parse_refusal(error: str) -> Cause:
    """Derive the cause from the text of an error in a reply, or in a recovery's result."""
    return NO_ROOM if _NO_ROOM.match(error) else ERROR


def parse_skip(reason: str) -> tuple[str | None, str] | None:
    """Who decided to skip a dead letter's record, and why. None if the record was not skipped.

    An erased letter has lost its reason, and yields ``(None, "")``.
    """
    match = _SKIPPED.fullmatch(reason)
    if match is None:
        return None
    decided_by, why = match.groups()
    return decided_by, why or ""
