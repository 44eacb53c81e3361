"""Every error that Headwater raises, split by what the caller can do about it.

::

    HeadwaterError
    ├── TerminalError           trying again cannot help
    │   ├── ConfigError             a setting is wrong, or cluster and settings disagree
    │   │   ├── AuthenticationFailed    the brokers reject credentials, protocol or access rights
    │   │   ├── CodeMismatch            an agent's stored progress does not fit its code
    │   │   └── TopicMismatch           a topic is missing or not as it must be
    │   │       └── TopicsReplaced          a copy, or topics that were recreated or truncated
    │   ├── UnsupportedValue        a value that a state cannot contain (also a TypeError)
    │   ├── TooLarge                a state or a change over the size limit
    │   ├── ChangeRejected          a change that cannot be applied to the state it was made for
    │   ├── InvalidState            a state that fails its validation; names the check
    │   │   └── CorruptData             stored bytes were damaged
    │   │       └── DecompressionBomb       compressed bytes that grow beyond what they declare
    │   ├── EffectUnknown           a call that must not be repeated may have been made, or not
    │   ├── Fenced                  another process owns the agent now
    │   ├── AgentNotFound           no such agent in the log
    │   ├── PointNotFound           no such version, moment, checkpoint or open effect of an agent
    │   ├── KeyNotFound             a storage tier has no such key
    │   ├── AgentExists             an agent with the new agent's id exists already
    │   ├── KeyReused               a message's key was used for other content, which is stored
    │   ├── AnswerRefused           an answer is late, does not fit, or needs its question's id
    │   ├── AgentFailed             an agent ended without a result
    │   │   └── AgentCancelled          because it was cancelled
    │   ├── CallFailed              an agent refused a call, or will not reply to it
    │   │   └── TurnStopped             because its turn was stopped
    │   ├── AttemptsExhausted       a read or model has failed as often as its attempts allow
    │   ├── ReplyExpired            a call's message was taken, and its reply is no longer kept
    │   ├── Unprovable              no state of this agent can be verified
    │   ├── UndecodableRecord       bytes that no known schema can read
    │   ├── UnsupportedFormat       data in a format that this release cannot read
    │   ├── StateTooNew             a state whose version is newer than the code's
    │   ├── UpgradeFailed           a registered upgrade of a state raised, or made no state
    │   ├── InvalidHistory          a recorded history that contradicts its own format
    │   ├── NotEmpty                the cluster to restore into already has agents
    │   ├── SessionClosed           the session or connection was closed before
    │   ├── ForkedProcess           a connection used in a child of the process that made it
    │   ├── DrillNotHeld            a drill could not start, and caused no failure
    │   └── LocalKafkaError         the local Kafka could not be installed, started or stopped
    └── RetryableError          the same call may succeed later
        ├── Conflict                another writer came first; carries the newer state
        │   ├── InputRevoked            a transaction's input is another consumer's, or was consumed
        │   └── OutcomeUnknown          and the log no longer tells whether this change counts
        ├── OutdatedService         a process runs a release that is too old
        ├── AgentOwned              another process owns the agent
        ├── InboxFull               an agent has too many unread messages
        ├── ResultTimeout           an agent has not finished or replied yet (also a TimeoutError)
        ├── InDoubt                 this call's write was sent, and its outcome is unknown
        ├── ChangesDropped          changes that were sent, but are not in the log
        └── Unavailable             the brokers did not answer in time
            ├── KeyUnavailable          an encryption key is missing or wrong; the data is untouched
            ├── TooStale                a read did not get as new as its level promises in time
            └── WrongClock              this machine's clock is over 15 minutes off Kafka's
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

PathItem = str | int


def format_path(path: Sequence[PathItem]) -> str:
    """``data.plan[3]`` from ``("data", "plan", 3)``; ``state`` for the root."""
    text = ""
    for item in path:
        text += f"[{item}]" if isinstance(item, int) else f".{item}" if text else item
    return text or "state"


def is_huge_number(value: object) -> bool:
    """Whether it is an integer that Python may refuse to convert to text."""
    return isinstance(value, int) and value.bit_length() > 2000


def describe(value: object) -> str:
    """A wrong value for an error message. Only short texts and numbers are shown: containers,
    addresses and longer texts may hold secrets.
    """
    if isinstance(value, str) and (len(value) > 40 or any(sign in value for sign in "\n=@")):
        return f"a text of {len(value):,} characters"
    if is_huge_number(value):
        return "a number of over 600 digits"
    if value is None or isinstance(value, str | int | float):
        return repr(value)
    return f"a value of type {type(value).__name__}"


class HeadwaterError(Exception):
    """The base of every error that Headwater raises."""

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle and copy call `__init__` with the message as its only argument.
        return _rebuilt, (type(self), self.args), vars(self)


def _rebuilt(kind: type[HeadwaterError], args: tuple[Any, ...]) -> HeadwaterError:
    return kind.__new__(kind, *args)


class TerminalError(HeadwaterError):
    """Trying again cannot help; something has to change first."""


class RetryableError(HeadwaterError):
    """The same call may succeed later."""


class ConfigError(TerminalError):
    """A setting is wrong, or the cluster and the settings disagree."""


class AuthenticationFailed(ConfigError):
    """The brokers reject the credentials, the security protocol or the access rights."""


class CodeMismatch(ConfigError):
    """An agent's stored progress does not fit the code that runs it. A node pauses the agent, a
    child too, and the next node that claims it tries again, as after a deploy.
    """


class TopicMismatch(ConfigError):
    """A topic is missing, or its partitions, replication or settings are not as they must be."""


class TopicsReplaced(TopicMismatch):
    """The topics are not those that the data was written in: they are a copy, were deleted and
    created again, or were truncated. Nothing is read from them, and nothing is repaired.

    Notes:
    - Headwater also deletes nothing and backs up nothing in this state, and ``headwater doctor``
      exits with 1.
    """


class UnsupportedValue(TerminalError, TypeError):
    """A value of a type that no state can hold; ``path`` says where.

    Notes:
    - It is raised as soon as you assign the value.
    - A state cannot hold dict keys that are floats, booleans, tuples or None, timestamps with
      nanoseconds, or numpy arrays. Call an array's ``tolist()`` first. A numpy scalar is stored as
      the equal builtin.
    - Values can be nested 100 levels deep. An object counts as two levels.
    - ``state.status`` and ``state.step`` always hold built-in values.
    - The SDKs' helpers return subclasses: ``ParsedChatCompletion[YourModel]`` for OpenAI's
      ``parse()``, and ``ParsedMessage`` for Anthropic's ``get_final_message()``. You must name
      them, except in the result of a function's call.
    - A Pydantic field such as ``HttpUrl`` or ``Path`` is stored as JSON if it comes back equal. A
      ``SecretStr`` does not, so it is refused.
    """

    def __init__(self, message: str, path: Sequence[PathItem] = ()) -> None:
        super().__init__(message)
        self.path = tuple(path)


class TooLarge(TerminalError):
    """A state or a change over the size limit; ``path`` names its largest part.

    Notes:
    - A value above ``max_state_bytes`` is refused when you assign it, before it is copied. The
      whole state is checked when the change ends.
    - An iterator may yield a million items, as in ``extend`` or ``update``. Pass a list for more.
      In other calls, a longer one raises ``ConfigError``, as does an id, name or key of over a
      million characters.
    - If a value refers to one list several times, each occurrence is stored and counted. Messages,
      results of effects and checkpoint metadata are measured in the same way.
    - Repeated references, counted at 12 bytes per item, may add 1 GiB in ``headwater.plain``,
      ``AgentState.to_document`` and LangGraph's serializer. The two functions have no other limit.
    - They may add 16 MiB to the result of a durable tool in Pydantic AI or the OpenAI Agents SDK. A
      refused result counts as an error of the tool.
    - That check does not cover your own ``serde``, or fields that a class hides or serializes
      itself. LangChain turns a tool's result into text first, so only its artifacts and commands
      are checked.
    """

    def __init__(
        self, what: str, size_bytes: int, limit_bytes: int, path: Sequence[PathItem] = ()
    ) -> None:
        where = f", most of it at {format_path(path)}" if path else ""
        super().__init__(
            f"{what} has {size_bytes:,} bytes, over the limit of {limit_bytes:,}{where}; "
            "keep large values in an object store and their address in the state"
        )
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes
        self.path = tuple(path)


class ChangeRejected(TerminalError):
    """A change that cannot be applied to the state that it was made for."""


class InvalidState(TerminalError):
    """A state or snapshot that fails validation; ``check`` names the check.

    Notes:
    - A state is invalid if ``status`` or ``session_id`` is empty, or if ``step`` is negative or
      above ``max_steps``. Such a change is not published, and the session stays usable.
    - You can still recover, restore, fork and import an invalid state that another writer has put
      into the log. ``Recovered.invalid`` then holds this error, and the next change must correct
      the state.
    """

    def __init__(self, message: str, check: str) -> None:
        super().__init__(message)
        self.check = check


class CorruptData(InvalidState):
    """Stored bytes were damaged; ``check`` names the check that failed."""


class DecompressionBomb(CorruptData):
    """Compressed bytes that grow beyond the size that they declare, or beyond the limit."""


class EffectUnknown(TerminalError):
    """Effects that must not be repeated have no recorded outcome; ``effects`` lists them."""

    def __init__(self, message: str, effects: Sequence[Any]) -> None:
        super().__init__(message)
        self.effects = tuple(effects)


class Fenced(TerminalError):
    """Another process owns the agent now; nothing more from this session counts."""


class AgentNotFound(TerminalError):
    """The log holds no such agent, or it was deleted.

    Notes:
    - A message to an agent that is expiring either calls off the expiry, or is treated as if the
      agent were gone. Then ``send`` raises this error, or starts a new agent if it has ``start``.
    """


class PointNotFound(TerminalError):
    """The agent has no such version, moment, snapshot, checkpoint or undecided effect, or has it no
    longer.
    """


class KeyNotFound(TerminalError):
    """A storage tier holds nothing under that key."""


class AgentExists(TerminalError):
    """The id of a new agent is taken, or was started with another kind, task or labels."""


class KeyReused(TerminalError):
    """A message's key was used before, with another topic or payload. The first one is stored."""


