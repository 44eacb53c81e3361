"""A broker with default topics and settings, and the processes that `year` runs on it."""

from __future__ import annotations

import re
import secrets
import signal
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import psutil

from benchmarks.child import checkout_environment, run_side
from benchmarks.cluster import Cluster
from benchmarks.year_fill import PARTITIONS, fill, name_of
from headwater.config import Config
from headwater.console.access import TOKEN_VARIABLE
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_fleet
from headwater.local import LocalKafka
from headwater.log.chain import partition_of
from headwater.log.snapshots.index_lists import LifeStage
from headwater.process.supervise import ChildProcesses, child_environment, headwater_command
from headwater.recovery import Recovery
from headwater.recovery.verify import Verified, verify

NODE = ("node", "run", "benchmarks.year_agents")
PATIENCE_S = 120.0
BUILD_S = 3600.0
"""The patience for work that is linear in the number of agents."""
_HEAP_MB = 1024
_VERIFIED = 60
_TOKEN = secrets.token_hex(16)


def cpu_s(process: psutil.Process) -> float:
    """The CPU time of all threads of a process."""
    return float(sum(process.cpu_times()[:2]))


def usage(process: psutil.Process) -> dict[str, float]:
    """Of a process and its children: their CPU time so far, and the largest resident memory."""
    family = process, *process.children(recursive=True)
    return {
        "ready_cpu_s": sum(map(cpu_s, family)),
        "rss_mb": max(each.memory_info().rss for each in family) / 1e6,
    }


def page(process: psutil.Process, path: str) -> str:
    """What a process serves at a path on any of its ports; empty unless the status is 200."""
    for each in process.net_connections("tcp"):
        if each.status == psutil.CONN_LISTEN:
            connection = HTTPConnection("127.0.0.1", each.laddr.port, timeout=PATIENCE_S)
            with closing(connection), suppress(OSError, HTTPException):
                connection.request("GET", path, headers={"Authorization": f"Bearer {_TOKEN}"})
                if (response := connection.getresponse()).status == 200:
                    return response.read().decode() or "ok"
    return ""


def is_ready(process: psutil.Process) -> bool:
    """What a service or node says."""
    return bool(page(process, "/readyz"))


def has_passed(retention: psutil.Process) -> bool:
    """Whether retention has completed a pass."""
    return bool(re.search(r"retention_passes_total\S* [1-9]", page(retention, "/metrics")))


def has_copied(backup: psutil.Process) -> bool:
    """Whether the backup has copied all partitions."""
    return page(backup, "/metrics").count("backup_lag_seconds{") == DEFAULT_PARTITIONS


def new_ids(each: int) -> list[str]:
    """So many for each partition, the partitions in turn."""
    ids: list[str] = []
    while len(ids) < each * DEFAULT_PARTITIONS:
        name = str(uuid.uuid4())
        if partition_of(name.encode(), DEFAULT_PARTITIONS) == len(ids) % DEFAULT_PARTITIONS:
            ids.append(name)
    return ids


