"""Runs ``examples/tool_agent.py``, which signals itself at a named place.

Each line of standard input forks one process, so that the SDK is imported once. The line has its
variables; the answer is its pid once it has ended or stopped. A line with a pid continues it.
"""

import itertools
import json
import os
import runpy
import signal
import sys
import traceback
from pathlib import Path

from headwater.diagnostics import crash_points

EXAMPLE = Path(__file__).parents[2] / "examples" / "tool_agent.py"


def run(directory, env, fault):
    os.chdir(directory)
    os.environ.update(env)
    sys.stdout = sys.stderr
    hits = itertools.count(1)

    def reached(place):
        if fault and place == fault[1] and next(hits) == fault[2]:
            signal.raise_signal(signal.Signals[fault[0]])

    crash_points.hook = reached
    try:
        runpy.run_path(str(EXAMPLE), run_name="__main__")
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)


def main():
    sys.path.insert(0, str(EXAMPLE.parent))
    runpy.run_path(str(EXAMPLE))
    __import__("openai.resources.chat")
    __import__("headwater.client.aio")
    for task in map(json.loads, sys.stdin):
        if isinstance(task, int):
            os.kill(pid := task, signal.SIGCONT)
        elif (pid := os.fork()) == 0:
            run(**task)
        status = os.waitpid(pid, os.WUNTRACED)[1]
        code = -signal.SIGSTOP if os.WIFSTOPPED(status) else os.waitstatus_to_exitcode(status)
        print(pid, int(code), flush=True)


if __name__ == "__main__":
    main()
