"""An exception of the process's own, at any line: a signal's, or for want of memory or stack."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import pytest

import headwater.state
from headwater.errors import ChangeRejected, InvalidState
from headwater.state import patch as patch_module
from headwater.state.drafts.draft import Recorder, StateView
from headwater.state.model import new_document
from headwater.state.patch import (
    APPEND,
    ARRANGE,
    EDIT,
    MEMBERS,
    REMOVE,
    REWRITE,
    SET,
    SPLICE,
    TEXT,
    Op,
    apply_patch,
    decode_patch,
)
from headwater.state.values.codec import canonical, copy_value

CORE = headwater.state.__path__[0]

DOCUMENT = {
    **new_document(),
    "data": {"text": "x" * 100, "gone": 1, "tags": {1, 2}, "list": [1, 2, 3], "map": {"k": 1}},
    "messages": [1, 2, 3, 4],
}

OPS: list[Op] = [
    (SET, ["data", "new"], [1]),
    (SET, ["messages", 0], {"role": "user"}),
    (REMOVE, ["data", "gone"]),
    (REMOVE, ["messages", 1]),
    (APPEND, ["messages"], {"content": "hi"}),
    (SPLICE, ["messages"], 0, 2, [7, 8, 9]),
    (SPLICE, ["data", "list"], 0, 3, []),
    (TEXT, ["data", "text"], "more"),
    (REWRITE, ["data", "text"], 3, 2, "y"),
    (MEMBERS, ["data", "tags"], {1}, {1.0, 3}),
    (ARRANGE, ["messages"], [4, 0]),
    (ARRANGE, ["data"], [4, 0]),
    (SET, ["task"], (1, [2])),
    (EDIT, ["task"], [(APPEND, [1], 3)]),
]


def _program(state: StateView) -> None:
    state.status = "busy"
    state.data["text"] += "more"
    state.data["list"].append(4)
    state.data["list"].insert(0, 0)
    state.data["list"].reverse()
    del state.data["list"][1]
    state.data["tags"].add(3)
    state.data["tags"].remove(1)
    state.data["tags"] |= {5}
    state.data["map"].clear()
    del state.data["gone"]
    state.messages = state.messages[-2:]


class Interrupted(BaseException):
    """What a signal handler might raise."""


def _interrupt(work: Callable[[], object]) -> Iterator[bool]:
    """Run ``work`` again and again, interrupted at its first line in the core, its second, ...

    Yields after each run whether it was interrupted; the last one is not.
    """
    line, interrupted = 0, True
    while interrupted:
        line += 1
        interrupted = False
        countdown = line

        def trace(frame: FrameType, event: str, _: object) -> Any:
            nonlocal countdown, interrupted
            if not frame.f_code.co_filename.startswith(CORE):
                return None
            if event == "line":
                countdown -= 1
                if countdown == 0:
                    interrupted = True
                    raise Interrupted
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            work()
        except Interrupted:
            pass
        finally:
            sys.settrace(before)
        yield interrupted
    assert line > len(OPS)


def test_an_interrupted_patch_changes_nothing() -> None:
    """At whichever line the exception comes, the patch can be applied again, once."""
    document = copy_value(DOCUMENT)
    done = copy_value(DOCUMENT)
    apply_patch(done, OPS)
    for interrupted in _interrupt(lambda: apply_patch(document, OPS)):
        assert canonical(document) == canonical(DOCUMENT if interrupted else done)


@pytest.mark.slow
def test_an_interrupted_draft_can_be_taken_back() -> None:
    """At whichever line the exception comes, the rollback gives the document as it was."""
    document = copy_value(DOCUMENT)
    recorder = Recorder(document, data_format=lambda: 5)
    for _ in _interrupt(lambda: _program(recorder.view)):
        recorder.rollback()
        assert canonical(document) == canonical(DOCUMENT)


@pytest.mark.slow
def test_a_change_that_goes_on_after_an_exception_is_whole_or_refused() -> None:
    """Where the agent's own code catches the exception, its patch has all that its state shows."""
    document = copy_value(DOCUMENT)
    recorder = Recorder(document, data_format=lambda: 5)
    outcomes = set()
    for _ in _interrupt(lambda: _program(recorder.view)):
        recorder.view.step = 99
        try:
            patch = recorder.patch()
        except ChangeRejected:
            outcomes.add("refused")
        else:
            outcomes.add("whole")
            elsewhere = copy_value(DOCUMENT)
            apply_patch(elsewhere, decode_patch(patch))
            assert canonical(elsewhere) == canonical(document)
        recorder.rollback()
        assert canonical(document) == canonical(DOCUMENT)
    assert outcomes == {"refused", "whole"}


def test_a_patch_that_cannot_be_undone_leaves_no_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where even undoing fails, the half-changed document is refused from then on."""
    document = copy_value(DOCUMENT)

    def fail(*_: object) -> None:
        raise MemoryError

    with monkeypatch.context() as patched:
        patched.setattr(patch_module, "roll_back", fail)
        with pytest.raises(MemoryError):
            apply_patch(document, [(SET, ["status"], "busy"), (REMOVE, ["data", "missing"])])
    with pytest.raises(InvalidState, match="recover it again"):
        apply_patch(document, [(SET, ["status"], "busy")])


SHORT_OF_MEMORY = """
import resource
from headwater.log.fold import apply_stored, new_agent
from headwater.state.patch import SET, encode_patch

patch = encode_patch([(SET, ["status"], "busy"), (SET, ["data", "report"], "x" * 8_000_000)])
agent = new_agent("a")
_, most = resource.getrlimit(resource.RLIMIT_AS)
pages = int(open("/proc/self/statm").read().split()[0])
resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + 1_000_000, most))
try:
    apply_stored(agent, patch)
except MemoryError:
    print("short", agent.inapplicable, agent.document["status"])
resource.setrlimit(resource.RLIMIT_AS, (most, most))
apply_stored(agent, patch)
print("enough", agent.inapplicable, agent.document["status"])
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_reader_short_of_memory_skips_no_change() -> None:
    """It raises `MemoryError`, and applies the change once there is memory."""
    done = subprocess.run(
        [sys.executable, "-c", SHORT_OF_MEMORY], capture_output=True, text=True, check=False
    )
    assert done.stdout.splitlines() == ["short 0 new", "enough 0 busy"], done.stderr
