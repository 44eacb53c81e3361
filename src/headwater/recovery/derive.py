"""Declared dependencies between states, from which lost ones are reconstructed in order."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from graphlib import CycleError, TopologicalSorter

from headwater.config import Config
from headwater.errors import ConfigError, describe
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.errors import mapped
from headwater.kafka.offsets import offset_of
from headwater.loader import installed_plugins
from headwater.log.records import check_agent_id
from headwater.state.model import AgentState


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicRecord:
    """One record of a topic that a state derives from. ``timestamp_ms``: since 1970."""

    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    timestamp_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependencies:
    """The input of a derivation: states by agent id, and the records of topics, which are read
    partition by partition during the iteration.
    """

    agents: Mapping[str, AgentState]
    topics: Mapping[str, Iterable[TopicRecord]]


Derive = Callable[[Dependencies], AgentState]


@dataclass(frozen=True, slots=True, kw_only=True)
class Derivation:
    """How an agent's state derives from agents and topics."""

    agent_id: str
    derive: Derive
    agents: Sequence[str] = ()
    topics: Sequence[str] = ()


ENTRY_POINTS = "headwater.derivations"


class Derivations:
    """The derivations that installed packages and this process have declared. They have no cycle.

    Packages provide theirs under the entry point group ``headwater.derivations``, as functions that
    return a list of :class:`Derivation`. They are loaded when a derivation is first needed.

    Notes:
    - Nodes, ``headwater heal`` and ``headwater repair`` know only the derivations of entry points.
    - If the log cannot verify an agent's state, a repair derives it again instead of falling back
      to an older version.
    """

    def __init__(self) -> None:
        self._local: dict[str, Derivation] = {}
        """The derivations that this process has declared. They override installed ones."""

    @property
    def _declared(self) -> dict[str, Derivation]:
        return self._installed | self._local

    @cached_property
    def _installed(self) -> dict[str, Derivation]:
        installed: dict[str, Derivation] = {}
        for name, provided in installed_plugins(ENTRY_POINTS):
            derivations = list(provided) if isinstance(provided, Iterable) else [provided]
            for derivation in derivations:
                if not isinstance(derivation, Derivation):
                    raise ConfigError(f"{name}: {describe(derivation)} is not a Derivation")
                _check(derivation)
                if derivation.agent_id in installed:
                    raise ConfigError(
                        f"{name}: agent {derivation.agent_id!r} has another derivation"
                    )
                installed[derivation.agent_id] = derivation
        _topological_order(installed)  # raises for a cycle
        return installed

    def declare(self, derivation: Derivation) -> None:
        """Add a derivation, or replace the agent's earlier one.

        Raises :class:`ConfigError` if it names no dependency, or would close a cycle.
        """
        _check(derivation)
        declared = {**self._declared, derivation.agent_id: derivation}
        _topological_order(declared)  # raises for a cycle
        self._local[derivation.agent_id] = derivation

    def get(self, agent_id: str) -> Derivation | None:
        """An agent's derivation, if it has one."""
        return self._declared.get(agent_id)

    def ordered(self, agent_ids: Iterable[str] | None = None) -> list[Derivation]:
        """The derivations of ``agent_ids`` (None: all) and of their dependencies, dependencies
        first.
        """
        declared = self._declared
        order = [declared[name] for name in _topological_order(declared) if name in declared]
        if agent_ids is None:
            return order
        wanted = set(agent_ids)
        unknown = sorted(wanted - declared.keys())
        if unknown:
            raise ConfigError(f"no derivation is declared for {', '.join(unknown)}")
        # Dependents come first here, so one pass also finds the indirect dependencies.
        for derivation in reversed(order):
            if derivation.agent_id in wanted:
                wanted.update(derivation.agents)
        return [derivation for derivation in order if derivation.agent_id in wanted]


def _check(derivation: Derivation) -> None:
    for agent_id in (derivation.agent_id, *derivation.agents):
        check_agent_id(agent_id)
    if not derivation.agents and not derivation.topics:
        raise ConfigError(
            f"agent {derivation.agent_id!r}: name the agents or topics that its state needs"
        )


def _topological_order(declared: Mapping[str, Derivation]) -> Sequence[str]:
    """All agent ids, dependencies first. Raises :class:`ConfigError` for a cycle."""
    graph = {name: derivation.agents for name, derivation in declared.items()}
    try:
        return tuple(TopologicalSorter(graph).static_order())
    except CycleError as error:
        _, agent_ids = error.args
        cycle = " -> ".join(reversed(agent_ids))
        raise ConfigError(f"the dependencies of states have a cycle: {cycle}") from error


def source_topics() -> list[str]:
    """The topics from which states derive, by the declarations of installed packages."""
    derivations = Derivations().ordered()
    return sorted({topic for derivation in derivations for topic in derivation.topics})


class TopicRecords:
    """All records of a topic up to its end at the time of the iteration."""

    def __init__(self, config: Config, topic: str) -> None:
        self._config = config
        self._topic = topic

    def __iter__(self) -> Iterator[TopicRecord]:
        reader = Reader(self._config, clients.SCANS)
        try:
            for partition in self._partitions():
                for batch in reader.scan(self._topic, partition, None):
                    for message in batch:
                        yield TopicRecord(
                            partition=partition,
                            offset=offset_of(message),
                            key=message.key(),
                            value=message.value(),
                            timestamp_ms=message.timestamp()[1],
                        )
        finally:
            reader.close()

    def _partitions(self) -> list[int]:
        timeout_s = self._config.read_timeout.total_seconds()
        with mapped(f"asking for the partitions of {self._topic}"):
            metadata = clients.admin(self._config).list_topics(self._topic, timeout=timeout_s)
        partitions = sorted(metadata.topics[self._topic].partitions)
        if not partitions:
            raise ConfigError(f"topic {self._topic!r}, from which a state derives, does not exist")
        return partitions
