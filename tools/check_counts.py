"""Compares each function's decisions, and the hand-made mechanisms, with `counts.txt`.

A decision is a branch that a reader must follow. The mechanisms are threads, polling loops, bridges
to asyncio and assignable callbacks. In each of them, a failure, a cancellation or a missing
assignment needs its own handling.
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

BRANCHES = (ast.If, ast.IfExp, ast.While, ast.For, ast.AsyncFor, ast.ExceptHandler, ast.match_case)
CROWDED = 20
"""A function with so many decisions must be listed."""
IN_FUNCTION = "decisions in one function"

REMEDIES = {
    IN_FUNCTION: "split the function",
    "threads": "use LoopThreads, or ElasticThreads for a single call",
    "polling loops": "use wait_until or pause of threads.py",
    "bridges": "use WakeUp of threads.py",
    "callbacks": "pass it to the constructor",
}

Counts = Counter[tuple[str, str]]
"""By section of `counts.txt`, and by the path of a module or a function."""


def decisions(tree: ast.AST) -> int:
    """The number of branches, loops, clauses of comprehensions, `and` and `or` in some code."""
    count = 0
    for node in ast.walk(tree):
        if isinstance(node, BRANCHES):
            count += 1
        elif isinstance(node, ast.comprehension):
            count += 1 + len(node.ifs)
        elif isinstance(node, ast.BoolOp):
            count += len(node.values) - 1
    return count


def functions(tree: ast.AST, prefix: str = "") -> Iterator[tuple[str, ast.AST]]:
    """Each function with its dotted name, including methods and nested functions."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, node
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield from functions(node, f"{prefix}{node.name}.")
        else:
            yield from functions(node, prefix)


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
    counts = Counts()
    for path, text in sources.items():
        tree = ast.parse(text)
        counts.update((name, path) for name in mechanisms(tree))
        for name, function in functions(tree):
            if (count := decisions(function)) >= CROWDED:
                counts[IN_FUNCTION, f"{path}::{name}"] += count
    return counts


def allowed(text: str) -> Counts:
    """Parse `counts.txt`: a `[section]`, and then lines of a count, a path and a reason."""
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
        if name == IN_FUNCTION and not found[name, path]:
            yield f"{path}: no longer has {CROWDED} decisions: remove it from tools/counts.txt"
        else:
            yield f"{path}: has only {found[name, path]} {name} now: update tools/counts.txt"
    for name, path in sorted(found - listed):
        limit = listed.get((name, path), CROWDED - 1 if name == IN_FUNCTION else 0)
        yield (
            f"{path}: has {found[name, path]} {name}, and tools/counts.txt allows {limit}: "
            f"{REMEDIES[name]}, or list the new count there under [{name}]"
        )


def checkout() -> dict[str, str]:
    """The source of each module of the product, by its path."""
    paths = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): path.read_text() for path in paths}


if __name__ == "__main__":
    complaints = list(problems(counted(checkout()), allowed(ALLOWED.read_text())))
    print(*complaints, sep="\n", end="\n" if complaints else "")
    sys.exit(1 if complaints else 0)
