"""Ids of agents, sessions and requests.

A *source* is an application's topic whose records start agents and send them messages.
"""

from __future__ import annotations

from hashlib import sha256
from uuid import UUID

from headwater.errors import AgentExists, ConfigError, describe
from headwater.state.input_limits import MOST_CHARACTERS, check_length

MAX_AGENT_ID_BYTES = 512
_LONGEST_NAME_BYTES = 400
"""`prefixed_id` hashes a longer text, which leaves room for the prefix."""
_HASHED = "sha256:"

SCHEDULE_KIND = "headwater.schedule"

_OWN_PREFIXES = ("headwater.inbox:", f"{SCHEDULE_KIND}:", "headwater.cancellation:")
"""The prefixes of Headwater's own states. Limits and the progress of sources use the first too."""
_ADAPTER_PREFIXES = ("langgraph/", "langgraph-page/", "openai-agents/", "pydantic-ai/")
"""The prefixes of conversations. A program may start such an agent, but a source may not."""

IdLike = str | UUID
"""The id of an agent, a session or a request; a UUID stands for its text."""


def as_id(value: object, name: str, longest: int = MOST_CHARACTERS) -> str:
    """An id as plain text of at most ``longest`` characters. Raises a :class:`ConfigError` that
    names the argument.
    """
    if isinstance(value, UUID):
        return str(value)
    if not isinstance(value, str):
        raise ConfigError(f"{name} must be a string or a UUID, not {describe(value)}")
    check_length(value, name, longest)
    try:
        # The round trip also turns an enum member into its value, where `str()` may give its name.
        return value.encode().decode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{name} {value[:100]!r} is not valid Unicode: {error}") from error


def check_agent_id(agent_id: IdLike) -> str:
    """Return ``agent_id`` as text if it is valid. Raises :class:`ConfigError`."""
    if type(agent_id) is not str or not agent_id.isascii() or len(agent_id) > MAX_AGENT_ID_BYTES:
        agent_id = as_id(agent_id, "agent id", MAX_AGENT_ID_BYTES)
    if not agent_id:
        raise ConfigError(f"an agent id must be a non-empty string, not {agent_id!r}")
    if "\0" in agent_id:
        raise ConfigError(
            f"agent id {agent_id!r} contains a zero byte, which separates ids in keys"
        )
    if agent_id.startswith("!"):
        raise ConfigError(f"agent id {agent_id!r}: ids that start with '!' are reserved")
    size = len(agent_id.encode())
    if size > MAX_AGENT_ID_BYTES:
        raise ConfigError(f"agent id has {size} bytes; the limit is {MAX_AGENT_ID_BYTES}")
    return agent_id


class _ReservedId(ConfigError, AgentExists):
    """An id has a reserved prefix.

    It is also an `AgentExists`, so a source turns the record into a dead letter, and a parent gets
    a report.
    """


def check_not_own(agent_id: IdLike) -> str:
    """:func:`check_agent_id` for a new agent or the receiver of a message. It also refuses the ids
    of Headwater's own states.
    """
    return _refuse_prefixes(check_agent_id(agent_id), _OWN_PREFIXES)


def check_id_of_record(agent_id: str) -> None:
    """Refuse the id of an adapter's state for an agent that a source's record starts."""
    _refuse_prefixes(agent_id, _ADAPTER_PREFIXES)


def check_first_start(agent_id: str, kind: str) -> None:
    """Refuse the id of one of Headwater's own states for a new agent, unless it is a schedule."""
    is_schedule = kind == SCHEDULE_KIND and is_built_in(agent_id)
    if not is_schedule:
        _refuse_prefixes(agent_id, _OWN_PREFIXES)


def _refuse_prefixes(agent_id: str, prefixes: tuple[str, ...]) -> str:
    """Return the id, or raise if it starts with one of the prefixes."""
    if agent_id.startswith(prefixes):
        prefix = next(filter(agent_id.startswith, prefixes))
        raise _ReservedId(
            f"agent id {agent_id!r}: ids that start with {prefix!r} are reserved for Headwater's "
            "own states; put a prefix of your own before it"
        )
    return agent_id


def is_built_in(name: str) -> bool:
    """Whether a kind, or the id of an agent, is that of schedules, which listings leave out."""
    return name.partition(":")[0] == SCHEDULE_KIND


def prefixed_id(prefix: str, text: str) -> str:
    """``prefix`` followed by ``text``, or by the text's hash if an id cannot contain that text."""
    encoded = text.encode(errors="surrogatepass")
    has_surrogates = encoded.decode(errors="replace") != text
    is_valid = "\0" not in text and not has_surrogates and len(encoded) <= _LONGEST_NAME_BYTES
    # A text that looks like a hash is hashed too, or it could collide with another text's id.
    if is_valid and not text.startswith(_HASHED):
        return prefix + text
    return prefix + _HASHED + sha256(encoded).hexdigest()
