"""What a seed decides before anything happens: who is there, what they do, and which faults strike.

Each seed gets a random subset of activities and faults: one that has all of them at once hides the
defects that need one to happen undisturbed.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

FAULTS: Mapping[str, float] = {
    "stalls": 0.4,  # a thread gets no processor for up to 10 s
    "pauses": 0.4,  # a process is suspended for up to a minute
    "kills": 0.3,  # a process is killed, and replaced
    "crashes": 0.3,  # a process dies between two statements, or at a crash point
    "signals": 0.3,  # a signal's handler raises in a process's main thread
    "cancels": 0.3,  # tasks of asyncio are cancelled
    "cuts": 0.3,  # a process cannot reach the brokers
    "failovers": 0.4,  # partitions have no leader
    "freezes": 0.2,  # a broker is suspended, and another one leads meanwhile
    "outages": 0.2,  # a broker is killed, and started again
    "isolations": 0.2,  # a broker does not reach the others, though clients reach it
    "lost": 0.3,  # acknowledgements are lost, and records sent again
    "slow": 0.3,  # some requests take seconds
    "clocks": 0.3,  # clocks drift, and wall clocks jump
    "splits": 0.7,  # some nodes do not reach the others, though all reach the brokers
    "tiers": 0.6,  # the backup's tier is unreachable, or refuses the credentials
    "rules": 0.5,  # nodes are replaced by a release with other transitions
    "keys": 0.12,  # all is encrypted, and a process gets no keys while they are rotated
    "newcomers": 0.2,  # a broker refuses a first request, because it is not yet the leader
    "congestion": 0.15,  # brokers have a capacity, and phases in which each request takes long
    "resends": 0.15,  # a commit or abort is sent again, and the original arrives much later
    "duplicates": 0.1,  # a producer sends stored records again, in a new epoch
    "archives": 0.1,  # a broker refuses a long-lived writer's sequence number, which is fatal
    "sequences": 0.1,  # the same for any producer
}
"""Each fault, and the share of seeds that have it."""
DELAYS = ("stalls", "slow", "lost")
"""The faults that can strike any thread or request, at any time."""

ACTIVITIES: Mapping[str, float] = {
    "async": 0.5,  # clients that use asyncio
    "many": 0.4,  # agents are opened with open_many()
    "unclaimed": 0.3,  # changes without a claim
    "readers": 0.5,
    "checkpoints": 0.4,
    "restores": 0.3,
    "forks": 0.3,
    "large": 0.1,  # changes that are larger than one record
    "nodes": 0.05,  # nodes with hosted agents, detectors and strategies
    "retention": 0.3,  # the retention job runs, and the brokers compact
    "leases": 0.2,  # processes have different heartbeats and leases
    "backup": 0.15,
    "transactions": 0.3,  # changes of several agents at once
    "effects": 0.2,  # calls outside that must not be repeated
    "shared": 0.2,  # a state that all clients write
    "sampling": 0.2,  # clients record their operations, which are checked at the end
    "levels": 0.2,  # registers are written, and read at each consistency level
    "crowds": 0.3,  # several threads or tasks use one session
    "decisions": 0.2,  # unchanged values, blocks that raise, read-only and write-skew transactions
    "inputs": 0.1,  # members of a consumer group consume in transactions
    "messages": 1.0,  # clients send to one agent, wait and take
    "children": 1.0,  # hosted agents wait, and spawn others
    "sleep": 0.6,  # waiting agents leave their nodes at once
    "limits": 0.25,  # programs and hosted agents share a limit
    "schedules": 0.25,  # a schedule starts agents, which are deleted
    "skews": 0.15,  # a fault of these runs alone: wall clocks are far off, and are corrected
}

LIVES: Mapping[str, float] = {
    "lives": 1.0,  # callers start agents, which spawn a child for each message
    "crowds": 0.5,  # threads of a program spawn children, and sessions without a claim do
    "transactions": 0.4,  # they pay and spawn
    "deletions": 0.6,  # ids are deleted, and used again
    "erasures": 0.5,  # by callers, and by the agent's own step
    "attachments": 0.3,  # as a graph's pages
    "stops": 0.4,
    "labels": 0.4,
    "restores": 0.35,  # of parents, also of deleted ones
    "backup": 0.25,  # of a random moment; it is restored, and its agents have to finish
    "leases": 0.2,
    "pauses": 0.4,  # besides the share of all seeds: these two faults strike within acts
    "crashes": 0.3,
    "routes": 0.25,  # a fault: this topic is deleted
    "sleep": 0.7,
    "reopening": 0.12,  # only sends with start, in place of the calls above
    "expiries": 0.0,  # sends, redeliveries and expiries instead; drawn by `EXPIRIES_SHARE`
}
"""The activities of a run of lives, which has no others."""
LIVES_SHARE = 0.3
"""Of all seeds."""
CANCELLATIONS_SHARE = 0.15
"""Of the runs of lives. These have the activity "cancellations" in place of the others."""
EXPIRIES_SHARE = 0.1
"""Of the runs of lives."""
_OTHER_LIVES = frozenset({"cancellations", "reopening", "expiries"})
SOURCES: Mapping[str, float] = {"sources": 0.07}
"""A run of sources, and its share of the seeds that are no run of lives."""
STEADY: Mapping[str, float] = {"steady": 0.03}
"""A run of steady work whose only fault is one slow phase, and its share of the remaining seeds."""
BACKLOG: Mapping[str, float] = {
    "backlog": 1.0,  # sources, limits, children, a schedule, expiry and cancellation together
    "erasures": 0.5,
    "backup": 0.35,  # the installation is lost with its backlog, and restored
    "sleep": 0.5,
    "deploys": 0.5,  # a fault, as are the next: nodes drain, and start again
    "groups": 0.3,  # Kafka forgets the offsets of the source's group
    "tails": 0.3,  # the source's topic loses its tail, and uses the offsets again
    "callers": 0.4,  # a caller is killed within its cancellation
}
"""What a run with a backlog has besides the usual faults. No seed is one unless it is asked for."""
SILENCE: Mapping[str, float] = {
    "silence": 1.0,  # agents wait for messages, times, places and permits
    "sleep": 0.8,
    "no-node": 0.3,  # all nodes are taken away for good
    "no-kind": 0.3,  # a deploy drops kinds
    "no-compactor": 0.4,
    "no-detector": 0.1,
    "hogs": 0.2,  # an agent keeps its place, and a program its permit
}
"""What a run with lasting losses has. No seed is one unless it is asked for."""
PROGRAMS: Mapping[str, float] = {
    "programs": 1.0,  # a generated program, with its callers and its operator
    "nodes": 1.0,
    "sleep": 0.5,
    "deploys": 0.4,  # a fault: nodes drain, and start again
}
"""What a run of a program has besides the usual faults. No seed is one unless it is asked for."""
DISASTERS = ("rebuilds", "restored", "losses")
"""The tables are lost, or else the cluster; with "losses", also events or parts of the backup."""
DISASTERS_SHARE = 0.3
"""Of the plain runs of lives, and of the runs of programs."""

_LATER = (
    "splits",
    "leases",
    "backup",
    "transactions",
    "effects",
    "shared",
    "sampling",
    "levels",
    "crowds",
    "decisions",
    "inputs",
)
"""Drawn apart, so that older seeds have the same other faults and activities as before."""
_LATER += ("tiers", "rules", "messages", "children", "sleep")
_LATER += ("schedules",)
_LATER += ("limits", "keys", "newcomers", "congestion", "resends", "duplicates")
_LATER += ("archives", "sequences", "skews")


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """One seed's."""

    seed: int
    active: frozenset[str]
    partitions: int
    agents: int
    clients: int
    compactors: int
    profile: str
    length_s: float
    """How long faults are injected."""
    fault_gap_s: float
    """The mean time between two faults."""
    focus: str
    """The topic whose partitions lose their leaders; empty: any. In a run of lives it can be one of
    ``faults.WITHIN_ACTS`` instead.
    """
    quantum: int
    stall_p: float
    latency_s: float
    slow_s: float

    def has(self, name: str) -> bool:
        """Whether an activity or a fault is part of it."""
        return name in self.active

    @property
    def has_disaster(self) -> bool:
        """Whether the installation is rebuilt or restored while agents work."""
        return self.has("rebuilds") or self.has("restored")

    @property
    def delays(self) -> bool:
        """Whether threads or requests take so long that a healthy process can lose its lease."""
        return not self.active.isdisjoint(DELAYS)


