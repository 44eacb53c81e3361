"""Headwater and its peers as whole installations, with every process counted. Linux only.

An engine runs an *app*, a module in the engine's Python environment. ``python -m APP`` is the
client, which calls :func:`benchmarks.engine_app.serve`; each engine has its own way to run the
module as a worker. The process that runs an engine must be a side (:mod:`benchmarks.child`) that
starts nothing else, since all of its descendants are counted.
"""

from __future__ import annotations

import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, ClassVar

import psutil

from benchmarks.child import NO_SYNC, ROOT, SideFailed, checkout_environment, run_side
from benchmarks.engine_app import READY, SETTINGS_ENV
from benchmarks.isolation import adopt_orphans, isolate_network
from benchmarks.peers import servers
from benchmarks.peers.environment import peer_python
from benchmarks.traffic import CountedKafka, counted_kafka
from headwater.config import Config
from headwater.diagnostics.text import install_hint
from headwater.fleet.processes import read_processes
from headwater.fleet.records import ProcessRole
from headwater.local import prepare
from headwater.local.ports import is_free
from headwater.process.supervise import ChildProcesses, headwater_command
from tests.support.postgres import postgres, postgres_version

ROLES = ("broker", "services", "worker", "client")
"""A peer's server or database counts as its broker."""

POSTGRES = {
    # As the broker: a commit waits for the write to the operating system, but not for the disk.
    "fsync": "off",
    "full_page_writes": "off",
    "synchronous_commit": "on",
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "max_wal_size": "4GB",
    "shared_buffers": "256MB",
    "max_connections": "100",
    "autovacuum": "on",
    "random_page_cost": "1.1",
    "jit": "off",
}
_PATIENCE_S = 120.0
_INHERITED = ("PATH", "HOME", "XDG_CACHE_HOME", "PYTHONPATH")


