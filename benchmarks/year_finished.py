"""The part of `year` with finished conversations: all figures of one size."""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import psutil

import headwater
from benchmarks.report import say
from benchmarks.year_fill import OF_A_USER, labels_of, name_of
from benchmarks.year_installation import (
    BUILD_S,
    NODE,
    PATIENCE_S,
    Installation,
    cpu_s,
    has_copied,
    has_passed,
    is_ready,
    new_ids,
    page,
    usage,
)
from consumers.backup.job import run_once
from headwater.log.snapshots.index_lists import LifeStage
from headwater.tiers import open_tier

ROUNDS = 3
_LIVES, _LOOKUPS = 20, 3
"""For each partition."""
_SETTLE_S = 2.0
_BUILDS = {"retention": (("retain",), has_passed), "backup": (("backup", "run"), has_copied)}

Figures = dict[str, float]
"""Those of a process are named ``PROCESS.FIGURE``."""
_Check = Callable[[psutil.Process], bool]


def measure(fleet: Installation, size: int, window_s: float, without: Collection[str]) -> Figures:
    """Grow to a size, and measure. ``without`` may have "retention" and "backup"."""
    say(f"{size:,} finished: writing")
    figures = fleet.grow(size)
    say(f"{size:,} finished: real lives")
    _top_up(fleet)
    say(f"{size:,} finished: services")
    figures |= _services(fleet, window_s)
    say(f"{size:,} finished: clients")
    figures |= _clients(fleet)
    if builds := [name for name in _BUILDS if name not in without]:
        say(f"{size:,} finished: {' and '.join(builds)}")
        with ThreadPoolExecutor(len(builds)) as pool:
            for built in pool.map(partial(_build, fleet), builds):
                figures |= built
    if "retention" in builds:
        figures |= _named("retention_pass", fleet.side("retention_pass"))
    if "backup" in builds:
        figures |= _backup_passes(fleet)
    fleet.stop("compactor")
    return figures


def _named(process: str, *rounds: dict[str, Any]) -> Figures:
    return {f"{process}.{k}": statistics.median(each[k] for each in rounds) for k in rounds[0]}


def _start(hw: headwater.Client, name: str) -> None:
    hw.start(name, kind="Chat", labels={"user_id": name, "tenant": "new"})


def _top_up(fleet: Installation) -> None:
    """Conversations on a node lengthen the tail of the index, and leave routes and events."""
    done = fleet.count(LifeStage.DONE)
    if done < fleet.size:
        raise RuntimeError(f"the lists have {done:,} of {fleet.size:,} conversations")
    both = fleet.start("compactor", "compact"), fleet.start("first-node", *NODE, "--no-supervise")
    fleet.wait_until("compactor and node", lambda: all(map(is_ready, both)))
    with headwater.connect(fleet.config) as hw:
        for name in (names := new_ids(_LIVES)):
            _start(hw, name)
        for name in names:
            hw.result(name, timeout=PATIENCE_S)
    fleet.stop("first-node")
    fleet.await_compactor()
    fleet.stop("compactor")
    if "building its pages" in fleet.log("compactor"):
        raise RuntimeError("the compactor did not continue the pages of the index")


def _started(
    fleet: Installation, name: str, *arguments: str, check: _Check = is_ready
) -> tuple[psutil.Process, Figures]:
    process = fleet.start(name, *arguments)
    fleet.wait_until(name, partial(check, process), BUILD_S)
    return process, usage(process)