class AgentFailed(TerminalError):
    """An agent ended without a result, for ``reason``."""

    def __init__(self, agent_id: str, reason: str) -> None:
        super().__init__(f"agent {agent_id!r} failed: {reason}" if agent_id else reason)
        self.agent_id = agent_id
        self.reason = reason


class AgentCancelled(AgentFailed):
    """An agent was cancelled; ``reason`` is that of the call, and may be empty."""

    def __init__(self, agent_id: str, reason: str) -> None:
        super().__init__(agent_id, reason)
        self.args = (f"agent {agent_id!r} was cancelled" + (f": {reason}" if reason else ""),)


class AnswerRefused(TerminalError):
    """``send`` has not stored an answer, since the agent would refuse it."""


class CallFailed(TerminalError):
    """An agent has refused a call, or will not reply to it, for ``reason``."""

    def __init__(self, agent_id: str, reason: str) -> None:
        super().__init__(f"the call to agent {agent_id!r} failed: {reason}")
        self.agent_id = agent_id
        self.reason = reason


class TurnStopped(CallFailed):
    """The turn that would have replied was ended by ``stop_turn``. The chat continues."""


class AttemptsExhausted(TerminalError):
    """A ``ctx.read`` or ``ctx.model`` has failed as often as its ``attempts`` allow. It is a
    refusal, which the function can catch. Its text quotes the last error, which is its cause.
    """


