"""Scripts that run on a Harness and on simulated nodes alike, and the Harness's side of them."""

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from headwater.client.internals import lifecycle_of
from headwater.concurrency.staged import alone
from headwater.errors import AgentNotFound, AgentOwned, HeadwaterError
from headwater.fleet.records import RouteStatus
from headwater.lifecycle.expire import expired_family
from headwater.log.messages.limits import Allowance, kind_address
from headwater.producer.limits.tickets import Ticket
from headwater.recovery.bulk import read_life
from headwater.testing import Harness

SETTINGS = {"max_inbox_messages": 20}


@dataclass
class Script:
    """``run(stage)`` asserts, and returns JSON. ``nodes`` has the kinds of each node, and after how
    many seconds its agents sleep; by default, two nodes are like the Harness.
    """

    run: Any
    kinds: tuple
    sleep_after_s: float | None = None
    nodes: dict = field(default_factory=dict)
    seed: int = 1
    settings: dict = field(default_factory=dict)
    """Further settings of the nodes."""


class Stage:
    """The calls that need only the connection ``hw``."""

    @property
    def life(self):
        return lifecycle_of(self.hw)

    def status(self, name):
        try:
            return str(self.hw.status(name))
        except AgentNotFound:
            return "absent"

    def now_s(self):
        return self.life.context.now_ms() / 1000

    def occupy(self, kind):
        """Take the only place of a kind. Returns the function that frees it."""
        permits = self.life.context.permits
        permits.ask(ticket := Ticket(kind_address(kind.__name__), Allowance(1), lambda: None))
        return lambda: permits.end(ticket)

    def quarantine(self, name):
        self.hw.stop(name)
        route = self.hw.locate(name)
        self.life.directory.set_status(
            name, route.kind, RouteStatus.QUARANTINED, route.epoch, "why"
        )

    def expire(self, name):
        """What retention does with an agent after its keep time."""
        life = self.life
        root, is_hosted = (
            life.recovery.recover_or_empty(name),
            bool(read_life(life.recovery, name).kind),
        )
        family = alone(expired_family(life.context, root, lambda *_: False, is_hosted=is_hosted))
        with suppress(AgentOwned):
            if root.head.exists and family:
                alone(life.deleter.expiring(family, timedelta(seconds=6)))


class HarnessStage(Stage):
    has_nodes = False

    def __init__(self, harness):
        self.hw, self.advance, self.crash = harness.hw, harness.advance, harness.crash
        self.pause, self.resume, self.feed = harness.pause, harness.resume, harness.feed


def on_harness(script):
    with Harness(
        *script.kinds, retry=True, sleep_after=script.sleep_after_s, **SETTINGS
    ) as harness:
        return script.run(HarnessStage(harness))


def attempt(call, *args, **options):
    """What a call returns, or the error of Headwater that it raises."""
    try:
        return call(*args, **options)
    except HeadwaterError as error:
        return error
