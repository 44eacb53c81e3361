"""The garbage collector's settings in services and nodes."""

import subprocess
import sys

import pytest

from benchmarks.child import checkout_environment

LIVES = """
import collections, weakref
from headwater.process.program import settled

class Life:
    def __init__(self):
        self.parts = [[self] for _ in range(200)]

imported = [[] for _ in range(1_000_000)]
running, uncollected, most = collections.deque(maxlen=100), weakref.WeakSet(), 0
with settled():
    for _ in range(5000):
        running.append(Life())
        uncollected.add(running[-1])
        most = max(most, len(uncollected))
print(most)
"""


@pytest.mark.slow
def test_finished_lives_do_not_pile_up_in_reference_cycles():
    most = subprocess.check_output([sys.executable, "-c", LIVES], env=checkout_environment())
    assert int(most) < 500
