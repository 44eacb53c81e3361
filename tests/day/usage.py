"""The memory, threads and descriptors of processes over time."""

from collections import defaultdict
from statistics import median
from typing import NamedTuple

import psutil

CLIENT_THREADS, CLIENT_FDS = 7, 14
"""Of one more Kafka client in a pool."""


class Usage(NamedTuple):
    rss_mb: float
    threads: float
    descriptors: float

    def is_level_with(self, earlier):
        """Pools of threads and connections follow the load, so their counts have some room."""
        return (
            self.rss_mb <= 1.05 * earlier.rss_mb
            and self.threads <= max(1.1 * earlier.threads, earlier.threads + CLIENT_THREADS)
            and self.descriptors <= max(1.1 * earlier.descriptors, earlier.descriptors + CLIENT_FDS)
        )


class UsageLog:
    def __init__(self, pids):
        """A process counts together with its children. Sampling fails if any of them has ended."""
        roots = {name: psutil.Process(pid) for name, pid in pids.items()}
        self._trees = {name: [root, *root.children(recursive=True)] for name, root in roots.items()}
        self.samples = defaultdict(list)

    def sample(self):
        for name, tree in self._trees.items():
            parts = [(p.memory_info().rss / 1e6, p.num_threads(), p.num_fds()) for p in tree]
            self.samples[name].append(Usage(*map(sum, zip(*parts, strict=True))))

    def fifths(self, name):
        """The medians of each fifth of a process's samples."""
        samples = self.samples[name]
        parts = (samples[len(samples) * n // 5 : len(samples) * (n + 1) // 5] for n in range(5))
        return [Usage(*map(median, zip(*part, strict=True))) for part in parts]

    def growing(self):
        return [n for n in self.samples if not self.fifths(n)[-1].is_level_with(self._baseline(n))]

    def _baseline(self, name):
        first, samples = self.fifths(name)[0], self.samples[name]
        if name != "feed":
            return first
        # It closes the producer of each idle partition, so its counts swing by several clients.
        _, threads, descriptors = map(max, zip(*samples[: len(samples) // 5], strict=True))
        return Usage(first.rss_mb, threads, descriptors)

    def __str__(self):
        lines = [f"{'':12}" + "".join(f"{field:>28}" for field in Usage._fields)]
        for name in self.samples:
            columns = zip(*self.fifths(name), strict=True)
            cells = ("".join(f"{value:5.0f}" for value in column) for column in columns)
            lines.append(f"{name:12}" + "".join(f"{cell:>28}" for cell in cells))
        return "\n".join(lines)