def draw_disaster(seed: int, share: float = DISASTERS_SHARE) -> set[str]:
    """Some of `DISASTERS`, for that share of the seeds."""
    rng = random.Random(f"disasters {seed}")
    has_one, how = rng.random() < share, rng.choice(["rebuilds"] * 3 + ["restored"])
    return {how, *["losses"] * (rng.random() < 0.7)} if has_one else set()


def with_disaster(scenario: Scenario) -> Scenario:
    """A run of lives or of a program that has one in any case."""
    plain = scenario.active - _OTHER_LIVES
    return replace(scenario, active=plain | draw_disaster(scenario.seed, 1.0))


def draw_backlog(
    seed: int,
    only: Collection[str] | None = None,
    without: Collection[str] = (),
    focus: str | None = None,
) -> Scenario:
    """The run with a backlog of a seed."""
    rng = random.Random(f"backlog {seed}")
    drawn = {name for name, share in {**FAULTS, **BACKLOG}.items() if rng.random() < share}
    drawn -= {"splits", "tiers", "rules", "signals", "cancels", "archives"}
    return replace(
        draw(seed, drawn if only is None else {*only, "backlog"}, without, focus),
        length_s=rng.choice([5.0, 7.0, 10.0]),
        fault_gap_s=rng.choice([0.7, 1.5, 4.0]),
    )


