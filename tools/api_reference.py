"""Writes `docs/api.md` from signatures and docstrings; with `--check`, fails if it is stale."""

import ast
import inspect
import re
import sys
from collections.abc import Iterator
from copy import deepcopy
from datetime import timedelta
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

import headwater

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs" / "api.md"
WIDTH = 100

INTRODUCTION = """\
# API reference

Generated from docstrings by `./dev fmt`. Start with the [tutorial](tutorial.md);
[configuration](configuration.md) has the settings, and the [values](configuration.md#values) that
`DurationLike`, `LevelLike`, `IdLike` and `Moment` stand for.

`async with headwater.connect()` gives a `headwater.AsyncClient`, whose agents are of the class
`headwater.AsyncSession`. They have the members of `Client` and `Session`; a comment marks the
calls that need `await` or `async for` there."""

SECTIONS = {
    "Connections": "connect Connection Client Config Level ReadOptions checkpoint_on_signals",
    "Agents": "Session Change StateView AgentState StoredObject plain Migrations",
    "Functions": "function FunctionContext Saga Cancelled",
    "Hosted agents": "HostedAgent host EmbeddedNode",
    "Waits and messages": "Wait Done Failed Inbox Message Schedule Source SourceRecord",
    "Watches": "WatchedState Update WatchOutcome",
    "HTTP": "app Exposed Caller WebAction WebLimits bearer owner_of",
    "Effects": "EffectLedger Effect RecordedEffect current_agent",
    "Limits": "Limit RetryAfter",
    "Transactions and shared states": "Transaction SharedState Resolution",
    "Results": "ReadResult Recovered Opened Settled Checkpoint Emergency Restored "
    "Difference SnapshotInfo Prediction FleetPrediction Rehearsed Repaired Reconstructed Route",
    "Storage": "open_states StateStore open_tier Tier TierEntry",
    "Testing": "Harness crash_at_every_point LocalKafka kafka_or_existing check "
    "read_history ConsistencyVerdict",
}
PACKAGES = ("", ".states", ".tiers", ".local", ".checking", ".testing", ".web")
"""Where users import from, below `headwater`."""
APPS = (".consumers.strategies", ".consumers.detectors")

INTERNAL = {
    "AgentState": "from_document to_document",
    "Client": "client lease",
    "Migrations": "apply needed upgraded upgraded_or_failed",
    "RecordedEffect": "entry of",
    "Recovered": "agent head types",
    "Route": "decode encode from_record to_message to_record",
    "Settled": "of",
}
"""Members and keywords that only Headwater uses, beside what a class's async twin lacks."""

FORMER = {
    "Client.get": "upgrade",
    "Config": "max_change_bytes",
    "LocalKafka.start_node": "node",
    "Restored": "by_reference",
    "Session.change": "wait",
    "Session.checkpoint": "wait",
    "Session.replace": "wait",
}
CONSTRUCTED = ("Exposed", "Harness", "LocalKafka", "Wait")
"""Classes whose `__init__` users call."""

ADAPTERS = {
    "langgraph.HeadwaterSaver": "__init__ setup threads agent_id get_transcript copy_thread prune "
    "delete_for_runs delete_thread",
    "langgraph.copy_threads": "",
    "langgraph.acopy_threads": "",
    "langgraph.HostedGraph": "*",
    "langchain.HeadwaterMiddleware": "__init__",
    "openai_agents.HeadwaterSession": "__init__ get_items add_items pop_item clear_session",
    "openai_agents.DurableModel": "__init__",
    "openai_agents.durable_tool": "",
    "pydantic_ai.HeadwaterDurability": "__init__",
    "pydantic_ai.HeadwaterConversationStore": "__init__ agent_id",
}
"""Below `headwater.ext`, each with the members that users call; `*` is all public ones."""

