"""An import hook that puts a call before each statement of the project's functions.

There the scheduler may preempt the thread, a signal's handler may raise, and a process may die.
The files stay as they are.
"""

from __future__ import annotations

import ast
import importlib.machinery
import importlib.util
import marshal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

Edit = Callable[[str], str]
_OWN_SOURCE = Path(__file__).read_text(encoding="utf-8")


class _Steps(ast.NodeTransformer):
    """Inserts the calls."""

    def __init__(self) -> None:
        self._depth = 0

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        return self._function(node)

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> ast.AST:
        return self._function(node)

    def _function(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> ast.AST:
        self._depth += 1
        super().generic_visit(node)
        self._depth -= 1
        has_docstring = ast.get_docstring(node, clean=False) is not None
        node.body[has_docstring:] = _with_steps(node.body[has_docstring:])
        return node

    def generic_visit(self, node: ast.AST) -> ast.AST:
        super().generic_visit(node)
        if self._depth and not isinstance(node, ast.ClassDef | ast.Lambda | ast.IfExp):
            for name in ("body", "orelse", "finalbody"):
                if body := getattr(node, name, None):
                    setattr(node, name, _with_steps(body))
        return node


def _with_steps(body: list[ast.stmt]) -> list[ast.stmt]:
    found: list[ast.stmt] = []
    for statement in body:
        if not (isinstance(statement, ast.Global | ast.Nonlocal) or _prints(statement)):
            step = ast.Expr(ast.Call(ast.Name("__step__", ast.Load()), [], []))
            found.append(ast.fix_missing_locations(ast.copy_location(step, statement)))
        found.append(statement)
    return found


def _prints(statement: ast.stmt) -> bool:
    """Whether it is a call of print(), added to look closer: it must not change the execution."""
    call = statement.value if isinstance(statement, ast.Expr) else None
    return (
        isinstance(call, ast.Call) and isinstance(call.func, ast.Name) and call.func.id == "print"
    )


class _Loader(SourceFileLoader):
    edit: Edit | None = None
    steps = True

    def get_code(self, fullname: str) -> CodeType:
        path = self.get_filename(fullname)
        source = Path(path).read_text(encoding="utf-8")
        if self.edit is not None:
            return self._compile(self.edit(source), path)
        # Instrumenting the project takes longer than most runs.
        cache = importlib.util.cache_from_source(path, optimization="steps")
        key = importlib.util.source_hash(f"{_OWN_SOURCE}{path}{source}".encode())
        with suppress(OSError):
            if (data := self.get_data(cache)).startswith(key):
                return marshal.loads(data[len(key) :])
        code = self._compile(source, path)
        self.set_data(cache, key + marshal.dumps(code))
        return code

    def _compile(self, source: str, path: str) -> CodeType:
        tree = ast.parse(source, path)
        if self.steps:
            tree = _Steps().visit(tree)
        code: CodeType = compile(tree, path, "exec", dont_inherit=True)
        return code


class Finder:
    """For sys.meta_path: instruments modules below ``packages``, except those in ``pure``, and
    edits the source of some.
    """

    def __init__(
        self, packages: Sequence[str], pure: Sequence[str], edits: Mapping[str, Edit]
    ) -> None:
        self._packages, self._pure, self._edits = tuple(packages), tuple(pure), edits

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Python's own answer, with another loader."""
        edit = self._edits.get(name)
        steps = name.startswith(self._packages) and not name.startswith(self._pure)
        if edit is None and not steps:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            spec.loader = _Loader(spec.loader.name, spec.loader.path)
            spec.loader.edit, spec.loader.steps = edit, steps
        return spec


def install(
    packages: Sequence[str], pure: Sequence[str] = (), edits: Mapping[str, Edit] | None = None
) -> None:
    """Before these packages are imported. ``edits`` change the source of the modules named."""
    finder: Any = Finder(packages, pure, edits or {})
    sys.meta_path.insert(0, finder)
