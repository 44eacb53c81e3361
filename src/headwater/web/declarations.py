"""What an application exposes, and to whom. Imports no web framework."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import quote, unquote

from headwater.config.access import SHORTEST_TOKEN, same_secret
from headwater.config.convert import DurationLike, as_duration
from headwater.errors import ConfigError, describe
from headwater.log.lifecycle.waits import INTERRUPT
from headwater.node.hosted import ReplayedAgent
from headwater.state.ids import IdLike, as_id
from headwater.state.runtime.child_reports import USUAL_TOPIC
from headwater.state.runtime.lifecycle import (
    KindLike,
    LabelsLike,
    as_labels,
    former_names,
    kind_name,
)
from headwater.web.shown_fields import ShownFields

if TYPE_CHECKING:
    from fastapi import Request

Verb = Literal[
    "start", "read", "list", "send", "call", "answer", "cancel", "stop", "chat", "openapi"
]

_NAME, _TOPIC = re.compile(r"\w[\w.-]*"), re.compile(r"\w[\w.:-]*")
_OWNED = re.compile("web:[^:]+:([^:]+):")
_LONGEST_OWNER = 256


@dataclass(frozen=True, slots=True)
class Caller:
    """Who makes a request. ``id`` must be unique in your application, across tenants too. It
    becomes part of agent ids, which are never encrypted.

    A caller reaches only its own agents, under ids that it chooses. With ``all_agents``, it reaches
    every agent of the exposed kinds, under the ids that Python and the command line use.

    The agents that it starts get its ``labels``, and it reaches only agents that have them.

    Notes:
    - A caller with both ``labels`` and ``all_agents`` cannot start agents.
    """

    id: IdLike | int
    _: KW_ONLY
    labels: LabelsLike = field(default_factory=dict)
    all_agents: bool = False

    def __post_init__(self) -> None:
        _escaped(self.id)
        _check_switch(self.all_agents, "all_agents")
        object.__setattr__(self, "id", _as_text(self.id))
        object.__setattr__(self, "labels", as_labels(self.labels))


@dataclass(frozen=True, slots=True)
class WebAction:
    """What a request asks for. ``kind``, ``agent_id`` and ``topic`` are as in its URL, or None.

    ``verb`` is "start", "read", "list", "send", "call", "answer", "cancel", "stop", "chat" or
    "openapi". "read" covers an agent's state, result and events.

    An AG-UI run asks for "chat", without an id, before its body is read. It then asks for "read",
    and for each of "start", "call", "answer" and "stop" that it needs. All must get equal callers.
    """

    verb: Verb
    kind: str | None = None
    agent_id: str | None = None
    topic: str | None = None


Authorize = Callable[["Request", WebAction], object]


class Exposed:
    """A kind of agent, and the parts of it that HTTP can reach.

    ``task`` lets callers start agents: it is the type of their task, or None for no task.
    ``topics`` has the type of the messages and calls on each topic. ``answers`` has the type of the
    answers to a function's questions on each topic, or to a hosted graph's on "interrupt".
    Pydantic validates these types strictly. The agent gets an object if its kind's ``types``, its
    function's annotations or the ``answer_type`` name the class, and otherwise JSON.

    ``show`` names the readable fields of the state, such as "messages" or "data.stage". A stream
    can also stream their earlier values. Results and replies are sent whole. The reason of a
    failure or refusal can quote state, so it is sent only with ``reasons``.

    ``chat`` is the topic on which a function receives its user's texts, or "input" for a graph
    with ``follow_up``. Callers can then start a conversation, read it and stop its turns, through
    AG-UI. Without ``show_tools``, they see neither tool calls nor their results, and a stop names
    no function.

    ``name`` begins the URLs, and is part of the agents' ids. It defaults to the kind's name, so
    pass the old one when you rename a kind.

    Notes:
    - By default, Pydantic drops a body's unknown fields.
    - A class asks no questions, so it takes its approvals as calls.
    - A chat's first message starts its agent, unless that needs a task.
    - An AG-UI run delivers the answers in ``resume``, and up to 100 new messages of the user that
      follow the assistant's last answer. A known id with another text gets a 409.
    - If a question is closed, the run's ``result`` lists it in ``unusedAnswers``. Any reply or
      error is then in the result's ``reply`` or ``error``.
    - A run lasts until the agent waits for its user again. Its outcome is ``success`` with any
      reply as ``result``, ``interrupt`` with each question's name as ``reason``, or ``cancelled``
      after a stop or a cancellation.
    - The error ``Waiting`` means that the agent asks a question that is not in ``answers``, or
      needs an operator. After ``Reconnect``, the turn continues. Any other error means that the
      turn or the agent has failed, or that an answer was refused.
    - Offer a stop button from ``RUN_STARTED`` on. A stop drops the draft and ends the open run.
    - A run delivers new messages in order. An assistant's message counts as an answer if it has
      content or tool calls. An edited message gets the error ``MessageEdited``, and files or an
      empty text get a 422. No part of such a request is stored.
    - From messages that are not the user's, a run uses only the ids, to learn what the client has.
      It sends a further ``MESSAGES_SNAPSHOT`` only if the conversation has changed.
    - You can repeat a run after ``Waiting``.
    - A shown field is absent until the agent has set it.
    - In assistant-ui, a load at an open question, or a reconnection, leaves an empty assistant
      message in the thread until the next run. After a reconnection, the interrupted answer appears
      whole, without further streaming.
    - With ``headwater up`` and ``headwater web``, a URL contains the agent's own id, so two kinds
      cannot use the same id.
    """

    def __init__(
        self,
        kind: KindLike,
        *,
        task: Any = ...,
        topics: Mapping[str, Any] | None = None,
        answers: Mapping[str, Any] | None = None,
        show: Sequence[str] = (),
        chat: str | None = None,
        show_tools: bool = True,
        reasons: bool = False,
        name: str | None = None,
    ) -> None:
        if type(kind).__name__ == "function":
            raise ConfigError(
                "to expose a function, decorate it with @headwater.function or @headwater.loop"
            )
        self.kind, self.task, self.name = kind, task, as_id(name or kind_name(kind), "name")
        self.topics, self.answers = _as_topics(topics, "topics"), _as_topics(answers, "answers")
        self.shown, self.reasons = ShownFields(show), _check_switch(reasons, "reasons")
        self.chat = (
            None if chat is None else next(iter(_as_topics({as_id(chat, "chat"): str}, "chat")))
        )
        self.show_tools = _check_switch(show_tools, "show_tools")
        self.is_graph, self.sends_results = False, True
        self.kind_names = {kind_name(kind), *former_names(kind)}
        if not _NAME.fullmatch(self.name):
            raise ConfigError(f"{self.name!r} cannot begin a URL; pass a simple word as name=")
        if former_names(kind) and not name:
            raise ConfigError(
                f"{self.name} was renamed, and its agents' ids contain the name under which it was "
                "first exposed; pass that as name="
            )
        if both := sorted(self.topics.keys() & self.answers):
            raise ConfigError(
                f"{both[0]!r} is in topics and in answers, so a message could answer its "
                "questions; remove it from topics"
            )
        if isinstance(kind, type):
            self._check_class(kind)
        if self.chat is not None:
            self._check_chat(kind)

    def _check_chat(self, cls: Any) -> None:
        if not (self.is_graph or _is_function(cls)):
            raise ConfigError("chat= needs a function or a HostedGraph itself, and not its name")
        if self.chat in self.answers:
            raise ConfigError(f"{self.chat!r} is also in answers; give the chat its own topic")
        if self.is_graph and not (cls.follow_up and self.chat == "input"):
            raise ConfigError(f'{self.name} is a graph; set follow_up = True, and chat="input"')
        if self.is_graph and "messages" not in cls.graph.channels:
            raise ConfigError(f'the state of {self.name} needs the key "messages" for a chat')

    def _check_class(self, cls: Any) -> None:
        """Detects a graph by the name of its base class, since LangGraph may not be installed."""
        graph = next((each for each in cls.__mro__ if each.__name__ == "HostedGraph"), None)
        if graph is None:
            if self.answers and not _is_function(cls):
                raise ConfigError(
                    f"{self.name} is not a function, so it asks no questions; use topics="
                )
            return
        self.is_graph = True
        unread = self.topics.keys() - ({"input"} if cls.follow_up else set())
        if (unread and cls.step is graph.step) or self.answers.keys() - {INTERRUPT}:
            raise ConfigError(
                f'{self.name} is a graph, which takes answers={{"{INTERRUPT}": TYPE}} and, with '
                'follow_up, topics={"input": TYPE}'
            )
        self.sends_results = cls.result is not graph.result
        if not self.sends_results and (self.chat is None or self.topics):
            raise ConfigError(
                f"{self.name} would send callers all of its graph's output, with prompts and tool "
                "results; define result(self, output), and return what they may see"
            )

    def agent_id(self, caller_id: IdLike | int, url_id: IdLike) -> str:
        """The id under which Python and the command line know a caller's agent."""
        return f"web:{self.name}:{_escaped(caller_id)}:{as_id(url_id, 'id')}"