STRATEGIES = {
    "Strategy": "*",
    "StrategyResult": "*",
    "RecoveryItem": "*",
    "FailureEvent": "*",
    "FailureType": "*",
    "Severity": "*",
    "RecoveryContext": "client lease_s cleared check step begun note measure must_finish "
    "require_acknowledgement escalate sleep wait_for wait_for_person command send ask",
    "FleetView": "nodes processes instances route routes metric outcome escalations",
    "AgentReplies": "",
    "HandedOver": "",
}
DETECTORS = {
    "Detector": "*",
    "Finding": "type component mark description first_symptom_at context severity subject",
}
PARSED = (
    "consumers/detectors/detector.py",
    *("src/headwater/ext/**/*.py", "consumers/strategies/*.py"),
    *("src/headwater/fleet/commands.py", "src/headwater/fleet/records.py"),
)
"""Where these are defined. The files are not imported, since the frameworks take seconds."""

ADAPTERS_INTRODUCTION = """\
Each needs its [extra](installation.md). The guides are [LangGraph](langgraph.md),
[hosted graphs](langgraph-hosted.md), [LangChain](langchain.md),
[OpenAI Agents SDK](openai-agents.md) and [Pydantic AI](pydantic-ai.md). Methods that only a
framework calls are left out."""

STRATEGIES_INTRODUCTION = """\
For [recoveries](recovery.md#strategies-of-your-own) of your own. Import these from
`headwater.consumers.strategies`. A strategy is given a `FailureEvent` and a `RecoveryContext`,
whose `fleet` is a `FleetView`."""

DETECTORS_INTRODUCTION = """\
For a [new detector](detection.md#adding-a-detector). Import these from
`headwater.consumers.detectors`."""


@cache
def known() -> dict[str, tuple[str, Any]]:
    """By name, the module to import from and the value. The shortest public path wins."""
    public = {}
    for package in reversed(PACKAGES):
        module = import_module(f"headwater{package}")
        names = getattr(module, "__all__", None) or definitions(module)
        names = [name for name in names if name in dir(module)] if not package else names
        public |= {name: (module.__name__, getattr(module, name)) for name in names}
    classes = {
        name: (path, value)
        for path, module in sorted(sys.modules.items())
        if path.startswith("headwater.")
        for name, value in vars(module).items()
        if inspect.isclass(value) and value.__module__ == path
    }
    return classes | public


@cache
def definitions(module: ModuleType) -> dict[str, Any]:
    """The syntax trees of a module's classes and functions."""
    body = ast.parse(inspect.getsource(module)).body
    return {each.name: each for each in body if isinstance(each, ast.ClassDef | ast.FunctionDef)}


def tree_of(value: Any) -> Any:
    """The syntax tree of a class or function."""
    return definitions(sys.modules[value.__module__])[value.__name__]


@cache
def parsed() -> dict[str, Any]:
    """The syntax trees of the classes and functions in `PARSED`."""
    files = [file for pattern in PARSED for file in sorted(ROOT.glob(pattern))]
    nodes = (node for file in files for node in ast.parse(file.read_bytes()).body)
    return {node.name: node for node in nodes if hasattr(node, "name")}


def members(cls: type) -> dict[str, tuple[ast.stmt, str]]:
    """Definition and docstring of each method and field, inherited ones included."""
    bases = [base for base in reversed(cls.__mro__) if base.__module__.startswith("headwater")]
    return {name: each for base in bases for name, each in members_in(tree_of(base)).items()}


def members_in(tree: ast.ClassDef) -> dict[str, tuple[ast.stmt, str]]:
    """Definition and docstring of each method and field in the body of a class."""
    found = {}
    for node, following in pairwise([*tree.body, ast.Pass()]):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                if f"{name}.setter" not in map(ast.unparse, node.decorator_list):
                    found[name] = node, ast.get_docstring(node) or ""
            case ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]):
                found[name] = node, ast.get_docstring(ast.Module([following], [])) or ""
    return found


def hidden(name: str) -> list[str]:
    """The members of a class, or the keywords of a method, that the page leaves out."""
    return f"{INTERNAL.get(name, '')} {FORMER.get(name, '')}".split()


def markdown(docstring: str) -> str:
    """A docstring's reStructuredText as Markdown."""
    text = re.sub(r":\w+:`~[\w.]+\.(\w+)`", r"`\1`", docstring)
    text = re.sub(r":\w+:(?=`)", "", text).replace("``", "`")
    text = re.sub(r"^=+ +=+\n(.*?)\n=+ +=+$", table_as_list, text, flags=re.MULTILINE | re.DOTALL)
    return text.replace("\n::\n\n", "\n").replace("::\n", ":\n")