def _services(fleet: Installation, window_s: float) -> Figures:
    """Each starts alone. Memory is the larger of that when it is ready, and after the window in
    which the node is idle. The compactor is left running.
    """
    commands = {
        "compactor": ("compact",),
        "heal": ("heal",),
        "detector": ("detect",),
        "insights": ("insights",),
        "console": ("console", "--listen=127.0.0.1:0"),
        "node": (*NODE, "--no-supervise"),
    }
    figures, running = Figures(), {}
    for name, command in commands.items():
        check = partial(_counts_agents, fleet.size) if name == "console" else is_ready
        rounds: list[Figures] = []
        for _ in range(ROUNDS if name in ("heal", "node") else 1):
            if rounds:
                fleet.stop(name)
            running[name], ready = _started(fleet, name, *command, check=check)
            rounds.append(ready)
        figures |= _named(name, *rounds)
    time.sleep(_SETTLE_S)
    began_s, used_s = time.monotonic(), cpu_s(running["node"])
    time.sleep(window_s)
    figures["node.cpu_share"] = (cpu_s(running["node"]) - used_s) / (time.monotonic() - began_s)
    for name, process in running.items():
        figures[f"{name}.rss_mb"] = max(figures[f"{name}.rss_mb"], usage(process)["rss_mb"])
    fleet.stop(*running.keys() - {"compactor"})
    return figures


def _counts_agents(size: int, console: psutil.Process) -> bool:
    """Whether the overview has counted all agents, and their list has a page."""
    found = re.search(r'"agent-count">([\d,]+)<', page(console, "/"))
    return bool(found and int(found[1].replace(",", "")) >= size and page(console, "/agents"))


def _clients(fleet: Installation) -> Figures:
    def listing(number: int) -> dict[str, Any]:
        first = number - number % OF_A_USER
        expected = [name_of(n) for n in range(first, min(first + OF_A_USER, fleet.size))]
        labels = {"user_id": labels_of(number)["user_id"]}
        return fleet.side("first_listing", labels=labels, expected=expected)

    users = (0, fleet.size // 2, fleet.size - 1)
    return (
        _named("lookup_records", fleet.side("lookup_records", ids=new_ids(1)))
        | _named("client", fleet.side("lookup_cpu", ids=new_ids(_LOOKUPS)))
        | _named("listing", *map(listing, users))
        | _named("saver", *(fleet.side("first_saver_call") for _ in range(ROUNDS)))
        | _named("audit", fleet.side("audit_round"))
    )


def _build(fleet: Installation, name: str) -> Figures:
    """The service takes in the agents that were added. Then it starts again, and is ready after its
    first pass.
    """
    (command, check), began_s, sizes = _BUILDS[name], time.monotonic(), []

    def is_built(process: psutil.Process) -> bool:
        sizes.append(usage(process)["rss_mb"])
        return check(process)

    _, built = _started(fleet, name, *command, check=is_built)
    used = {"cpu_s": built["ready_cpu_s"], "wall_s": time.monotonic() - began_s}
    fleet.stop(name)
    _, ready = _started(fleet, name, *command, check=check)
    fleet.stop(name)
    files = _files(fleet.backup if name == "backup" else fleet.data)
    disk = {f"disk_bytes_{name}": sum(size for *_, size in files) / fleet.size}
    return _named(f"{name}_build", used | {"rss_mb": max(sizes)}) | _named(name, ready) | disk


def _files(folder: Path) -> set[tuple[Path, int, int]]:
    stats = ((path, path.stat()) for path in folder.rglob("*") if path.is_file())
    return {(path, stat.st_mtime_ns, stat.st_size) for path, stat in stats}


def _backup_passes(fleet: Installation) -> Figures:
    """The files that a pass writes after one new label of an old agent, and after one start."""
    with headwater.connect(fleet.config) as hw, open_tier(str(fleet.backup), fleet.config) as tier:

        def written_kb(act: Callable[[], object]) -> float:
            before = _files(fleet.backup)
            act()
            fleet.await_compactor()
            run_once(fleet.config, tier)
            return sum(size for *_, size in _files(fleet.backup) - before) / 1000

        written_kb(lambda: None)
        rounds = []
        for number, name in enumerate(new_ids(1)[:ROUNDS]):
            label = partial(hw.set_labels, name_of(number), labels_of(number) | {"new": name})
            start = partial(_start, hw, name)
            rounds.append({"label_kb": written_kb(label), "start_kb": written_kb(start)})
    most_kb = max(kb for each in rounds for kb in each.values())
    return _named("backup_pass", *rounds) | {"backup_pass.most_kb": most_kb}