def draw_silence(
    seed: int,
    only: Collection[str] | None = None,
    without: Collection[str] = (),
    focus: str | None = None,
) -> Scenario:
    """The run with lasting losses of a seed. Half of them begin with the usual faults."""
    rng = random.Random(f"silence {seed}")
    shares = {**FAULTS, **SILENCE} if rng.random() < 0.5 else SILENCE
    drawn = {name for name, share in shares.items() if rng.random() < share}
    drawn -= {"splits", "tiers", "rules", "signals", "cancels", "archives", "clocks"}
    return replace(
        draw(seed, drawn if only is None else {*only, "silence"}, without, focus),
        length_s=rng.uniform(4, 10),
        fault_gap_s=rng.choice([1.5, 4.0]),
    )


def draw_programs(
    seed: int,
    only: Collection[str] | None = None,
    without: Collection[str] = (),
    focus: str | None = None,
    *,
    form: str = "programs",
) -> Scenario:
    """The faults for the generated program of a seed."""
    rng = random.Random(f"programs {seed}")
    drawn = {name for name, share in {**FAULTS, **PROGRAMS}.items() if rng.random() < share}
    drawn -= {"tiers", "rules", "signals", "cancels", "archives", "clocks"}
    drawn |= draw_disaster(seed)
    return replace(
        draw(seed, {*(drawn if only is None else only), "programs", "nodes", form}, without, focus),
        length_s=rng.choice([5.0, 9.0, 15.0]),
        fault_gap_s=rng.choice([0.5, 1.0, 2.5]),
    )