class ReplyExpired(TerminalError):
    """The agent has taken the message with this key, and no longer keeps its reply."""


class Unprovable(TerminalError):
    """No state of this agent can be verified; ``tried`` lists what was refused and why."""

    def __init__(self, message: str, tried: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.tried = tuple(tried)


class UndecodableRecord(TerminalError):
    """Bytes that no known schema can read."""


class UnsupportedFormat(TerminalError):
    """Data in a format that this release cannot read: that of a newer release, or of a version that
    was never released.
    """


class StateTooNew(TerminalError):
    """A state whose version is newer than the newest that this code knows; it is untouched."""


class UpgradeFailed(TerminalError):
    """A registered upgrade of a state raised, or made what is no state; nothing was published.

    ``from_version`` is the version that it was to lead from; the cause is ``__cause__``.
    """

    def __init__(self, agent_id: str, from_version: int, name: str, cause: BaseException) -> None:
        super().__init__(
            f"agent {agent_id!r}: the upgrade {name} of its state from version {from_version} to "
            f"{from_version + 1} failed, nothing was changed: {type(cause).__name__}: {cause}"
        )
        self.agent_id = agent_id
        self.from_version = from_version


class InvalidHistory(TerminalError):
    """A recorded history of operations is malformed, or does not fit the model it is checked by."""


class NotEmpty(TerminalError):
    """A cluster that was to be filled from a backup holds agents already."""


class SessionClosed(TerminalError):
    """The session or connection was closed before this call could complete."""


class ForkedProcess(TerminalError):
    """A connection used in a child of the process that made it; connect again there."""


class DrillNotHeld(TerminalError):
    """What a drill needs could not be had, so no failure was brought about."""


class LocalKafkaError(TerminalError):
    """The local Kafka could not be had, started or stopped."""


class Conflict(RetryableError):
    """Another writer's change came first; ``newer`` is the agent as the log has it now."""

    def __init__(self, message: str, newer: Any = None) -> None:
        super().__init__(message)
        self.newer = newer


class OutcomeUnknown(Conflict):
    """Others have changed the agent since, and the log no longer tells whether a change counts."""


class InputRevoked(Conflict):
    """Messages of a transaction can never be committed by this consumer: their partition was
    revoked, or they were consumed already. ``inputs`` has topic, partition and offset of each.
    """

    def __init__(self, message: str, inputs: Sequence[tuple[str, int, int]] = ()) -> None:
        super().__init__(message)
        self.inputs = tuple(inputs)


class OutdatedService(RetryableError):
    """A process runs a release that is too old; the message names it."""


class AgentOwned(RetryableError):
    """Another process owns the agent; ``epoch`` is the owner's, 0 if it is not known.

    Notes:
    - You cannot take an agent from a client that still sends heartbeats. "Another session has it"
      means that your own process is the owner: share one session, or leave the first ``with``
      block. If the owner is dead, try again on the same connection after its lease.
    """

    def __init__(self, message: str, epoch: int = 0) -> None:
        super().__init__(message)
        self.epoch = epoch


class InboxFull(RetryableError):
    """An agent has too many unread messages; this one was not sent.

    Notes:
    - A backlog cannot block an approval: a full inbox accepts a message if the agent waits for its
      name and has no unread message with that name.
    """


class ResultTimeout(RetryableError, TimeoutError):
    """An agent has not finished, or replied, in the time that the caller waited. It continues."""


class InDoubt(RetryableError):
    """The write of this call was sent, and may or may not be in the log.

    Notes:
    - ``agent.flush()`` reports the outcome of a change, and ``tx.settle()`` that of a transaction.
      Until then, a session refuses the caller's next change once if this one is stored.
    - Repeating a ``send`` without a key, a shared state's ``update``, or a transaction of agents
      without an owner may apply it twice.
    """


class ChangesDropped(RetryableError):
    """Changes that were sent but are not in the log; make them again.

    ``versions`` are the versions that they would have made.
    """

    def __init__(self, message: str, versions: Sequence[int]) -> None:
        super().__init__(message)
        self.versions = tuple(versions)


class Unavailable(RetryableError):
    """The brokers did not answer in time."""


class KeyUnavailable(Unavailable):
    """An encryption key is missing or wrong, or its source does not answer. What it encrypts is
    unknown, not damaged.

    Notes:
    - Processes reread a key file by themselves, but need a restart for a variable. If a wrong key
      replaced all keys in the file, put the right one back; running processes have not used the
      wrong one. If a wrong key was added before the right one, the backup has re-encrypted its data
      with it: move it to the end, and keep it until ``headwater encryption status --fail-on
      master-key`` exits with 0. If the topic ``keys`` is gone, copy it back from a mirror, or
      restore the backup, which needs only the master key.
    """


class TooStale(Unavailable):
    """A read did not get as new as its level promises in time, so it returned nothing."""


class WrongClock(Unavailable):
    """This machine's clock is over 15 minutes off Kafka's, so the write was not sent.

    Notes:
    - Retention refuses such a clock too. ``headwater doctor`` warns if a clock is a minute off.
    """
