"""Counts the hand-made threads, polling loops, bridges to asyncio and assignable callbacks.

Each of them is a place where a failure, a cancellation or a missing assignment needs its own
handling. `counts.txt` lists the ones that exist, so that a new one is a decision with a reason.
"""

from __future__ import annotations

import ast
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
ALLOWED = ROOT / "tools" / "counts.txt"
FOLDERS = ("src", "streams", "consumers")

REMEDIES = {
    "threads": "use LoopThreads, or ElasticThreads for a single call",
    "polling loops": "use wait_until or pause of threads.py",
    "bridges": "use WakeUp of threads.py",
    "callbacks": "pass it to the constructor",
}

Counts = Counter[tuple[str, str]]
"""By mechanism and path."""


def mechanisms(tree: ast.Module) -> Iterator[str]:
    """The name of a mechanism for each place that makes one by hand."""
    loops = [each for each in ast.walk(tree) if isinstance(each, ast.While | ast.For)]
    repeated = {node for loop in loops for node in ast.walk(loop)}
    for node in ast.walk(tree):
        called = ast.unparse(node.func) if isinstance(node, ast.Call) else ""
        if called.removeprefix("threading.") in ("Thread", "Timer"):
            yield "threads"
        elif called in ("time.sleep", "sleep") and node in repeated:
            yield "polling loops"
        elif called == "asyncio.Event":
            yield "bridges"
        elif _is_assignable_callback(node):
            yield "callbacks"


def _is_assignable_callback(node: ast.AST) -> bool:
    """Whether it defines a public attribute that is annotated as a function, or is a lambda."""
    match node:
        case ast.AnnAssign(ast.Attribute(ast.Name("self"), name), annotation):
            return name[0] != "_" and ast.unparse(annotation).startswith("Callable")
        case ast.Assign([ast.Attribute(ast.Name("self"), name)], ast.Lambda()):
            return name[0] != "_"
    return False


def counted(sources: dict[str, str]) -> Counts:
    """The counts of modules, which are given by their paths."""
    return Counter(
        (name, path) for path, text in sources.items() for name in mechanisms(ast.parse(text))
    )


def allowed(text: str) -> Counts:
    """Parse `counts.txt`: a `[mechanism]`, and then lines of a count, a path and a reason."""
    counts, name = Counts(), ""
    for line in text.splitlines():
        if line.startswith("["):
            name = line.strip("[]")
        elif line and not line.startswith("#"):
            count, path, *_ = line.split()
            counts[name, path] = int(count)
    return counts


def problems(found: Counts, listed: Counts) -> Iterator[str]:
    """A complaint for each count that has risen, or has fallen and would leave room for a rise."""
    for name, path in sorted(listed - found):
        yield f"{path}: has only {found[name, path]} {name} now: update tools/counts.txt"
    for name, path in sorted(found - listed):
        yield (
            f"{path}: has {found[name, path]} {name}, and tools/counts.txt allows "
            f"{listed[name, path]}: {REMEDIES[name]}, or add it there with the reason"
        )


def checkout() -> dict[str, str]:
    """The source of each module of the product, by its path."""
    paths = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): path.read_text() for path in paths}


if __name__ == "__main__":
    complaints = list(problems(counted(checkout()), allowed(ALLOWED.read_text())))
    print(*complaints, sep="\n", end="\n" if complaints else "")
    sys.exit(1 if complaints else 0)