class Engine:
    """The processes of one installation; see :func:`running`."""

    name: ClassVar[str]
    packages: ClassVar[Sequence[str]] = ()

    def __init__(self, app: str, python: str, folder: Path, stack: ExitStack, isolated: bool):
        self.isolated = isolated
        self._app, self._python, self._folder, self._stack = app, python, folder, stack
        self._children = stack.enter_context(ChildProcesses(folder))
        self._stopped: set[int] = set()
        free = filter(is_free, random.sample(range(20_000, 32_000), 100))
        self._ports = {name: next(free) for name in ("server", "admin", "node", "worker", "client")}
        self.settings: dict[str, Any] = {"ports": self._ports}
        """What processes that start from now on find in ``engine_app.SETTINGS``."""
        self._environment = _environment() | {
            f"XDG_{kind}_HOME": str(folder / kind.lower()) for kind in ("DATA", "STATE", "CONFIG")
        }

    @classmethod
    def install(cls, app: str) -> tuple[str, dict[str, str]]:
        """Download what is missing. Returns the Python for the app, and versions by name."""
        versions = cls._install_server()
        try:
            python = peer_python(cls.name) if cls.packages else sys.executable
        except subprocess.CalledProcessError as error:
            raise servers.PeerUnavailable(f"./dev env {cls.name} failed") from error
        # Compiles the app's imports, which would else count as the time to start.
        subprocess.run([python, "-c", f"import {app}"], env=_environment(), check=True)
        side = "benchmarks.child:installed"
        return python, versions | run_side(side, python=python, packages=cls.packages)

    @classmethod
    def _install_server(cls) -> dict[str, str]:
        raise NotImplementedError

    def export(self, variable: str, value: str) -> None:
        """Set a variable for the processes that start from now on."""
        self._environment[variable] = value

    def start_server(self) -> None:
        """Start all that the engine needs besides workers, on new data."""
        raise NotImplementedError

    def start_worker(self, name: str = "worker") -> None:
        """Start a worker, whose name begins with ``worker``."""
        self._spawn(name, [self._python, "-m", self._app, "worker"])
        self.wait_for(name, lambda: READY in self._log(name))

    def start_client(self) -> None:
        """Start the process that :meth:`ask` talks to."""
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._client = self._stack.enter_context(ours.makefile("rw"))
            self._spawn("client", [self._python, "-m", self._app], fd=theirs.fileno())

    def ask(self, method: str, *arguments: Any) -> Any:
        """The result of a method of the client's driver."""
        print(json.dumps([method, *arguments]), file=self._client, flush=True)
        if not (answer := self._client.readline()):
            self._children["client"].wait(5)  # for its traceback
            raise RuntimeError(f"the client ended during {method}{arguments}")
        return json.loads(answer)

    def cpu_s(self) -> Counter[str]:
        """CPU time so far, by role; with that of children that have ended."""
        return self._by_role(lambda process: sum(process.cpu_times()[:4]))

    def pss_mb(self) -> Counter[str]:
        """Memory by role, in MiB. RSS would count PostgreSQL's buffers in each of its processes."""
        return self._by_role(lambda process: process.memory_full_info().pss / 2**20)

    def processes(self) -> Counter[str]:
        """The number of processes by role."""
        return self._by_role(lambda _: 1)

    def require_running(self) -> None:
        """Raise if a process has ended, which would make the rest look cheaper."""
        expected = (child for child in self._children if child.pid not in self._stopped)
        if ended := [child.name for child in expected if not child.running]:
            raise RuntimeError(f"ended early: {', '.join(ended)}")

    def logs(self) -> str:
        """The last output of each process."""
        return self._children.tails(15)

    def _by_role(self, figure: Callable[[psutil.Process], float]) -> Counter[str]:
        names = {child.pid: child.name.partition("-")[0] for child in self._children}
        totals: Counter[str] = Counter()
        for child in psutil.Process().children():
            for process in _family(child):
                with suppress(psutil.NoSuchProcess):
                    name = names.get(child.pid)
                    totals[name if name in ROLES else self._role(process)] += figure(process)
        return totals

    def _role(self, process: psutil.Process) -> str:
        """Of a process that is neither worker nor client."""
        return "broker"

    def _spawn(
        self,
        name: str,
        command: Sequence[object],
        variables: Mapping[str, str] | None = None,
        fd: int | None = None,
    ) -> None:
        settings = json.dumps(self.settings | {"name": name, "fd": fd})
        environment = {**self._environment, SETTINGS_ENV: settings, **(variables or {})}
        fds = [] if fd is None else [fd]
        self._children.spawn(name, list(map(str, command)), environment, pass_fds=fds)

    def _log(self, name: str) -> str:
        return self._children[name].tail(sys.maxsize)

    def wait_for(self, what: str, find: Callable[[], Any]) -> Any:
        """The first true result of ``find``."""
        deadline_s = time.monotonic() + _PATIENCE_S
        while not (found := find()):
            self.require_running()
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"waited {_PATIENCE_S:g} s for {what}")
            time.sleep(0.05)
        return found


