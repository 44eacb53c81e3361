"""Searches generated programs on the Harness: `./dev run python -m tests.programs`."""

import argparse
import asyncio
import faulthandler
import gc
import random
import signal
import sys
import traceback
from functools import partial
from multiprocessing import get_context

from headwater.functions.call_sites import suspended_frames
from tests.programs import drawing, language
from tests.programs.drawing import shrink
from tests.programs.functions.drawing import draw_crowd, draw_function
from tests.programs.functions.spellings import SPELLINGS
from tests.programs.on_harness import run

MOST_S = 240


def fails(draw, seed):
    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(MOST_S)
    try:
        return f"Seed {seed}, shrunk: {report(draw(seed))}" if run(draw(seed))[0] else None
    except KeyboardInterrupt:
        return f"Seed {seed} did not end, or its failure was not shrunk, in {MOST_S} s"
    finally:
        signal.alarm(0)


def give_up(*_):
    faulthandler.dump_traceback()
    for task in asyncio.all_tasks() if asyncio._get_running_loop() else ():
        print(task.get_name(), *suspended_frames(task), sep="\n  ", file=sys.stderr)
    raise KeyboardInterrupt  # a Harness would take another error for a failed step


def report(case):
    """The shortest case with an error of the same class, and its story."""
    kind = type(run(case)[0])
    case = shrink(case, lambda each: type(run(each)[0]) is kind)
    error, story = run(case)
    shown = traceback.format_exception(error, limit=0 if isinstance(error, AssertionError) else -6)
    return "\n  ".join([repr(case), *story[-40:]]) + "\n" + "".join(shown)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.programs", description=__doc__)
    parser.add_argument("seed", type=int, nargs="?", help="the first; by default a random one")
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--functions", action="store_true", help="draw functions, not classes")
    parser.add_argument("--crowds", action="store_true", help="draw functions with parallel sagas")
    parser.add_argument(
        "--spelling", choices=SPELLINGS, help="of functions; by default each in turn"
    )
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--failures", type=int, default=1, help="stop after so many")
    parser.add_argument("--case", help="run this one, as a failure prints it")
    given = parser.parse_args()
    if given.case:
        error, story = run(eval(given.case, vars(language)))
        print(*story, repr(error), sep="\n")
        return int(error is not None)
    first = random.randrange(10**9) if given.seed is None else given.seed
    seeds, failed, number = range(first, first + given.count), 0, 0
    draw = drawing.draw
    if given.crowds or given.functions or given.spelling:
        draw = partial(draw_crowd if given.crowds else draw_function, spelling=given.spelling)
    run(draw(0))  # imports
    gc.freeze()
    gc.set_threshold(50_000)  # a sixth faster
    with get_context("fork").Pool(given.jobs) as pool:
        for number, failure in enumerate(pool.imap(partial(fails, draw), seeds, 5), 1):
            if number % 500 == 0:
                print(f"{number:,} programs", file=sys.stderr)
            if failure is not None:
                print(failure, flush=True)
                if (failed := failed + 1) >= given.failures:
                    break
    print(f"{number:,} programs from seed {first}, {failed} failures")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