class Installation:
    """It has ``size`` old agents. Backup, caches and logs are in ``folder``."""

    def __init__(self, kafka: LocalKafka, folder: Path, children: ChildProcesses) -> None:
        self.size = 0
        self.backup = folder / "backup"
        self.data = folder / "data"
        self.broker = psutil.Process(kafka.status.nodes[0].pid)
        self.config = Config(
            bootstrap_servers=kafka.bootstrap_servers, node_id="bench-year", disk_sync=False
        )
        self.cluster = Cluster(
            bootstrap_servers=kafka.bootstrap_servers, data_dir=kafka.status.data_dir
        )
        self._children = children
        self._environment = checkout_environment() | {
            "HEADWATER_METRICS_LISTEN": "127.0.0.1:0",
            "HEADWATER_BACKUP": str(self.backup),
            "XDG_DATA_HOME": str(self.data),
            "XDG_STATE_HOME": str(folder / "state"),
        }

    def grow(self, size: int, *, asleep: bool = False) -> dict[str, float]:
        """Add old agents, and check them. Returns figures for each agent."""
        figures = fill(self.config, range(self.size, size), asleep=asleep)
        self.size = size
        sample = [name_of(n) for n in range(size - 1, -1, -max(size // _VERIFIED, 1))]
        with closing(Recovery(self.config, DEFAULT_PARTITIONS)) as recovery:
            found = list(verify(recovery, sample))
        wrong = [each for each in found if not (isinstance(each, Verified) and each.ok)]
        if wrong or len(found) != len(sample):
            raise RuntimeError(f"verify finds {len(found)} of {len(sample)}, wrong: {wrong[:3]}")
        for topic in ("snapshots", "index"):
            figures[f"disk_bytes_{topic}"] = (
                self.cluster.disk_bytes(self.config.topic(topic)) / size
            )
        return figures

    def count(self, stage: LifeStage) -> int:
        """The agents at a stage. Raises if a partition has no complete lists."""
        with closing(Recovery(self.config, DEFAULT_PARTITIONS)) as recovery:
            lists = [each[0] for each in map(recovery.lists, PARTITIONS) if each is not None]
            if len(lists) < DEFAULT_PARTITIONS:
                raise RuntimeError("the lists of the index are not complete")
            return sum(each.counts().get(stage.value, 0) for each in lists)

    def side(self, name: str, **params: Any) -> dict[str, Any]:
        """The result of a function of `year_sides`."""
        environment = child_environment(self.config, f"side-{name}", self._environment)
        return run_side(f"benchmarks.year_sides:{name}", environment=environment, **params)

    def start(self, name: str, *arguments: str) -> psutil.Process:
        """Start ``headwater ARGUMENTS`` under a node id."""
        return self.spawn(name, headwater_command(*arguments), self.config)

    def spawn(self, name: str, command: Sequence[str], config: Config) -> psutil.Process:
        """Start any program with these settings."""
        environment = child_environment(config, name, self._environment) | {TOKEN_VARIABLE: _TOKEN}
        return psutil.Process(self._children.spawn(name, command, environment).pid)

    def stop(self, *names: str) -> None:
        """End processes in order."""
        children = [self._children[name] for name in names]
        for child in children:
            child.send_signal(signal.SIGTERM)
        self.wait_until(f"the end of {names}", lambda: not any(c.running for c in children))

    def log(self, name: str) -> str:
        """The output of all processes that had a name."""
        return self._children[name].tail(sys.maxsize)

    def wait_until(
        self, what: str, is_done: Callable[[], object], timeout_s: float = PATIENCE_S
    ) -> None:
        """Ask less often the longer it takes, since answers cost CPU time. Errors have the logs."""
        began_s = time.monotonic()
        try:
            while not is_done():
                if (waited_s := time.monotonic() - began_s) > timeout_s:
                    raise TimeoutError(f"waited {timeout_s:g} s for {what}")
                if any(child.exit_status not in (None, 0, 143) for child in self._children):
                    raise RuntimeError(f"a process has failed before {what}")
                time.sleep(min(0.05 + waited_s / 20, 1.0))
        except Exception as error:
            error.add_note(self._children.tails(20))
            raise

    def await_compactor(self) -> None:
        """Return once the index has all events that exist now."""
        with closing(Recovery(self.config, DEFAULT_PARTITIONS)) as recovery:
            ends = [recovery.events_end(number) for number in PARTITIONS]
            self.wait_until(
                "the compactor",
                lambda: all(recovery.index_of(n, ()).next_offset >= ends[n] for n in PARTITIONS),
            )


@contextmanager
def installation() -> Iterator[Installation]:
    """Without agents or services. Everything ends with the block."""
    with (
        LocalKafka(heap_mb=_HEAP_MB) as kafka,
        tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch,
        ChildProcesses(Path(scratch)) as children,
    ):
        made = Installation(kafka, Path(scratch), children)
        connect_fleet(made.config)
        yield made
