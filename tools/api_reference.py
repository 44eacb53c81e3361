"""Writes `docs/api.md` from signatures and docstrings; with `--check`, fails if it is stale."""

import ast
import inspect
import re
import sys
from collections.abc import Iterator
from copy import deepcopy
from datetime import timedelta
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import headwater

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs" / "api.md"

INTRODUCTION = """\
# API reference

`./dev fmt` generates this page from the docstrings. Python's `help()` also shows the types of
arguments, and it says more about each entry that is marked with †.

`hw` is a `Client`, `ctx` a `FunctionContext`, `agent` a `Session`, `state` a `StateView`, and `tx`
a `Transaction`. With asyncio, a call needs `await` or `async for` where its entry says so."""

TASKS = {
    "Write a loop": "loop",
    "Write a function": "function FunctionContext Saga Cancelled Failed | AGAIN Again "
    "AsyncFunctionContext",
    "Run a node": "host | EmbeddedNode",
    "Connect": "connect .close | Connection Client AsyncClient .node_id Config Config.load",
    "Start agents and get results": ".start .result .status .cancel .stop | LifeStatus",
    "Send messages": ".send .call .stop_turn .inbox .redeliver | Message",
    "Find agents": ".agents | .labels .set_labels .locate .routes Route",
    "Read and watch states": ".get ReadOptions .watch plain | .token Level ReadResult AgentState "
    "StoredObject WatchedState Update WatchOutcome | STRONG BOUNDED CAUSAL EVENTUAL WEAK",
    "Follow all agents": ".states | StateItem",
    "Serve HTTP": "app Exposed Caller WebAction WebLimits bearer owner_of",
    "Test agents": "Harness crash_at_every_point | SentRecord",
    "Change your code": "Migrations | .rehearse Rehearsed | RecordedEvent",
    "Schedule and limit work": ".schedule Limit RetryAfter Source | .schedules .pause_schedule "
    ".resume_schedule .delete_schedule Schedule SourceRecord",
    "Share state and use transactions": ".shared SharedState Transaction | .transaction Resolution "
    "| AsyncTransaction AsyncSharedState LAST_WRITER_WINS MULTI_VALUE Custom VersionVector "
    "VersionOrder compare merge increment",
    "Write a class": "HostedAgent Wait Done StateView Inbox EffectLedger Effect | DONE .wake "
    "RecordedEffect current_agent | AsyncEffect AsyncEffectLedger",
    "Run your own loop": ".agent Session | AsyncSession .open .open_many Opened Change Settled "
    "| AsyncOpened UnclaimedSession",
    "Use LangGraph and LangChain": "HeadwaterSaver HostedGraph HeadwaterMiddleware | copy_threads "
    "acopy_threads",
    "Use OpenAI Agents and Pydantic AI": "HeadwaterSession DurableModel durable_tool "
    "HeadwaterDurability HeadwaterConversationStore",
    "Return to past versions": ".at .fork .restore | .undo_restore .before_restore .diff "
    ".snapshots Restored Difference SnapshotInfo | Moment",
    "Keep checkpoints": ".checkpoint | .checkpoints .delete_checkpoint .checkpoint_policy "
    ".set_checkpoint_policy .export_checkpoint .import_checkpoint .emergency checkpoint_on_signals "
    "Checkpoint Emergency | CheckpointType",
    "Delete, recover and repair agents": ".delete | .recover .recover_many .predict .predict_fleet "
    ".repair .derive .reconstruct Recovered Prediction FleetPrediction Repaired Reconstructed "
    "| Attempt Dependencies",
    "Store states elsewhere": "| open_states StateStore open_tier Tier TierEntry ByteStore "
    "MAX_VALUE_BYTES",
    "Run a local Kafka": "| LocalKafka kafka_or_existing | ExistingKafka NodeStatus Status SIZES "
    "VERSION VERSIONS backup_dir cache_dir data_dir prepare running_bootstrap_servers",
    "Check consistency": "| check read_history ConsistencyVerdict | parse_history Answer "
    "Consistency Counterexample Model Operation Outcome ILLEGAL MODELS NEVER",
    "Add strategies and detectors": ".report_failure .clear_failure | Strategy StrategyResult "
    "RecoveryContext FleetView FailureEvent Detector Finding | FailureType Severity RecoveryItem "
    "RecoveryResult AgentReplies HandedOver Command CommandKind NodeFailureStrategy "
    "RecoveryService ServiceSettings choose DetectionService",
}
"""Each task's names: in full | in one sentence | only listed. `.name` is a member of `Client`."""

