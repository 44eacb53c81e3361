"""Shadow agents: copies of real agents whose steps only append numbers to their state.

They run on the drill's own nodes. A request, which is a file in the drill's directory, makes an
agent's next step fail in a certain way.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
import threading
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar

from headwater.concurrency.loops import LoopThreads, Restart
from headwater.drill.step_log import BEGUN, DONE, StepLog
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.node.hosted import HostedAgent
from headwater.producer.sessions.session import Session
from headwater.producer.steps.cycle import Wait
from headwater.state.ids import prefixed_id
from headwater.state.model import Document
from headwater.state.runtime.entries import is_reserved

DIRECTORY = "HEADWATER_DRILL_DIRECTORY"
DISK = "HEADWATER_DRILL_DISK"
KIND = "headwater.drill.shadow_agent:ShadowAgent"
FIELD = "headwater.drill"
"""The field of a shadow's data with the numbers of its steps."""

SPOIL = "spoil"
"""Request: change to a status that the transitions do not allow."""
FILL = "fill"
"""Request: fill the disk of the node, until :func:`free_disk`."""
SLEEP = "sleep"
"""Request: wait for a message."""

SHADOW_PREFIX = "drill."
_DRILLED, _SPOILT = "drilled", "spoilt"
_FREE = "free-disk"
_BLOCK = b"\0" * (1 << 18)
_POLL_S = 0.1


def shadow_id(drill_id: str, agent_id: str) -> str:
    """The id of an agent's shadow in a drill."""
    return prefixed_id(f"{SHADOW_PREFIX}{drill_id}.", agent_id)


def is_shadow(agent_id: str) -> bool:
    """Whether an agent is a shadow."""
    return re.match(rf"{re.escape(SHADOW_PREFIX)}[0-9a-f]+\.", agent_id) is not None


def shadow_content(original: Document) -> dict[str, Any]:
    """The fields that a shadow takes from a state, in their stored forms. Headwater's own entries
    get other keys: they keep their size, but a node does not act on them.
    """
    content = {name: original[name] for name in ("task", "messages", "execution_history")}
    content["data"] = {key: each for key, each in original["data"].items() if key != FIELD}
    for name in ("tool_contexts", "metadata"):
        content[name] = {
            f"original.{key}" if is_reserved((name, key)) else key: each
            for key, each in original[name].items()
        }
    return content


def request_fault(directory: Path, agent_id: str, what: str) -> None:
    """Request a fault in a shadow's next step."""
    path = _order(directory, agent_id)
    partial = path.with_suffix(".partial")
    partial.write_text(what, encoding="utf-8")
    partial.replace(path)


def _order(directory: Path, agent_id: str) -> Path:
    # Agent ids may contain characters that file names cannot.
    return directory / f"{sha256(agent_id.encode()).hexdigest()}.order"


class ShadowAgent(HostedAgent):
    """Appends a number to its state with each step, and logs it outside of Kafka."""

    kind = SHADOW_KIND
    pause = timedelta(milliseconds=100)
    deadline = timedelta(seconds=30)
    transitions: ClassVar[dict[str, list[str]]] = {_DRILLED: [_DRILLED]}

    _notebook: ClassVar[StepLog | None] = None

    def step(self, agent: Session) -> Wait | None:
        """Append the next number."""
        directory = Path(os.environ[DIRECTORY])
        if ShadowAgent._notebook is None:
            ShadowAgent._notebook = StepLog(directory, os.environ["HEADWATER_NODE_ID"])
        what, book = _take_request(directory, agent.agent_id), ShadowAgent._notebook
        number = len(agent.state.data.get(FIELD, ())) + 1
        book.note(BEGUN, agent.agent_id, number)
        if what == FILL:
            _fill(directory, Path(os.environ[DISK]))
        with agent.change() as state:
            if number == 1:
                state.data[FIELD] = []
            state.data[FIELD].append(number)
            state.status = _SPOILT if what == SPOIL else _DRILLED
        book.note(DONE, agent.agent_id, number)
        return Wait() if what == SLEEP else None


def _take_request(directory: Path, agent_id: str) -> str:
    path = _order(directory, agent_id)
    try:
        what = path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""
    path.unlink(missing_ok=True)
    return what


def free_disk(directory: Path) -> None:
    """Request that the disk is freed."""
    (directory / _FREE).touch()


def _fill(directory: Path, disk: Path) -> None:
    # A file without a name is deleted when the process ends.
    file = tempfile.TemporaryFile(dir=disk, buffering=0)  # noqa: SIM115 - see below
    with contextlib.suppress(OSError):
        while True:
            file.write(_BLOCK)

    def hold(stop: threading.Event) -> None:
        while not (directory / _FREE).exists():
            stop.wait(_POLL_S)

    LoopThreads(prefix="drill-").start("full-disk", hold, Restart(), file.close)