def table_as_list(table: re.Match[str]) -> str:
    """The rows of a table with two columns."""
    return re.sub(r"(?m)^(.+?) {2,}", r"- \1: ", table[1])


def parameters(name: str, node: ast.FunctionDef, function: Any) -> str:
    """Without `self` and hidden keywords; default durations as values, not as constants' names."""
    args = deepcopy(node.args)
    keywords = zip(args.kwonlyargs, args.kw_defaults, strict=True)
    shown = {arg: default for arg, default in keywords if arg.arg not in hidden(name)}
    for arg in shown if function else ():
        value = inspect.signature(function).parameters[arg.arg].default
        if isinstance(value, timedelta):
            shown[arg] = ast.Name(f"timedelta(seconds={value.total_seconds():g})")
    args.kwonlyargs, args.kw_defaults = list(shown), list(shown.values())
    text = re.sub(r"^(self|cls)(, /)?(, |$)", "", ast.unparse(args))
    return re.sub(r"(?<!seconds)=", " = ", text)


def signature(name: str, node: ast.FunctionDef, function: Any, note: str = "") -> str:
    """A code block with the call."""
    call = name.removesuffix(".__init__").rpartition(".")[2]
    text, result = parameters(name, node, function), ast.unparse(node.returns)
    if "contextmanager" in map(ast.unparse, node.decorator_list):
        result = result.replace("Iterator", "ContextManager", 1)
    end = ")" if node.name == "__init__" else f") -> {result}{note}"
    if len(call + text + end) >= WIDTH:
        text = "\n    " + re.sub(r", (?=\w+:|[*/])", ",\n    ", text) + ",\n"
    return f"```text\n{call}({text}{end}\n```"


def async_note(twin: ast.stmt | None) -> str:
    """How the same method is called with asyncio."""
    if isinstance(twin, ast.AsyncFunctionDef) and not twin.decorator_list:
        return "  # await"
    if isinstance(twin, ast.FunctionDef) and "AsyncIterator" in ast.unparse(twin.returns):
        return "  # async for"
    if isinstance(twin, ast.FunctionDef) and re.match(
        "_Later|Awaitable", ast.unparse(twin.returns)
    ):
        return "  # await"
    return ""


def is_method(node: ast.stmt) -> bool:
    """Whether a member is called, and not read."""
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not any(
        ast.unparse(each).endswith("property") for each in node.decorator_list
    )


def attribute(name: str, node: ast.stmt, docstring: str) -> str:
    """The list item of a field or property."""
    if annotation := getattr(node, "annotation", None) or getattr(node, "returns", None):
        name += ": " + re.sub(r"^(?:ClassVar|_Field)\[(.*)\]$", r"\1", ast.unparse(annotation))
    return f"- `{name}` {' '.join(markdown(docstring).split())}".rstrip()


def describe_members(name: str, cls: type) -> Iterator[str]:
    """The paragraphs of a class's attributes, then those of its methods."""
    own = members(cls)
    twins = members(known().get(f"Async{name}", ("", cls))[1])
    special = ("__call__", "__init__") if name in CONSTRUCTED else ("__call__",)
    public = [each for each in twins if each in special or not each.startswith("_")]
    shown = {each: own.get(each, twins[each]) for each in public if each not in hidden(name)}
    yield "\n".join(
        attribute(each, *shown[each]) for each in shown if not is_method(shown[each][0])
    )
    for each, (node, docstring) in shown.items():
        if is_method(node):
            yield f"#### `{name}.{each}`"
            yield signature(f"{name}.{each}", node, getattr(cls, each), async_note(twins[each][0]))
            yield markdown(docstring)


def describe(name: str) -> Iterator[str]:
    """The paragraphs of a class or function."""
    path, value = known()[name]
    exported = path.removeprefix("headwater") in PACKAGES
    yield f"### `{path}.{name}`" if exported else f"### `{name}`\n\nIn `{path}`."
    if not inspect.isclass(value):
        yield signature(name, tree_of(value), value)
    yield markdown(ast.get_docstring(tree_of(value)) or "")
    if inspect.isclass(value):
        yield from describe_members(name, value)