PACKAGES = (
    *("", ".testing", ".web", ".states", ".tiers", ".local", ".checking"),
    *(".consumers.strategies", ".consumers.detectors", ".types", ".shared"),
)
"""Where users import from, below `headwater`. The first with a name counts."""

VARIABLES = {
    "Client": "hw",
    "FunctionContext": "ctx",
    "Session": "agent",
    "StateView": "state",
    "Inbox": "state.inbox",
    "EffectLedger": "agent.effect",
    "Transaction": "tx",
}
"""What the guides call their instances."""

HIDDEN = {
    "*": "encode from_document from_record of to_document to_message to_record",
    "Client": "client lease",
    "FailureEvent": "decode",
    "Migrations": "apply needed upgraded upgraded_or_failed",
    "RecordedEffect": "entry",
    "Recovered": "agent head types",
    "Route": "decode is_of_life",
}
"""Internal members, in addition to what a class's async twin lacks."""

SHOWN = {
    **dict.fromkeys(("Config", "DurableModel", "FleetView", "RecoveryContext"), ""),
    "HeadwaterConversationStore": "agent_id",
    "HeadwaterDurability": "",
    "HeadwaterMiddleware": "",
    "HeadwaterSaver": "setup threads agent_id get_transcript copy_thread prune delete_for_runs "
    "delete_thread",
    "HeadwaterSession": "get_items add_items pop_item clear_session",
    "WatchedState": "agent_id version state outcome",
}
"""The only members to show of these classes."""

CONSTRUCTED = ("Exposed", "Failed", "Harness", "Limit", "RetryAfter", "Wait")
"""Classes whose `__init__` users call, beside the adapters."""

BRIEF = ("Harness", "Session")
"""Classes whose members get one sentence each."""


class Definition(NamedTuple):
    """A name's syntax tree and docstring. `value` is None unless it is imported."""

    node: Any
    docstring: str
    value: Any = None


@cache
def tree_of(module: str) -> ast.Module:
    """The syntax tree of an imported module."""
    return ast.parse(inspect.getsource(sys.modules[module]))


@cache
def defined_in(tree: ast.Module | ast.ClassDef) -> dict[str, Definition]:
    """The classes, functions and variables in the body of a module or class."""
    found = {}
    for node, following in pairwise([*tree.body, ast.Pass()]):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                if f"{name}.setter" not in map(ast.unparse, node.decorator_list):
                    found[name] = Definition(node, ast.get_docstring(node) or "")
            case ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]):
                found[name] = Definition(node, ast.get_docstring(ast.Module([following], [])) or "")
    return found


@cache
def adapters() -> dict[str, tuple[str, Definition]]:
    """Each adapter's module and definition. Importing the frameworks would take seconds."""
    paths, found = {}, {}
    for file in sorted(ROOT.glob("src/headwater/ext/**/*.py")):
        found |= defined_in(ast.parse(file.read_bytes()))
        if names := found.pop("__all__", None):
            module = file.parent.name if file.stem == "__init__" else file.stem
            paths |= dict.fromkeys(ast.literal_eval(names.node.value), f"headwater.ext.{module}")
    return {name: (path, found[name]) for name, path in paths.items()}


@cache
def exported() -> dict[str, str]:
    """The module from which users import each public name."""
    paths = {name: path for name, (path, _) in adapters().items()}
    for package in reversed(PACKAGES):
        module = import_module(f"headwater{package}")
        for name in set(getattr(module, "__all__", ())) & set(dir(module)):
            getattr(module, name)  # loads the module that defines it
            paths[name] = module.__name__
    return paths


