"""Searches seeds for broken promises, or replays one: ``./dev simulate``."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import sys
from collections.abc import Iterable
from functools import partial

from tests.simulation import runner
from tests.simulation.mutations import MUTATIONS
from tests.simulation.runner import Finished
from tests.simulation.scenario import (
    ACTIVITIES,
    BACKLOG,
    DISASTERS,
    FAULTS,
    LIVES,
    PROGRAMS,
    SILENCE,
    SOURCES,
    STEADY,
    Scenario,
    draw,
    draw_backlog,
    draw_loops,
    draw_programs,
    draw_silence,
    with_disaster,
)

STORY_LINES = 60
MODES = ("lives", "backlog", "silence", "programs", "functions", "controls", "loops", "disasters")
NAMES = (
    *{**FAULTS, **ACTIVITIES, **LIVES, **SOURCES, **STEADY, **BACKLOG, **SILENCE, **PROGRAMS},
    *DISASTERS,
    "cancellations",
    "functions",
    "controls",
    "loops",
)


def arguments() -> argparse.Namespace:
    """What was asked for."""
    parser = argparse.ArgumentParser(
        prog="./dev simulate",
        description="Run Headwater in virtual time against a Kafka in memory, where a seed decides "
        "every interleaving and every fault. Without SEED: search until a promise is broken.",
    )
    parser.add_argument("seed", type=int, nargs="?", metavar="SEED", help="replay this one")
    parser.add_argument("--count", type=int, metavar="N", help="run N seeds, from SEED on")
    parser.add_argument("--minutes", type=float, metavar="M", help="stop after M minutes")
    parser.add_argument(
        "--only", metavar="FAULTS", help=f"with commas, of: {', '.join(NAMES)}; '' for none"
    )
    parser.add_argument("--without", metavar="FAULTS", help="leave these out of the random choice")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--lives", action="store_true", help="only short runs of agents' lives")
    mode.add_argument("--backlog", action="store_true", help="only runs with a backlog")
    mode.add_argument("--silence", action="store_true", help="only runs with lasting losses")
    mode.add_argument("--programs", action="store_true", help="only runs of generated programs")
    mode.add_argument("--functions", action="store_true", help="only runs of generated functions")
    mode.add_argument("--controls", action="store_true", help="only runs of operators' commands")
    mode.add_argument("--loops", action="store_true", help="only runs of agents' own loops")
    parser.add_argument(
        "--disasters", action="store_true", help="rebuild or restore each run of lives or programs"
    )
    parser.add_argument(
        "--focus",
        metavar="TARGET",
        help="the topic that loses its leaders, a crash point of lives, or a fault of requests",
    )
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="runs at a time")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at a failure")
    parser.add_argument("--verbose", action="store_true", help="tell the story of each seed")
    parser.add_argument("--mutation", choices=MUTATIONS, help="put this defect back first")
    parser.add_argument("--lines", type=int, default=STORY_LINES, help="of the story, at the end")
    given = parser.parse_args()
    if given.mutation and given.only is None:
        given.only = ",".join(MUTATIONS[given.mutation].only)
        given.focus = given.focus or MUTATIONS[given.mutation].focus
    given.only, given.without = _names(parser, given.only), _names(parser, given.without)
    return given


def _names(parser: argparse.ArgumentParser, text: str | None) -> list[str] | None:
    if text is None:
        return None
    names = [name for name in text.split(",") if name]
    if unknown := set(names) - set(NAMES):
        parser.error(f"no such fault: {', '.join(sorted(unknown))}; there are {', '.join(NAMES)}")
    return names


def tell(finished: Finished, given: argparse.Namespace) -> None:
    """The story of one seed."""
    left_out = len(finished.story) - given.lines
    print(
        f"\nSeed {finished.seed}" + (f", after {left_out} earlier lines:" if left_out > 0 else ":")
    )
    print(*finished.story[-given.lines :], sep="\n")
    if finished.details:
        print(f"\n{finished.details.rstrip()}")
    print(f"\n{finished.problem or 'All promises held.'}")
    print(f"Execution {finished.hash:012x}. Replay it with: {replay(finished.seed, given)}\n")


def replay(seed: int, given: argparse.Namespace) -> str:
    """The command that runs a seed again."""
    options = "".join(f" --{mode}" for mode in MODES if getattr(given, mode))
    for name in ("only", "without"):
        if (names := getattr(given, name)) is not None:
            options += f" --{name} '{','.join(names)}'"
    for name in ("focus", "mutation"):
        if (value := getattr(given, name)) is not None:
            options += f" --{name} '{value}'"
    return f"./dev simulate {seed}{options}"


class Progress:
    """Counts what was run, on standard error."""

    def __init__(self) -> None:
        self.seeds = self.failures = self.faults = self.changes = 0
        self.simulated_s = self.cpu_s = 0.0
        self._shown = 0.0
        self.live = sys.stderr.isatty()

    def add(self, finished: Finished) -> None:
        """Count a run."""
        self.seeds += 1
        self.failures += bool(finished.problem)
        self.faults += finished.faults
        self.changes += finished.changes
        self.simulated_s += finished.simulated_s
        self.cpu_s += finished.cpu_s
        now = runner.real_clock()
        if now - self._shown > (0.5 if self.live else 60):
            self._shown = now
            print(end=f"\r{self}" if self.live else f"{self}\n", file=sys.stderr, flush=True)

    def __str__(self) -> str:
        hours, minutes = divmod(int(self.simulated_s / 60), 60)
        return (
            f"{self.seeds:,} seeds, {hours} h {minutes:02} min simulated in {self.cpu_s:,.0f} s of "
            f"processor time, {self.changes:,} changes, {self.faults:,} faults, "
            f"{self.failures} failures"
        )


def search(scenarios: Iterable[Scenario], given: argparse.Namespace) -> int:
    """Run scenarios until one fails, all are done, or time is up."""
    progress = Progress()
    end = runner.real_clock() + 60 * (given.minutes or float("inf"))
    verbose = given.verbose or (given.seed is not None and given.count is given.minutes is None)
    try:
        for finished in runner.run_all(scenarios, given.jobs):
            progress.add(finished)
            if finished.problem or verbose:
                tell(finished, given)
            if (finished.problem and not given.keep_going) or runner.real_clock() > end:
                break
    except KeyboardInterrupt:
        print(file=sys.stderr)
        print(progress, file=sys.stderr)
        return 130
    print(f"\r{progress}" if progress.live else progress, file=sys.stderr)
    return 1 if progress.failures else 0


def main() -> int:
    """Run what was asked for."""
    given = arguments()
    runner.make_repeatable()
    runner.prepare(MUTATIONS[given.mutation] if given.mutation else None)
    first = random.SystemRandom().randrange(10**9) if given.seed is None else given.seed
    single = given.seed is not None and given.minutes is None
    count = 1 if given.count is None and single else given.count
    seeds = itertools.count(first) if count is None else range(first, first + count)
    without = given.without or ()
    has_backlog = given.backlog or "backlog" in (given.only or ())
    scenario_of = draw_backlog if has_backlog else partial(draw, lives=given.lives)
    if given.silence or "silence" in (given.only or ()):
        scenario_of = draw_silence
    if given.programs or "programs" in (given.only or ()):
        scenario_of = draw_programs
    if given.functions or "functions" in (given.only or ()):
        scenario_of = partial(draw_programs, form="functions")
    if given.controls or "controls" in (given.only or ()):
        scenario_of, without = partial(draw_programs, form="controls"), (*without, *DISASTERS)
    if given.loops or "loops" in (given.only or ()):
        scenario_of = draw_loops
    scenarios = (scenario_of(seed, given.only, without, given.focus) for seed in seeds)
    return search(map(with_disaster, scenarios) if given.disasters else scenarios, given)


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # threads of the warm-up would be waited for
