"""Derives the partitions in worker processes, or without any in this one.

A worker only reads from Kafka. It stages its records in a file that it has inherited, and only the
holder of the rebuild's lock writes them. So a worker that outlives the lock or its parent can
change nothing.
"""

from __future__ import annotations

import logging
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from logging.handlers import QueueHandler
from multiprocessing.connection import Connection, Pipe, wait
from typing import cast

from headwater.backup.archive import Archive
from headwater.concurrency.locks import SafeLock
from headwater.config import Config
from headwater.errors import ConfigError, HeadwaterError, Unavailable
from headwater.process.supervise import ChildProcesses

from .derivation import DerivedPartition, TableDerivation
from .installation import Installation
from .sources import BackupSearch, backup_of
from .staged_log import StagingFile, staging_file

_PROGRAM = f"import sys, {__name__} as workers; workers.serve(int(sys.argv[1]))"
"""Unlike ``multiprocessing``, this does not import the caller's ``__main__`` again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Order:
    """Tells a worker to derive ``partition`` into ``file``. ``forks`` and ``was_interrupted`` are
    those of the parent's `Installation`, which may differ from the stored ones by now.
    """

    partition: int
    file: StagingFile
    backup: BackupSearch | None
    forks: set[tuple[int, ...]]
    was_interrupted: bool


class Workers:
    """The processes of one rebuild. Each has a connection, and the file at the same index."""

    def __init__(self, connections: list[Connection], files: list[StagingFile]) -> None:
        self._connections, self._files = connections, files

    def derive(
        self,
        target: Installation,
        archive: Archive | None,
        search: BackupSearch,
        advance: Callable[[str], None],
    ) -> list[DerivedPartition]:
        """Derive all partitions. A worker opens ``archive`` by ``search``. This discards the staged
        records of an earlier call.
        """
        for file in self._files:
            file.clear()
        if not self._connections:
            derivation = TableDerivation(target, archive, self._files[0], advance)
            return [derivation.derive(number) for number in range(target.partitions)]
        numbers, busy, parts = iter(range(target.partitions)), set[Connection](), []

        def assign(worker: Connection) -> None:
            busy.discard(worker)
            if (number := next(numbers, None)) is not None:
                order = _Order(
                    partition=number,
                    file=self._files[self._connections.index(worker)],
                    backup=None if archive is None else search,
                    forks=target.forks,
                    was_interrupted=target.was_interrupted,
                )
                with _expecting_worker():
                    worker.send(order)
                busy.add(worker)

        for worker in self._connections:
            assign(worker)
        while busy:
            for worker in cast("list[Connection]", wait(busy)):
                if (part := _receive(worker, advance)) is not None:
                    parts.append(part)
                    assign(worker)
        return sorted(parts, key=lambda part: part.staged.number)


def _receive(worker: Connection, advance: Callable[[str], None]) -> DerivedPartition | None:
    """Handle a worker's next message, and return it if it is the result."""
    with _expecting_worker():
        message = worker.recv()
    match message:
        case DerivedPartition():
            return message
        case HeadwaterError():
            raise message
        case logging.LogRecord():
            if (logger := logging.getLogger(message.name)).isEnabledFor(message.levelno):
                logger.handle(message)
        case _:
            advance(message)
    return None


@contextmanager
def _expecting_worker() -> Iterator[None]:
    try:
        yield
    except (EOFError, OSError) as error:
        raise Unavailable(
            "a worker of the rebuild has died; run the command again, and if memory is short, "
            "with --workers 1"
        ) from error


@contextmanager
def started_workers(config: Config, count: int) -> Iterator[Workers]:
    """``count`` processes, which are killed when the block or this process ends. With a count of 1,
    this process does the work.
    """
    if count < 1:
        raise ConfigError(f"workers must be at least 1, not {count}")
    with ExitStack() as stack:
        files = [stack.enter_context(staging_file(config)) for _ in range(count)]
        if count == 1:
            yield Workers([], files)
            return
        settings = _pickled_settings(config)
        pipes = [[stack.enter_context(end) for end in Pipe()] for _ in files]
        processes = stack.enter_context(ChildProcesses(None))
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))}
        for number, (file, (ours, theirs)) in enumerate(zip(files, pipes, strict=True)):
            command = [sys.executable, "-P", "-c", _PROGRAM, str(theirs.fileno())]
            inherited = theirs.fileno(), file.descriptor
            processes.spawn(f"rebuild worker {number}", command, environment, pass_fds=inherited)
            theirs.close()
            with _expecting_worker():
                ours.send_bytes(settings)
        yield Workers([ours for ours, _ in pipes], files)


def _pickled_settings(config: Config) -> bytes:
    try:
        return pickle.dumps((config, logging.getLogger("headwater").getEffectiveLevel()))
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"the settings cannot be sent to a worker process ({error}); pass workers=1"
        ) from error


class _Reporter(QueueHandler):
    """Sends a worker's messages and log records to its parent. Thread-safe."""

    def __init__(self, parent: Connection) -> None:
        logging.Handler.__init__(self)
        self._parent, self._sending = parent, SafeLock()

    def enqueue(self, record: object) -> None:
        with self._sending:
            self._parent.send(record)


def serve(descriptor: int) -> None:
    """A worker's main function: derives partitions until its connection to the parent ends."""
    parent = Connection(descriptor)
    reporter = _Reporter(parent)
    with suppress(EOFError, ConnectionError):
        config, level = parent.recv()
        logging.basicConfig(level=level, format="%(message)s", handlers=[reporter])
        try:
            _follow_orders(config, parent, reporter.enqueue)
        except HeadwaterError as error:
            reporter.enqueue(error)


def _follow_orders(config: Config, parent: Connection, send: Callable[[object], None]) -> None:
    order: _Order = parent.recv()  # the topics are read only once the parent has the lock
    with ExitStack() as stack:
        target = stack.enter_context(closing(Installation(config)))
        archive = stack.enter_context(backup_of(config, order.backup)) if order.backup else None
        while True:
            target.forks, target.was_interrupted = order.forks, order.was_interrupted
            send(TableDerivation(target, archive, order.file, send).derive(order.partition))
            order = parent.recv()
