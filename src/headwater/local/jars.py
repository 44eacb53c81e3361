"""Kafka's jars: downloaded once with jgo, checked against the lock, kept in the user's cache.

``kafka.lock`` pins every jar by SHA-256. It comes from resolving the one coordinate of Kafka (a
second root coordinate made the resolver pick an old kafka-clients), plus one jar on its own:
slf4j-simple, without which a broker that cannot start dies in silence. Downloading goes by the
lock, jar by jar, so the dependency tree is resolved when the lock is made and never again.

Older releases have ``kafka-VERSION.lock``. ``python -m headwater.local.jars [VERSION]``
prints a new lock.
"""

from __future__ import annotations

import hashlib
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from itertools import count
from pathlib import Path
from typing import Any

from headwater.concurrency.clock import back_off
from headwater.errors import LocalKafkaError
from headwater.local.java import INSTALL_HINT
from headwater.local.lock import file_lock
from headwater.local.maven import MIRROR, MavenRepository, RepositoryBusy
from headwater.local.progress import Progress
from headwater.local_machine.kafka_releases import VERSION
from headwater.local_machine.paths import cache_dir

_KAFKA = "org.apache.kafka:kafka_2.13"
_LOGGER = "org.slf4j:slf4j-simple:1.7.36"
_ATTEMPTS, _ATTEMPTS_IF_BUSY = 3, 5
_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.5, 60.0
_CONNECTIONS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Jar:
    """One line of the lock."""

    sha256: str
    size_bytes: int
    coordinate: str

    @property
    def name(self) -> str:
        """The file's name, as Maven forms it."""
        _, artifact, version = self.coordinate.split(":")
        return f"{artifact}-{version}.jar"


@dataclass(frozen=True, slots=True, kw_only=True)
class Distribution:
    """Kafka on disk: a directory in the cache and the class path inside it, in the lock's order."""

    root: Path
    jars: tuple[Path, ...]

    @property
    def classpath(self) -> str:
        """The jars as ``java -cp`` takes them."""
        return ":".join(str(jar) for jar in self.jars)


@cache
def locked_jars(version: str = VERSION) -> tuple[Jar, ...]:
    """The lock that ships with the package."""
    return parse_lock(_lock_text(version))


def _lock_text(version: str) -> str:
    name = "kafka.lock" if version == VERSION else f"kafka-{version}.lock"
    return files("headwater.local").joinpath(name).read_text(encoding="utf-8")


def _root(version: str) -> Path:
    digest = hashlib.sha256(_lock_text(version).encode()).hexdigest()
    return cache_dir() / f"kafka-{version}-{digest[:8]}"


def parse_lock(text: str) -> tuple[Jar, ...]:
    """Jars of a lock file's text; a line that begins with ``#`` is a comment."""
    rows = (line.split() for line in text.splitlines() if line and not line.startswith("#"))
    return tuple(Jar(sha256=row[0], size_bytes=int(row[1]), coordinate=row[2]) for row in rows)


def find_kafka(version: str = VERSION) -> Distribution | None:
    """Kafka as the cache has it, or None when it is not there or not whole.

    Only sizes are compared here: hashes were when the jars came in, and 45 MB of SHA-256 would be
    paid at each start.
    """
    root = _root(version)
    jars = tuple(root / "jars" / jar.name for jar in locked_jars(version))
    try:
        # An incomplete set does not fail: replication, say, silently stops working.
        whole = all(
            path.stat().st_size == jar.size_bytes
            for path, jar in zip(jars, locked_jars(version), strict=True)
        )
    except OSError:
        return None
    return Distribution(root=root, jars=jars) if whole else None


def ensure_kafka(version: str = VERSION) -> Distribution:
    """Kafka from the cache, downloaded first where it is not there yet (45 MB, progress on stderr).

    Safe to call from several processes at once. Raises :class:`LocalKafkaError` when the cache
    cannot be written, the network is away, or a jar is not the one that was locked.
    """
    if found := find_kafka(version):
        return found
    home = cache_dir()
    try:
        home.mkdir(parents=True, exist_ok=True)
        with file_lock(home / "download.lock", what="downloading Kafka", timeout_s=600):
            # Another process may have been first.
            return find_kafka(version) or _install(home, version)
    except OSError as error:
        raise LocalKafkaError(f"the cache {home} cannot be written: {error}") from error


def _install(home: Path, version: str) -> Distribution:
    root = _root(version)
    for abandoned in home.glob(".download-*"):  # by a process that was killed; we hold the lock
        shutil.rmtree(abandoned, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=".download-", dir=home) as scratch:
        staged = Path(scratch) / "kafka"
        (staged / "jars").mkdir(parents=True)
        _download(Path(scratch) / "repository", staged / "jars", version)
        if root.exists():  # not whole, or we would not be here
            shutil.rmtree(root)
        staged.rename(root)
    found = find_kafka(version)
    if found is None:
        raise LocalKafkaError(f"{root} changed while Kafka was being put there; try again")
    return found


