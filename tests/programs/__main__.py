"""Searches generated programs on the Harness: `./dev run python -m tests.programs`."""

import argparse
import random
import sys
import traceback
from multiprocessing import get_context

from tests.programs import language
from tests.programs.drawing import draw, shrink
from tests.programs.on_harness import run


def fails(seed):
    return seed if run(draw(seed))[0] else None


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
    run(draw(0))  # imports
    with get_context("fork").Pool(given.jobs) as pool:
        for number, seed in enumerate(pool.imap(fails, seeds, 5), 1):  # noqa: B007
            if seed is not None:
                print(f"Seed {seed}, shrunk: {report(draw(seed))}", flush=True)
                if (failed := failed + 1) >= given.failures:
                    break
    print(f"{number:,} programs from seed {first}, {failed} failures")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