@cache
def find(name: str) -> tuple[str, Definition]:
    """The module to import a name from, and its definition."""
    if name in adapters():
        return adapters()[name]
    path = exported().get(name)
    homes = [each for each in sorted(sys.modules) if each.startswith("headwater.")]
    homes = [each for each in homes if name in vars(sys.modules[each])]
    value = getattr(sys.modules[path or homes[0]], name)
    homes = [each for each in homes if vars(sys.modules[each])[name] is value]
    home = next(each for each in homes if name in defined_in(tree_of(each)))
    return path or home, defined_in(tree_of(home))[name]._replace(value=value)


@cache
def members(name: str) -> dict[str, Definition]:
    """The methods and fields of a class, inherited ones included."""
    node, _, cls = find(name)[1]
    if cls is None:
        return defined_in(node)
    bases = [base for base in reversed(cls.__mro__) if base.__module__.startswith("headwater")]
    found = {}
    for base in bases:
        # A class may give its package as its module.
        own = defined_in(node if base is cls else base_node(base))
        found |= {key: each._replace(value=vars(base).get(key)) for key, each in own.items()}
    return found


def base_node(base: type) -> ast.ClassDef:
    """The syntax tree of a base class."""
    return defined_in(tree_of(base.__module__))[base.__name__].node


@cache
def twins(name: str) -> dict[str, Definition]:
    """The members of a class's async twin, or its own if it has none."""
    modules = [module for path, module in sys.modules.items() if path.startswith("headwater.")]
    has_twin = any(f"Async{name}" in vars(module) for module in modules)
    return members(f"Async{name}" if has_twin else name)


def hidden(name: str) -> list[str]:
    """The members of a class to leave out."""
    return " ".join(HIDDEN.get(key, "") for key in ("*", name)).split()


def public_members(name: str) -> dict[str, Definition]:
    """The members of a class that are meant for users."""
    found = twins(name) | members(name)
    names = SHOWN[name].split() if name in SHOWN else twins(name)
    names = [each for each in names if each == "__call__" or not each.startswith("_")]
    return {each: found[each] for each in names if each not in hidden(name)}


def without_task() -> list[str]:
    """The public names and members of `Client` that are neither in `TASKS` nor errors."""
    public = {*exported(), *(f".{each}" for each in public_members("Client"))}
    drawn = re.findall(r"(?m)(?:── |^ {4})(\w+)", headwater.errors.__doc__)
    errors = [getattr(headwater, each) for each in drawn]
    missing = public - set(" ".join(TASKS.values()).split())
    return sorted(each for each in missing if vars(headwater).get(each) not in errors)


def prose(docstring: str, *, brief: bool = False) -> str:
    """A docstring as Markdown, without its notes or as one sentence. † marks an omission."""
    whole = re.sub(r":\w+:`(~[\w.]+\.)?", "`", docstring).replace("``", "`")
    whole = whole.replace("\n::\n\n", "\n").replace("::\n", ":\n")
    text = re.split(r"(?m)^Notes:$", whole)[0].strip()
    if brief:
        text = re.split(r"(?<=\.) (?=[A-Z`])", " ".join(text.split("\n\n")[0].split()))[0]
    if text.split() == whole.split():
        return text
    return text + ("\n\n†" if text.rpartition("\n")[2].startswith("    ") else " †")


def parameters(function: Definition) -> str:
    """Without `self` and annotations, and with durations as text."""
    args = deepcopy(function.node.args)
    for arg in ast.walk(args):
        arg.annotation = None
    shown = dict(zip(args.kwonlyargs, args.kw_defaults, strict=True))
    for arg in shown if inspect.isfunction(function.value) else ():
        value = inspect.signature(function.value).parameters[arg.arg].default
        if isinstance(value, timedelta):
            shown[arg] = ast.Constant(f"{value.total_seconds():g}s")
    args.kwonlyargs, args.kw_defaults = list(shown), list(shown.values())
    text = re.sub(r"^(self|cls)(, |$)|, /", "", ast.unparse(args).replace("self, /", "self"))
    return re.sub(r"=_[A-Z_]+", "=...", text)


def async_note(node: ast.FunctionDef) -> str:
    """How a function is called with asyncio."""
    result = ast.unparse(node.returns)
    if "AsyncIterator" in result:
        return "" if "contextmanager" in ast.unparse(node) else " (async for)"
    awaited = isinstance(node, ast.AsyncFunctionDef) or re.match("_Later|Awaitable", result)
    return " (await)" if awaited else ""


