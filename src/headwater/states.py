"""Saves, loads and deletes agents' states by agent id: in Headwater's log, or outside of Kafka.

:class:`LogStates` has everything that Headwater guarantees. :class:`TierStates` keeps only the last
state of each agent, in memory, files, object stores or databases: for tests, exports, and programs
that have no Kafka.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any, Protocol, Self

import msgspec

from headwater.client import Client
from headwater.config import Config
from headwater.errors import AgentNotFound, CorruptData, KeyNotFound, TooLarge
from headwater.log.records import check_agent_id
from headwater.state.input_limits import as_list
from headwater.state.model import AgentState, document_of, validate
from headwater.state.values.codec import pack, unpack
from headwater.state.values.conversion import Types
from headwater.tiers import Tier, open_tier
from headwater.tiers.keys import agent_key
from headwater.wire.compression import LIMIT_BYTES, check_codec, compressed, decompress

_FOLDER = "states"


class StateStore(Protocol):
    """The states of agents, by agent id. Safe for use by several threads."""

    def save(self, state: AgentState) -> None:
        """Store a state in place of the agent's former one; durable on return."""

    def load(self, agent_id: str) -> AgentState:
        """The state that was saved last. Raises :class:`AgentNotFound`, and an error instead of a
        damaged state.
        """

    def delete(self, agent_id: str) -> None:
        """Remove the state, if there is one."""

    def agents(self) -> Iterator[str]:
        """The ids of all agents with a state, in no particular order."""

    def close(self) -> None:
        """Disconnect. What was saved stays saved."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class LogStates(StateStore):
    """States in Headwater's own log: distributed, with history, and recovered with proof."""

    def __init__(self, config: Config, *, types: Iterable[Any] = ()) -> None:
        named = as_list(types, "types")
        self._types = Types(named, max_bytes=LIMIT_BYTES)
        self._client = Client(config, types=named)

    def save(self, state: AgentState) -> None:
        """One event that holds the whole state. Waits until the agent has no owner."""
        document = document_of(state, self._types)
        validate(document, state.agent_id)
        with self._client.agent(state.agent_id) as agent:
            agent._put(document)

    def load(self, agent_id: str) -> AgentState:
        """The state at the end of the log."""
        return self._client.recover(agent_id).state

    def delete(self, agent_id: str) -> None:
        """The agent's log stays; its state is gone."""
        try:
            self._client.delete(agent_id)
        except AgentNotFound:
            return

    def agents(self) -> Iterator[str]:
        """The ids of all agents, partition by partition."""
        return self._client.agents()

    def close(self) -> None:
        """Disconnect."""
        self._client.close()


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    agent_id: str
    codec: str
    size_bytes: int
    document: bytes


class TierStates(StateStore):
    """The last state of each agent, as one value on a storage tier.

    ``codec`` is one of :data:`~headwater.wire.compression.CODECS`.
    """

    def __init__(self, tier: Tier, codec: str = "by-size", *, types: Iterable[Any] = ()) -> None:
        self._types = Types(types, max_bytes=LIMIT_BYTES)
        check_codec(codec)
        self._tier = tier
        self._codec = codec

    def save(self, state: AgentState) -> None:
        """One save of the tier, whole or not at all."""
        document = document_of(state, self._types)
        validate(document, state.agent_id)
        whole = pack(document)
        if len(whole) > LIMIT_BYTES:
            raise TooLarge(f"the state of agent {state.agent_id!r}", len(whole), LIMIT_BYTES)
        packed = compressed(whole, self._codec)
        stored = _Stored(state.agent_id, packed.codec, packed.original_size, packed.data)
        self._tier.save(_key_of(state.agent_id), msgspec.msgpack.encode(stored))

    def load(self, agent_id: str) -> AgentState:
        """One load of the tier."""
        try:
            stored = self._read(_key_of(agent_id))
        except KeyNotFound as error:
            raise AgentNotFound(f"agent {agent_id!r} has no state on {self._tier}") from error
        document = unpack(decompress(stored.document, stored.codec, stored.size_bytes))
        validate(document, agent_id)
        return AgentState.from_document(agent_id, document, self._types)

    def delete(self, agent_id: str) -> None:
        """One removal."""
        self._tier.delete(_key_of(agent_id))

    def agents(self) -> Iterator[str]:
        """Reads each value: a key does not hold a long id."""
        for entry in self._tier.list(f"{_FOLDER}/"):
            try:
                yield self._read(entry.key).agent_id
            except KeyNotFound:
                continue  # deleted since it was listed

    def _read(self, key: str) -> _Stored:
        try:
            return msgspec.msgpack.decode(self._tier.load(key), type=_Stored)
        except msgspec.DecodeError as error:
            raise CorruptData(f"{self._tier}: {key!r} is not a state: {error}", "state") from error

    def close(self) -> None:
        """Close the tier."""
        self._tier.close()


def _key_of(agent_id: str) -> str:
    return agent_key(_FOLDER, check_agent_id(agent_id))


def open_states(
    url: str | os.PathLike[str] = "log:", config: Config | None = None, *, types: Iterable[Any] = ()
) -> StateStore:
    """The state store at an address: ``log:`` is Headwater's log on the Kafka of ``config`` (None:
    from the environment); any other address is a tier's, see :func:`~headwater.tiers.open_tier`.
    ``types`` as for :func:`headwater.connect`.
    """
    if os.fspath(url) == "log:":
        return LogStates(config or Config.load(), types=types)
    return TierStates(open_tier(url, config), types=types)