def _download(repository: Path, target: Path, version: str) -> None:
    total = sum(jar.size_bytes for jar in locked_jars(version))
    with (
        Progress(f"Downloading Apache Kafka {version}", total) as progress,
        ThreadPoolExecutor(_CONNECTIONS) as pool,
    ):

        def fetch(jar: Jar) -> None:
            path = fetch_jar(jar, repository)
            path.rename(target / jar.name)
            progress.advance(jar.size_bytes)

        try:
            list(pool.map(fetch, locked_jars(version)))
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise


def fetch_jar(jar: Jar, repository: Path) -> Path:
    """The path of a jar in a directory like Maven's; downloads it if it is missing. Raises
    :class:`LocalKafkaError` if that fails, or if it is not the jar that was locked.
    """
    path = _resolve(jar, repository)
    check_jar(jar, path)
    return path


def _resolve(jar: Jar, repository: Path) -> Path:
    context = _maven(repository)
    group, artifact, version = jar.coordinate.split(":")
    wanted = context.project(group, artifact).at_version(version).artifact()
    for attempt in count(1):
        try:
            return Path(wanted.resolve())
        except OSError as error:  # the network, the repository, and a full disk
            busy = error if isinstance(error, RepositoryBusy) else None
            if attempt >= (_ATTEMPTS_IF_BUSY if busy else _ATTEMPTS) or error.errno is not None:
                raise LocalKafkaError(_cannot_download(jar, error)) from error
            asked_s = min(busy.wait_s, _LONGEST_WAIT_S) if busy else 0.0
            time.sleep(max(asked_s, back_off(attempt, _FIRST_WAIT_S, _LONGEST_WAIT_S)))
            # jgo takes a file that is there for complete, which a broken-off one is not.
            Path(wanted.cached_path).unlink(missing_ok=True)
        except RuntimeError as error:
            raise LocalKafkaError(_cannot_download(jar, error)) from error
    raise AssertionError("unreachable")


def _cannot_download(jar: Jar, error: Exception) -> str:
    source = MavenRepository.from_environment()
    advice = f"check {MIRROR}" if source.is_mirror else f"set {MIRROR} to use a mirror"
    return (
        f"Apache Kafka is not in the cache ({cache_dir()}) and {jar.coordinate} could "
        f"not be downloaded from {source.name}: {error}; it is needed once, afterwards no network "
        f"is; {advice}, or set HEADWATER_BOOTSTRAP_SERVERS to use a Kafka that runs already"
    )


def check_jar(jar: Jar, path: Path) -> None:
    """Raises :class:`LocalKafkaError` when the file is not the jar that was locked."""
    actual = hashlib.sha256(path.read_bytes()).hexdigest()
    if actual != jar.sha256:
        raise LocalKafkaError(
            f"{jar.coordinate} is not the file that was locked: SHA-256 {actual}, expected "
            f"{jar.sha256}; the download was damaged or tampered with, and is not used"
        )


def _maven(repository: Path) -> Any:
    try:
        from jgo.maven import MavenContext, PythonResolver
    except ImportError as error:
        raise LocalKafkaError(f"downloading Kafka needs jgo; {INSTALL_HINT}") from error
    source = MavenRepository.from_environment()
    resolver: Any = PythonResolver()
    resolver.download = source.download  # jgo's own reports every status but 200 as "not found"
    return MavenContext(resolver, repository, remote_repos={"central": source.url}, timeout=30)


def make_lock(repository: Path, version: str = VERSION) -> str:
    """Resolves Kafka's one coordinate anew and returns the text of a lock for it."""
    from dataclasses import replace

    from jgo.parse import Coordinate

    context = _maven(repository)

    def dependency(text: str) -> Any:
        return context.create_dependency(replace(Coordinate.parse(text), scope="compile"))

    roots, below = context.resolver.resolve([dependency(f"{_KAFKA}:{version}")])
    wanted = [*roots, *(each for each in below if each.scope in ("compile", "runtime"))]
    artifacts = [each.artifact for each in wanted] + [dependency(_LOGGER).artifact]
    jars = {f"{a.groupId}:{a.artifactId}:{a.version}": Path(a.resolve()) for a in artifacts}
    return _format_lock(jars.items(), version)


def _format_lock(jars: Iterable[tuple[str, Path]], version: str) -> str:
    lines = [
        "# The jars of Apache Kafka: SHA-256, size in bytes, Maven coordinate.",
        f"# Made by `python -m headwater.local.jars {version}` from {_KAFKA}:{version}",
        f"# and {_LOGGER}; sorted by file name, which is the class path's order.",
    ]
    for coordinate, path in sorted(jars, key=lambda jar: jar[1].name):
        data = path.read_bytes()
        lines.append(f"{hashlib.sha256(data).hexdigest()} {len(data):>8} {coordinate}")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as _scratch:
        sys.stdout.write(make_lock(Path(_scratch), *sys.argv[1:2]))