def is_method(node: ast.stmt) -> bool:
    """Whether a member is called, and not read."""
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not any(
        ast.unparse(each).endswith("property") for each in node.decorator_list
    )


def lookup(name: str) -> tuple[str, Definition]:
    """The title of a name or of `Class.member`, and its definition."""
    owner, _, member = name.partition(".")
    path, found = find(owner)
    if not member:
        return f"{path}.{name}", found
    title = f"{VARIABLES.get(owner, owner)}.{member}".removesuffix(".__call__")
    return title, public_members(owner).get(member) or members(owner)[member]


def signature(name: str, title: str) -> str:
    """How a function, method or class is called; empty if users do not call it."""
    owner, _, member = name.partition(".")
    found = lookup(name)[1]
    if not is_method(found.node):
        init = (name in CONSTRUCTED or name in adapters()) and members(name).get("__init__")
        return f"`{title}({parameters(init)})`" if init else ""
    note = async_note(twins(owner)[member].node if member else found.node)
    if member and f"a{member}" in members(owner):
        note = f" (await `a{member}`)"
    result = ast.unparse(found.node.returns)
    is_block = "contextmanager" in map(ast.unparse, found.node.decorator_list)
    arrow = "" if is_block or result in ("None", "Any", "T") else f" -> {result}"
    return f"`{'with ' * is_block}{title}({parameters(found)}){arrow}`{note}"


def listed(label: str, names: list[str]) -> str:
    """A sentence with the names, if any."""
    return f"{label}: {', '.join(f'`{each}`' for each in names)}." if names else ""


def item(name: str, *, brief: bool = True) -> str:
    """A name's list item, with a class's members."""
    title, (node, docstring, _) = lookup(name)
    parts = [f"- {signature(name, title) or f'`{title}`'}:", prose(docstring, brief=brief)]
    if isinstance(node, ast.ClassDef) and name.removeprefix("Async") not in VARIABLES:
        found = public_members(name).items()
        parts.append(listed("Members", [key + "()" * is_method(each.node) for key, each in found]))
    return re.sub(r"\n(?=.)", "\n    ", " ".join(parts).rstrip(": "))


def entry(name: str) -> Iterator[str]:
    """A name's full description."""
    title, (node, docstring, _) = lookup(name)
    yield from (f"### `{title}`", signature(name, title.rpartition(".")[2]), prose(docstring))
    if isinstance(node, ast.ClassDef):
        found = public_members(name)
        bare = [key for key, each in found.items() if not each.docstring]
        yield listed("Fields", bare)
        yield from (item(f"{name}.{key}", brief=name in BRIEF) for key in found if key not in bare)


def paragraphs() -> Iterator[str]:
    """The page, with some empty paragraphs."""
    yield INTRODUCTION
    anchors = {each: re.sub(",? ", "-", each.lower()) for each in (*TASKS, "Errors")}
    yield "\n".join(f"- [{task}](#{anchor})" for task, anchor in anchors.items())
    for task, names in TASKS.items():
        parts = f" {names}||".replace(" .", " Client.").split("|")
        full, brief, rest = map(str.split, parts[:3])
        yield f"## {task}"
        for name in full:
            yield from entry(name)
        yield "**Related**" if full and brief else ""
        yield "\n".join(map(item, brief))
        yield listed("Other names", [f"{exported()[name]}.{name}" for name in rest])
    yield "## Errors"
    yield "Import them from `headwater`. [The producer library](agents.md#errors) says what to do."
    yield prose(inspect.getdoc(headwater.errors))


def main(arguments: list[str], page: Path = PAGE) -> str | None:
    """Write or check the page; returns the problem, if there is one."""
    if missing := without_task():
        return f"add these public names to TASKS in tools/api_reference.py: {', '.join(missing)}"
    text = "\n\n".join(filter(None, paragraphs())) + "\n"
    if "--check" not in arguments:
        page.write_text(text, encoding="utf-8")
    elif not page.exists() or page.read_text(encoding="utf-8") != text:
        return f"{page.name} does not match the docstrings: run ./dev fmt"
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