def _is_function(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, ReplayedAgent)


def owner_of(agent_id: str) -> str | None:
    """The id of the caller that an agent belongs to; None unless its id is a caller's."""
    found = _OWNED.match(agent_id)
    return unquote(found[1].replace("~", "%")) if found else None


class _DefaultBytes(int):
    """Marks ``body_bytes`` as not set by the user. The mark survives ``dataclasses.replace``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WebLimits:
    """The limits of one app in one worker.

    It serves ``streams`` event streams and ``requests`` other requests at once. A caller without
    ``all_agents`` gets ``per_caller`` of each. ``timeout`` is the time that Kafka gets for a
    request, apart from its wait; a distant Kafka gets up to three times as much. In a burst, a
    request may first queue for as long again. A stream ends after ``stream_time``, so that its
    reconnection is authorized again. A request ends if its client takes longer than
    ``client_timeout`` to send a body or to accept an event.

    A body can have ``body_bytes``, by default 1 MiB. Unless you set that, the body of an AG-UI run
    can have 8 MiB, since clients upload their history.

    Notes:
    - An AG-UI run can list up to 100,000 messages, with at most 1 MiB for one text or for its
      answers.
    """

    body_bytes: int = _DefaultBytes(1 << 20)
    streams: int = 2000
    requests: int = 1000
    per_caller: int = 100
    timeout: DurationLike = "10s"
    stream_time: DurationLike = "10m"
    client_timeout: DurationLike = "30s"

    def __post_init__(self) -> None:
        for name in ("body_bytes", "streams", "requests", "per_caller"):
            if type(value := getattr(self, name)) not in (int, _DefaultBytes) or value < 1:
                raise ConfigError(f"{name} must be a whole number from 1, not {describe(value)}")
        for name in ("timeout", "stream_time", "client_timeout"):
            if not self._seconds(name):
                raise ConfigError(f"{name} must be longer than 0 s")

    @property
    def _run_bytes(self) -> int:
        return 8 << 20 if isinstance(self.body_bytes, _DefaultBytes) else self.body_bytes

    def _seconds(self, name: str) -> float:
        return as_duration(getattr(self, name), name).total_seconds()


@dataclass(frozen=True, slots=True)
class BearerCheck:
    """See :func:`bearer`."""

    token: str = field(repr=False)
    caller: Caller

    async def __call__(self, request: Request, action: WebAction) -> Caller | None:
        """The caller, if the request has the token."""
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        is_valid = scheme.lower() == "bearer" and same_secret(given, self.token)
        return self.caller if is_valid else None


def bearer(token: str, caller: Caller | None = None) -> Authorize:
    """An ``authorize`` for a service that sends ``Authorization: Bearer TOKEN``. It acts as
    ``caller``, by default ``Caller("service")``.
    """
    token = (token or "").strip()
    if len(token) < SHORTEST_TOKEN or not token.isascii():
        raise ConfigError(
            f"a token needs at least {SHORTEST_TOKEN} ASCII characters; make one with "
            "`openssl rand -hex 16`"
        )
    return BearerCheck(token, caller or Caller("service"))


def _as_text(caller_id: object) -> str:
    return str(caller_id) if type(caller_id) is int else as_id(caller_id, "a caller's id")


def _escaped(caller_id: object) -> str:
    """Without colons, and with ``~`` for ``%``, so that a URL can contain it unchanged."""
    text = quote(_as_text(caller_id), safe="@").replace("~", "%7E").replace("%", "~")
    if not 0 < len(text) <= _LONGEST_OWNER:
        raise ConfigError(f"a caller's id must have 1 to {_LONGEST_OWNER} characters, URL-encoded")
    return text


def _check_switch(value: object, name: str) -> bool:
    if not isinstance(value, bool):
        raise ConfigError(f"{name} must be True or False, not {describe(value)}")
    return value


def _as_topics(given: object, name: str) -> dict[str, Any]:
    if not isinstance(given, Mapping | None):
        raise ConfigError(f'{name} must map each topic to a type, as in {name}={{"note": str}}')
    topics = {as_id(topic, "a topic"): each for topic, each in (given or {}).items()}
    for topic in topics:
        if topic == USUAL_TOPIC or topic.startswith("headwater."):
            raise ConfigError(f"{name}: Headwater uses the topic {topic!r}; choose another one")
        if not _TOPIC.fullmatch(topic):
            raise ConfigError(f"{name}: {topic!r} cannot be part of a URL; use a simple word")
    return topics