class HeadwaterEngine(Engine):
    """``headwater up`` and ``headwater node run APP``, without any setting."""

    name = "headwater"
    has_services = True

    @classmethod
    def _install_server(cls) -> dict[str, str]:
        prepare()
        return {}

    def use_tree(self, tree: Path) -> None:
        """Run the Headwater of another checkout from now on, with the apps of this one."""
        (apps := self._folder / "apps").mkdir()
        (apps / "benchmarks").symlink_to(ROOT / "benchmarks")
        self.export("PYTHONPATH", os.pathsep.join(map(str, (apps, tree / "src", tree))))

    def start_counted_kafka(self) -> CountedKafka:
        """Start a broker behind a relay, for all processes that start from now on."""
        kafka = self._stack.enter_context(counted_kafka())
        self._stack.callback(self._children.close)  # before their broker
        self.export("HEADWATER_BOOTSTRAP_SERVERS", kafka.relay.address)
        return kafka

    def start_server(self) -> None:
        """Until ``up`` prints the variable that it asks users to export."""
        options = () if self.has_services else ("--compactors", "0", "--console", "off")
        self._spawn("server", headwater_command("up", *options))
        address = r"HEADWATER_BOOTSTRAP_SERVERS=(\S+)\n"
        found = self.wait_for("headwater up", lambda: re.search(address, self._log("server")))
        if self.has_services and "Not running" in self._log("server"):
            raise RuntimeError(f"headwater up left out a service: {install_hint('all')}")
        self._environment["HEADWATER_BOOTSTRAP_SERVERS"] = self.settings["kafka"] = found[1]
        if not self.has_services:  # without snapshots, each read would take the whole log
            self._spawn("compactor", headwater_command("compact"))

    def start_worker(self, name: str = "worker") -> None:
        """Without waiting for it: a start is durable before any node runs."""
        self._spawn(name, headwater_command("node", "run", self._app, "--node-id", name))

    def start_node(self, name: str, kind: str, *options: str) -> None:
        """A worker that runs only one class of the app."""
        run = ("node", "run", f"{self._app}:{kind}", "--node-id", name, *options)
        self._spawn(name, headwater_command(*run))

    def wait_for_nodes(self, config: Config, *names: str) -> None:
        """Until these workers send heartbeats."""

        def live() -> set[str]:
            views = read_processes(config)
            return {
                each.node_id for each in views if each.is_live and each.role is ProcessRole.NODE
            }

        self.wait_for(f"the nodes {names}", lambda: set(names) <= live())

    def start_expiry(self, keep: str) -> int:
        """Start a retention instance with this ``finished_keep``; the port of its metrics."""
        port = self._ports["admin"]
        variables = {"HEADWATER_FINISHED_KEEP": keep, "HEADWATER_NODE_ID": "retain"}
        variables["HEADWATER_METRICS_LISTEN"] = f"127.0.0.1:{port}"
        self._spawn("retain", headwater_command("retain"), variables)
        return port

    def stop_node(self, name: str) -> None:
        """Drain a worker, and wait for its end."""
        child = self._children[name]
        self._stopped.add(child.pid)
        child.send_signal(signal.SIGTERM)
        self.wait_for(f"the end of {name}", lambda: not child.running)

    def exact_cpu_s(self, name: str) -> float:
        """The CPU time of one process. That of :meth:`cpu_s` comes in ticks of 10 ms."""
        return time.clock_gettime(~self._children[name].pid << 3 | 2)  # as clock_getcpuclockid(3)

    def rss_mb(self, name: str) -> float:
        """The memory of a worker, without its supervisor, in MiB."""
        family = _family(psutil.Process(self._children[name].pid))
        return max(process.memory_info().rss for process in family) / 2**20

    def _role(self, process: psutil.Process) -> str:
        return "broker" if process.name() == "java" else "services"


class DbosEngine(Engine):
    """PostgreSQL, whose URL is the setting ``database``, and ``python -m APP worker``."""

    name, packages = "dbos", ("dbos",)

    @classmethod
    def _install_server(cls) -> dict[str, str]:
        return {"postgresql": postgres_version()}

    def start_server(self) -> None:
        """With ``initdb``."""
        self.settings["database"] = self._stack.enter_context(postgres(**POSTGRES))


class RestateEngine(Engine):
    """Restate's server, and ``APP:app`` in Granian.

    The server asks its makers for their newest release, and has no switch for that. It therefore
    only ever runs in a network namespace with nothing but loopback.
    """

    name, packages = "restate", ("restate-sdk", "granian")
    _NOT_ISOLATED = "its check for updates needs a network namespace, which is not permitted here"

    @classmethod
    def _install_server(cls) -> dict[str, str]:
        if not can_isolate():
            raise servers.PeerUnavailable(cls._NOT_ISOLATED)
        servers.restate_server()
        return {"restate-server": servers.RESTATE_VERSION}

    def start_server(self) -> None:
        """Until both of its endpoints are healthy."""
        if not self.isolated:
            raise servers.PeerUnavailable(self._NOT_ISOLATED)
        ports = self._ports
        variables = {
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_BASE_DIR": str(self._folder / "data"),
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_BIND_IP": "127.0.0.1",
            "RESTATE_ADVERTISED_HOST": "127.0.0.1",
            "RESTATE_BIND_ADDRESS": f"127.0.0.1:{ports['node']}",
            "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{ports['admin']}",
            "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{ports['server']}",
            "RESTATE_LOG_SERVER__ROCKSDB_DISABLE_WAL_FSYNC": "true",
            "RESTATE_BIFROST__LOCAL__ROCKSDB_DISABLE_WAL_FSYNC": "true",
            "RESTATE_LOG_FILTER": "warn",
        }
        self._spawn("server", [servers.restate_server()], variables)
        self.wait_for("Restate's admin", lambda: _http(ports["admin"], "/health"))
        self.wait_for("Restate's ingress", lambda: _http(ports["server"], "/restate/health"))

    def start_worker(self, name: str = "worker") -> None:
        """The only one: Restate calls one address for each deployment."""
        port, admin = self._ports["worker"], self._ports["admin"]
        options = ["--interface", "asginl", "--http", "2", "--host", "127.0.0.1", "--port", port]
        self._spawn(name, [self._python, "-m", "granian", *options, f"{self._app}:app"])
        self.wait_for(name, lambda: _listens(port))
        deployment = {"uri": f"http://127.0.0.1:{port}"}
        self.wait_for("the deployment", lambda: _http(admin, "/deployments", deployment))
        self.wait_for("the service", lambda: '"name"' in _http(admin, "/services"))


