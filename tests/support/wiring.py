"""Parts of a node for unit tests, with checks that allow everything unless a test replaces them."""

import dataclasses
from types import SimpleNamespace

from headwater.concurrency.clock import suspended_clock
from headwater.node.commands import CommandExecutor
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.wiring import HostWiring

_OPEN = HostWiring(
    lease_holds=lambda: True,
    admit=lambda _: True,
    bars_step=lambda *_: False,
    keep_place=lambda *_: False,
    bars_claim=lambda _: False,
    announce=lambda _, then: then(),
    route=lambda _: None,
    replicas=lambda _: {},
    on_lost=lambda _: None,
)


def wiring(**replaced):
    """A `HostWiring` whose fields can be assigned."""
    return SimpleNamespace(**dataclasses.asdict(_OPEN) | replaced)


def new_slot(agent_id, kind, clock=suspended_clock, **checks):
    return AgentSlot(agent_id, kind, wiring(**checks), clock)


def executor(host, **given):
    names = "route peer replicas memory_used preceded_crash read_holds on_stolen wake end"
    return CommandExecutor(host, None, None, **dict.fromkeys(names.split()) | given)