def describe_parsed(path: str, wanted: str) -> Iterator[str]:
    """The paragraphs of a class or function of `PARSED`, with the wanted members."""
    name = path.rpartition(".")[2]
    tree = parsed()[name]
    yield f"### `{path}`"
    own = members_in(tree) if isinstance(tree, ast.ClassDef) else {}
    names = [each for each in own if not each.startswith("_")] if wanted == "*" else wanted.split()
    if "__init__" in names:
        names.remove("__init__")
        yield signature(f"{name}.__init__", own["__init__"][0], None)
    elif is_method(tree):
        yield signature(name, tree, None, async_note(tree))
    yield markdown(ast.get_docstring(tree) or "")
    yield "\n".join(attribute(each, *own[each]) for each in names if not is_method(own[each][0]))
    for each in names:
        node, docstring = own[each]
        if is_method(node):
            note = f"  # or await a{each}" if f"a{each}" in own else async_note(node)
            yield f"#### `{name}.{each}`"
            yield signature(f"{name}.{each}", node, None, note)
            yield markdown(docstring)


def other_names() -> Iterator[str]:
    """A list item for each exported name without a heading or a place among the errors."""
    described = {*" ".join(SECTIONS.values()).split(), *STRATEGIES, *DETECTORS}
    described |= set(re.findall(r"\w+", inspect.getdoc(headwater.errors)))
    for package in (*PACKAGES, *APPS):
        module = import_module(f"headwater{package}")
        names = set(getattr(module, "__all__", ())) & set(dir(module))
        for name in sorted(names - described):
            yield f"- `{module.__name__}.{name}` {summary(name, getattr(module, name))}".rstrip()


def summary(name: str, value: Any) -> str:
    """The first sentence about a name."""
    if isinstance(value, Enum):
        return f"The same as `{type(value).__name__}.{value.name}`."
    if inspect.isclass(value) or inspect.isfunction(value):
        text = inspect.getdoc(value) if value.__name__ == name else f"Now ``{value.__name__}``."
    else:
        modules = [m for path, m in sorted(sys.modules.items()) if path.startswith("headwater.")]
        sources = [inspect.getsource(m) for m in modules if vars(m).get(name) is value]
        text = max(members_in(ast.parse(each)).get(name, (None, ""))[1] for each in sources)
    return re.split(r"(?<=\.) (?=[A-Z`])", " ".join(markdown(text).split()))[0]


def paragraphs() -> Iterator[str]:
    """The page, with some empty paragraphs."""
    yield INTRODUCTION
    titles = [*SECTIONS, "Adapters", "Strategies", "Detectors", "Errors", "Other names"]
    yield "\n".join(f"- [{title}](#{title.lower().replace(' ', '-')})" for title in titles)
    for title, names in SECTIONS.items():
        yield f"## {title}"
        for name in names.split():
            yield from describe(name)
    yield from ("## Adapters", ADAPTERS_INTRODUCTION)
    for path, wanted in ADAPTERS.items():
        yield from describe_parsed(f"headwater.ext.{path}", wanted)
    yield from ("## Strategies", STRATEGIES_INTRODUCTION)
    for name, wanted in STRATEGIES.items():
        yield from describe_parsed(name, wanted)
    yield from ("## Detectors", DETECTORS_INTRODUCTION)
    for name, wanted in DETECTORS.items():
        yield from describe_parsed(name, wanted)
    yield "## Errors"
    yield "Import them from `headwater`. [What to do](agents.md#errors-and-what-to-do)."
    yield markdown(inspect.getdoc(headwater.errors))
    yield from ("## Other names", "\n".join(other_names()))


def main(arguments: list[str], page: Path = PAGE) -> str | None:
    """Write or check the page; returns the problem, if there is one."""
    text = "\n\n".join(filter(None, paragraphs())) + "\n"
    if "--check" not in arguments:
        page.write_text(text, encoding="utf-8")
    elif not page.exists() or page.read_text(encoding="utf-8") != text:
        return f"{page.name} does not match the docstrings: run ./dev fmt"
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