class TemporalEngine(Engine):
    """Temporal's dev server (SQLite, one shard), and ``python -m APP worker``."""

    name, packages = "temporal", ("temporalio",)

    @classmethod
    def _install_server(cls) -> dict[str, str]:
        servers.temporal_server()
        return {"temporalio-cli": servers.TEMPORAL_VERSION}

    def start_server(self) -> None:
        """With the search attribute ``user``."""
        command = [
            *(servers.temporal_server(), "server", "start-dev", "--headless"),
            *("--ip", "127.0.0.1", "--port", self._ports["server"], "--log-level", "error"),
            *("--db-filename", self._folder / "temporal.db", "--search-attribute", "user=Keyword"),
            *("--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=OFF"),
            *("--dynamic-config-value", "frontend.enableServerVersionCheck=false"),
            # The dev server turns this cache off, which no other server does.
            *("--dynamic-config-value", "system.forceSearchAttributesCacheRefreshOnRead=false"),
        ]
        variables = {"TEMPORAL_VERSION_CHECK_DISABLED": "1", "HOME": str(self._folder)}
        self._spawn("server", command, variables)
        self.wait_for("Temporal", lambda: "Metrics:" in self._log("server"))


ENGINES = {each.name: each for each in (HeadwaterEngine, DbosEngine, RestateEngine, TemporalEngine)}


@contextmanager
def running(name: str, app: str, python: str, folder: Path) -> Iterator[Engine]:
    """An engine of which nothing is started yet; all its processes have ended after the block.

    This process moves to a network of its own for good, where the machine allows that.
    """
    adopt_orphans()
    isolated = isolate_network()
    with ExitStack() as stack:
        stack.callback(_await_descendants)
        engine = ENGINES[name](app, python, folder, stack, isolated)
        try:
            yield engine
            engine.require_running()
        except Exception as error:
            error.add_note(engine.logs())
            raise


def can_isolate() -> bool:
    """Whether engines get a network of their own."""
    try:
        return bool(run_side("benchmarks.isolation:probe")["isolated"])
    except SideFailed:  # some systems grant a user namespace, but no rights in it
        return False


def _environment() -> dict[str, str]:
    inherited = {k: v for k, v in checkout_environment().items() if k in _INHERITED}
    return inherited | NO_SYNC | {"DO_NOT_TRACK": "1", "LC_ALL": "C.UTF-8"}


def _family(child: psutil.Process) -> list[psutil.Process]:
    """With its descendants. Empty for a watchdog of this process, which belongs to no engine."""
    with suppress(psutil.NoSuchProcess):
        if any(Path(word).name == "watchdog.py" for word in child.cmdline()):
            return []
        return [child, *child.children(recursive=True)]
    return [child]  # a zombie still has its CPU time


def _await_descendants() -> None:
    """Their watchdogs kill them; the next engine must not share the machine with them."""
    _, left = psutil.wait_procs(psutil.Process().children(recursive=True), timeout=10)
    for process in left:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _http(port: int, path: str, body: object = None) -> str:
    """The answer to a GET, or to a POST of ``body``; empty unless it succeeds."""
    connection = HTTPConnection("127.0.0.1", port, timeout=30)
    with closing(connection), suppress(OSError, HTTPException):
        if body is None:
            connection.request("GET", path)
        else:
            connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
        if (response := connection.getresponse()).status < 300:
            return response.read().decode() or "ok"
    return ""