def draw_loops(
    seed: int,
    only: Collection[str] | None = None,
    without: Collection[str] = (),
    focus: str | None = None,
) -> Scenario:
    """The run of loops of a seed. Delays can explain any repeated call, so half of the seeds have
    only faults that can be counted, and a fifth have none.
    """
    rng = random.Random(f"loops {seed}")
    (left_out,) = rng.choices([(), DELAYS, tuple(FAULTS)], [3, 5, 2])
    without = (*without, *DISASTERS, *(left_out if only is None else ()))
    return replace(
        draw_programs(seed, only, without, focus, form="loops"), length_s=rng.choice([6.0, 9.0])
    )


def draw(
    seed: int,
    only: Collection[str] | None = None,
    without: Collection[str] = (),
    focus: str | None = None,
    *,
    lives: bool = False,
) -> Scenario:
    """The scenario of a seed. ``only`` replaces the random choice of activities and faults. With
    ``lives`` it is a run of lives, as some are anyway.
    """
    rng = random.Random(f"scenario {seed}")
    shares = {**FAULTS, **ACTIVITIES}
    drawn = {n for n, share in shares.items() if n not in _LATER and rng.random() < share}
    later = random.Random(f"later {seed}")
    drawn |= {name for name in _LATER if later.random() < shares[name]}
    if "nodes" not in drawn:
        drawn -= {"splits", "rules"}
    if "backup" not in drawn:
        drawn.discard("tiers")
    of_lives = random.Random(f"lives {seed}")
    if (of_lives.random() < LIVES_SHARE or lives) and "lives" not in without:
        drawn &= FAULTS.keys() - {"splits", "tiers", "rules", "signals", "cancels"}
        drawn |= {name for name, share in LIVES.items() if share and of_lives.random() < share}
        if random.Random(f"cancellations {seed}").random() < CANCELLATIONS_SHARE:
            drawn = drawn - {"routes", "backup"} | {"cancellations"}
        if "reopening" in drawn:
            drawn -= {"routes", "backup", "cancellations"}
        if random.Random(f"expiries {seed}").random() < EXPIRIES_SHARE:
            drawn = drawn & (FAULTS.keys() - {"clocks"}) | {"lives", "expiries"}
        if drawn.isdisjoint(_OTHER_LIVES):
            drawn |= draw_disaster(seed)
    elif random.Random(f"sources {seed}").random() < SOURCES["sources"]:
        drawn &= FAULTS.keys() - {"splits", "tiers", "rules", "signals", "cancels"} | {"sleep"}
        drawn.add("sources")
    elif random.Random(f"steady {seed}").random() < STEADY["steady"]:
        drawn = {"steady"}
    active = frozenset(drawn if only is None else [*only, *["lives"] * lives]).difference(without)
    stalls = "stalls" in active
    drawn_focus = rng.choice(["", "", "events", "heartbeats", "index", "snapshots"])
    scenario = Scenario(
        seed=seed,
        active=active,
        partitions=rng.choice([1, 2, 3]),
        agents=rng.choice([1, 2, 5]),
        clients=rng.choice([1, 2, 3]),
        compactors=rng.choice([1, 1, 2]),
        profile=rng.choice(["default", "fast"]),
        length_s=rng.choice([10.0, 30.0, 60.0]),
        fault_gap_s=rng.choice([0.3, 1.0, 5.0]),
        focus=drawn_focus if focus is None else focus,
        quantum=rng.choice([300, 1000, 5000] if stalls else [0, 100, 1000, 10000]),
        stall_p=10 ** -rng.uniform(1.5, 3.5) if stalls else 0.0,
        latency_s=10 ** -rng.uniform(2.5, 4),
        slow_s=rng.choice([0.05, 0.5, 3.0]),
    )
    if "sources" in active:
        return replace(scenario, length_s=min(scenario.length_s, 20.0))
    if "lives" not in active:
        return scenario
    return replace(
        scenario,
        agents=of_lives.choice([1, 1, 2]),
        clients=of_lives.choice([1, 2, 2, 3]),
        length_s=of_lives.choice([6.0, 10.0, 15.0]),
        fault_gap_s=of_lives.choice([0.5, 1.5, 4.0]),
    )
