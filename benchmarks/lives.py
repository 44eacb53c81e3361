"""Whole lives of agents beside DBOS, Restate and Temporal, with every process counted."""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
from rich.table import Table

from benchmarks.child import SideFailed, run_side
from benchmarks.engines import ENGINES, POSTGRES, ROLES, Engine, HeadwaterEngine, running
from benchmarks.failover_fleet import tree_of
from benchmarks.lives_load import LEAN, PATIENCE_S, SLOW_MODEL, SLOW_MODEL_S, TURNS
from benchmarks.peers.servers import PeerUnavailable
from benchmarks.report import Report, Target, say
from tests.support.relay import Relay, Traffic

TARGETS = {
    "requests_per_life": Target(at_most=25),
    "idle_requests_per_s": Target(at_most=35),
    "cpu_vs_dbos": Target(at_most=0.6),
    "cpu_vs_dbos_lean": Target(at_most=0.8),
    "cpu_vs_restate": Target(at_most=2),
    "rate_vs_dbos": Target(at_least=2),
    "life_vs_dbos": Target(at_most=0.7),
    "idle_pss_mb": Target(at_most=450),
    "ready_s": Target(at_most=6),
    "loop_cpu_over_class": Target(at_most=1.1),
    "loop_cpu_vs_dbos": Target(at_most=0.5),
}
AGAINST_TARGETS = {"slow_model_cpu_ratio": Target(at_most=0.75)}
"""Set for the baseline, ``--against d83d815b``."""
_FUNCTION, _LOOP = "headwater_function", "headwater_loop"
_NO_SERVICES, _AGAINST = "headwater_no_services", "against"
_PREFIXES = {"headwater": "", _LOOP: "loop_", _FUNCTION: "function_"}
"""The sides that have top-level fields, and the prefix of each side's fields."""
_OWN_FIGURES = (
    *("idle_cpu_share", "idle_pss_mb", "ready_s"),
    *("slow_model_cpu_ms", "slow_model_fixed_cpu_ms", "slow_model_marginal_cpu_ms"),
    "settled_idle_cpu_share",
)
_CLASS_RATIOS = {
    name: {
        f"{prefix}cpu_over_class": ("cpu_ms", "headwater"),
        f"{prefix}worker_cpu_over_class": ("cpu_ms_worker", "headwater"),
        f"slow_model_{prefix}cpu_over_class": ("slow_model_cpu_ms", "headwater"),
    }
    for name, prefix in _PREFIXES.items()
    if prefix
}
_RATIOS = {
    "cpu_vs_dbos": ("cpu_ms", "dbos"),
    "cpu_vs_restate": ("cpu_ms", "restate"),
    "rate_vs_dbos": ("lives_per_s", "dbos"),
    "life_vs_dbos": ("life_ms", "dbos"),
    "first_step_vs_dbos": ("first_step_ms", "dbos"),
    "cpu_vs_dbos_lean": ("cpu_ms", "dbos_lean"),
    "cpu_vs_restate_lean": ("cpu_ms", "restate_lean"),
    "rate_vs_dbos_lean": ("lives_per_s", "dbos_lean"),
    "life_vs_dbos_lean": ("life_ms", "dbos_lean"),
    "slow_model_cpu_vs_dbos": ("slow_model_cpu_ms", "dbos"),
    "slow_model_cpu_vs_restate": ("slow_model_cpu_ms", "restate"),
    "slow_model_cpu_vs_dbos_lean": ("slow_model_cpu_ms", "dbos_lean"),
    "slow_model_cpu_vs_restate_lean": ("slow_model_cpu_ms", "restate_lean"),
}
_AGAINST_RATIOS = {
    "cpu_ratio": ("cpu_ms", _AGAINST),
    "slow_model_cpu_ratio": ("slow_model_cpu_ms", _AGAINST),
}
_APPS = {
    "headwater": "benchmarks.lives_agents",
    _AGAINST: "benchmarks.lives_agents",
    _LOOP: "benchmarks.lives_loop",
    _NO_SERVICES: "benchmarks.lives_agents",
    _FUNCTION: "benchmarks.lives_function",
    "dbos": "benchmarks.peers.dbos_lives",
    "restate": "benchmarks.peers.restate_lives",
    "temporal": "benchmarks.peers.temporal_lives",
}
_OPTIONAL = ("restate", "temporal")
_WITH_LEAN_FORM = ("dbos", "restate")
_FULL = {"warm": 50, "idle_s": 5, "single": 20, "lives": 1000, "at_once": 50, "limit_s": 30}
_FULL |= {"slow_lives": 120, "idle_windows": 5, "window_s": 10}
_QUICK = _FULL | {"idle_s": 3, "single": 10, "lives": 300, "limit_s": 6}
_QUICK |= {"slow_lives": 0, "idle_windows": 2}
_ONLY_SLOW = _FULL | {"warm": 300, "lives": 0, "idle_windows": 0}
"""The longer warm-up takes the place of the load, in which the JVM compiles the broker."""
_SETTLE_S, _RAMP_S = 2, 6
_LATER_S = 15
"""Commits, the audit and the backup follow a life within so long."""
_AUDITED_PER_S = 20
"""The audit keeps to its share of a core, so it falls behind more lives than these."""
_IDLE_KINDS = ("Produce", "Fetch", "ListOffsets", "Metadata", "ApiVersions")
"""Without the heartbeats of consumer groups, whose interval the broker sets."""


def run(
    *,
    quick: bool,
    engine: Sequence[str] = (),
    slow: bool = False,
    against: str = "",
    rounds: int = 0,
) -> Report:
    """Alternating rounds, each on new installations. ``engine``: only these. ``slow``: only the
    phase with slow calls. ``against``: a commit or checkout that runs as one more engine.
    """
    if sys.platform != "linux":
        raise SystemExit("bench: lives needs Linux, where it reads /proc")
    sizes = _ONLY_SLOW if slow else _QUICK if quick else _FULL
    report = Report(
        name="lives",
        question="what does an agent's whole life cost, and an idle installation?",
        quick=quick,
        targets=TARGETS | AGAINST_TARGETS if against else TARGETS,
        setup={**sizes, "turns": TURNS, "slow_model_s": SLOW_MODEL_S, "postgres": POSTGRES},
        notes=[
            "ratios are the class's figure over the peer's, function_* are the function's, and "
            "loop_* the loop's; no engine waits for the disk"
        ],
    )
    report.setup["against"] = against or None
    chosen = {*(engine or _APPS.keys() - {_AGAINST}), *[_AGAINST] * bool(against)}
    if (quick or slow) and not engine:
        chosen.remove("temporal")
        _skip(report, "temporal", "too slow for --quick and --slow")
    if not (engine or sizes["slow_lives"]):
        chosen.remove(_NO_SERVICES)
    names = [name for name in _APPS if name in chosen]
    report.left_out = left_out(names) | {
        field
        for field in report.targets
        if not sizes["slow_lives" if field.startswith(SLOW_MODEL) else "lives"]
    }
    with tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch:
        tree = str(tree_of(against, Path(scratch))) if against else None
        _run_rounds(report, names, rounds or (1 if quick or slow else 3), sizes | {"tree": tree})
    report.tables.append(_table(report.sides))
    ours = [name for name in _PREFIXES if name in names]
    for name in ours[:1] if quick else ours:
        say(f"counting requests: {name}")
        counted = run_side("benchmarks.lives:count_requests", name=name, **sizes)
        report.details[f"{_PREFIXES[name]}requests"] = counted.pop("requests")
        report.add(**_prefixed(name, counted))
    return report


def _run_rounds(
    report: Report, names: Sequence[str], rounds: int, sizes: Mapping[str, Any]
) -> None:
    pythons = _install(report, names)
    for number, order in enumerate(schedule(list(pythons), rounds), start=1):
        results = {}
        for name in filter(pythons.__contains__, order):
            say(f"round {number}: {name}")
            try:
                results |= _round(name, pythons[name], number, sizes)
            except SideFailed as error:
                if name not in _OPTIONAL:
                    raise
                del pythons[name]
                _skip(report, name, f"failed in round {number}: {error}")
        for side, result in results.items():
            report.add_side(side, result)
        report.add(**figures(results))


def _round(name: str, python: str, number: int, sizes: Mapping[str, Any]) -> dict[str, Any]:
    """The figures of an engine, and of its lean form if it has one."""
    params = {**sizes, "lean_first": number % 2 == 0}
    is_compared = sizes["tree"] and name in ("headwater", _AGAINST)
    if (number > 1 and sizes["lives"] and not is_compared) or name == "temporal":
        params["slow_lives"] = 0
    found = run_side("benchmarks.lives:measure", name=name, app_python=python, **params)
    lean = found.pop(LEAN, None)
    return {name: found} | ({f"{name}_{LEAN}": lean} if lean else {})


def _engine_of(name: str) -> str:
    return name if name in ENGINES else "headwater"


def left_out(names: Sequence[str]) -> set[str]:
    """The targets that need an engine other than these."""
    return {field for field in TARGETS | AGAINST_TARGETS if not _engines_for(field) <= set(names)}


def _engines_for(target: str) -> set[str]:
    name = _LOOP if target.startswith(_PREFIXES[_LOOP]) else "headwater"
    ratios = _prefixed(name, _RATIOS) | _CLASS_RATIOS.get(name, {})
    _, other = ratios.get(target, ("", name))
    return {name, other.removesuffix(f"_{LEAN}")}


def schedule(names: Sequence[str], rounds: int) -> list[list[str]]:
    """The order of each round, reversed from one to the next. Engines that are in no ratio run
    only in the first.
    """
    later = [name for name in names if name not in ("temporal", _NO_SERVICES)]
    return [list(names), *(later[:: -1 if number % 2 else 1] for number in range(1, rounds))]


def figures(results: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """The top-level fields that one round's engines give."""
    found = _ratios(results, "headwater", _AGAINST_RATIOS)
    for name in filter(results.__contains__, _PREFIXES):
        own = {field: results[name][field] for field in _OWN_FIGURES if field in results[name]}
        found |= _prefixed(name, _ratios(results, name, _RATIOS) | own)
        found |= _ratios(results, name, _CLASS_RATIOS.get(name, {}))
    return found


def _ratios(
    results: Mapping[str, Mapping[str, float]], name: str, fields: Mapping[str, tuple[str, str]]
) -> dict[str, float]:
    """The side's figure over another side's, for each field that both have measured."""
    return {
        field: results[name][figure] / results[other][figure]
        for field, (figure, other) in fields.items()
        if figure in results.get(name, ()) and figure in results.get(other, ())
    }


def _prefixed[T](name: str, fields: Mapping[str, T]) -> dict[str, T]:
    return {_PREFIXES[name] + field: value for field, value in fields.items()}


def measure(params: dict[str, Any]) -> dict[str, Any]:
    """The side: one round of one engine."""
    name, folder = params["name"], Path(params["scratch"])
    with running(_engine_of(name), _APPS[name], params["app_python"], folder) as engine:
        if key := params.get("encryption_key"):
            engine.export("HEADWATER_ENCRYPTION_KEY", key)
        if isinstance(engine, HeadwaterEngine):
            engine.has_services = name != _NO_SERVICES
            if name == _AGAINST:
                engine.use_tree(Path(params["tree"]))
        began_s = time.monotonic()
        engine.start_server()
        engine.start_worker()
        engine.start_client()
        engine.ask("lives", "first", 1, 1, PATIENCE_S)
        ready_s = time.monotonic() - began_s

        engine.ask("lives", "warm", params["warm"], 10, PATIENCE_S)
        time.sleep(_SETTLE_S)
        forms = ["load", LEAN] if name in _WITH_LEAN_FORM else ["load"]
        if params.get("lean_first"):
            forms.reverse()
        found: dict[str, dict[str, float]] = {form: {} for form in forms}
        if params["lives"]:
            found["load"] = _idle(engine, params["idle_s"])
            limit_s = params["limit_s"] / len(forms)
            for form in forms:
                found[form] |= _single_and_load(engine, form, params, limit_s)
        if count := params.get("slow_lives"):
            _let_work_finish(engine, params)
            for form in forms:  # each ends with a rest that is longer than this pause
                found[form] |= _slow_calls(engine, form, count, params["window_s"])
    return found.pop("load") | {"ready_s": ready_s} | found


def count_requests(params: dict[str, Any]) -> dict[str, Any]:
    """The side: Headwater behind a relay, which would distort the times of the other rounds."""
    app = _APPS[params["name"]]
    with running("headwater", app, sys.executable, Path(params["scratch"])) as engine:
        assert isinstance(engine, HeadwaterEngine)
        relay = engine.start_counted_kafka().relay
        engine.start_server()
        engine.start_worker()
        engine.start_client()
        # The backup is among the services that start last.
        engine.wait_for(
            "the backup", lambda: "backup" in " ".join(relay.take_traffic().by_client())
        )
        found, details, window_s = {}, {}, params["window_s"]
        if windows := [_window(relay, window_s) for _ in range(params["idle_windows"])]:
            idle = min(windows, key=idle_requests)
            found["idle_requests_per_s"] = idle_requests(idle) / window_s
            details["idle_requests_per_s"] = by_client(idle, window_s)

        def count_load(field: str, *load: object) -> None:
            relay.take_traffic()
            lives = engine.ask("lives", *load)["lives"]
            time.sleep(_SETTLE_S)
            traffic = relay.take_traffic()
            found[field] = traffic.requests.total() / lives
            details[field] = by_client(traffic, lives)

        engine.ask("lives", "warm", params["warm"], 10, PATIENCE_S)
        time.sleep(_SETTLE_S)
        if count := params["lives"]:
            count_load("requests_per_life", "load", count, params["at_once"], params["limit_s"])
        if count := params["slow_lives"]:
            _let_work_finish(engine, params)
            load = SLOW_MODEL, count, count, PATIENCE_S, _RAMP_S
            count_load("slow_model_requests_per_life", *load)
            later, settled = (_window(relay, s).requests.total() for s in (_LATER_S, window_s))
            postponed = max(0, later - settled * _LATER_S / window_s)
            found["slow_model_later_requests_per_life"] = postponed / count
    return found | {"requests": details}


def idle_requests(traffic: Traffic) -> int:
    """The requests that count towards ``idle_requests_per_s``."""
    return sum(traffic.by_kind()[kind] for kind in _IDLE_KINDS)


def _window(relay: Relay, seconds: float) -> Traffic:
    relay.take_traffic()
    time.sleep(seconds)
    return relay.take_traffic()


def by_client(traffic: Traffic, divisor: float) -> dict[str, dict[str, float]]:
    """The requests by client and kind, each over ``divisor``."""
    found: dict[str, dict[str, float]] = {}
    for (client, kind), count in traffic.requests.most_common():
        found.setdefault(client, {})[kind] = round(count / divisor, 3)
    return found


def _single_and_load(
    engine: Engine, form: str, params: Mapping[str, Any], limit_s: float
) -> dict[str, float]:
    single = engine.ask("lives", f"single-{form}", params["single"], 1, PATIENCE_S)
    time.sleep(1)
    load = _load(engine, form, params["lives"], params["at_once"], limit_s)
    return load | {key: value for key, value in single.items() if key.endswith("_ms")}


def _let_work_finish(engine: Engine, params: Mapping[str, Any]) -> None:
    """Otherwise the work that earlier lives have left would count for the slow ones."""
    if isinstance(engine, HeadwaterEngine) and engine.has_services and params["lives"]:
        time.sleep(params["lives"] / _AUDITED_PER_S)
        # Meanwhile, node and client have stopped following the events.
        engine.ask("lives", "warm-again", params["warm"], 10, PATIENCE_S)
    time.sleep(_LATER_S)


def _slow_calls(engine: Engine, form: str, count: int, idle_s: float) -> dict[str, float]:
    began_s = time.monotonic()
    load = _load(engine, f"{SLOW_MODEL}-{form}", count, count, PATIENCE_S, _RAMP_S)
    took_s = time.monotonic() - began_s
    later, settled = cpu_shares(engine, _LATER_S), cpu_shares(engine, idle_s)
    load |= whole_cost(load, took_s, later, settled)
    idle = by_role("settled_idle_cpu_share", settled, 1, without="client")
    return {f"{SLOW_MODEL}_{key}": value for key, value in load.items()} | idle


def whole_cost(
    load: Mapping[str, float], took_s: float, later: Counter[str], settled: Counter[str]
) -> dict[str, float]:
    """A life's CPU time with the work that it leaves for later, and its fixed and marginal parts.
    ``later`` and ``settled`` are shares of a core: in the `_LATER_S` after the load, and at rest.
    """
    scale = 1000 / load["lives"]
    postponed = by_role("cpu_ms", later - settled, _LATER_S * scale)
    whole = {field: load[field] + value for field, value in postponed.items()}
    fixed_ms = settled.total() * took_s * scale
    return whole | {
        "later_cpu_ms": postponed["cpu_ms"],
        "fixed_cpu_ms": fixed_ms,
        "marginal_cpu_ms": whole["cpu_ms"] - fixed_ms,
    }


def cpu_shares(engine: Engine, seconds: float) -> Counter[str]:
    """The share of a core that each role uses from now on."""
    before, began_s = engine.cpu_s(), time.monotonic()
    time.sleep(seconds)
    used, took_s = engine.cpu_s() - before, time.monotonic() - began_s
    return Counter({role: used_s / took_s for role, used_s in used.items()})


def _idle(engine: Engine, seconds: float) -> dict[str, float]:
    """The totals are of the installation, to which the client does not belong."""
    return {
        **by_role("idle_cpu_share", cpu_shares(engine, seconds), 1, without="client"),
        **by_role("idle_pss_mb", engine.pss_mb(), 1, without="client"),
        "idle_processes": engine.processes().total() - 1,
    }


def _load(
    engine: Engine, name: str, count: int, at_once: int, limit_s: float, ramp_s: float = 0
) -> dict[str, float]:
    before, sent = engine.cpu_s(), _loopback_bytes()
    load = engine.ask("lives", name, count, at_once, limit_s, ramp_s)
    pss_mb = engine.pss_mb().total()
    time.sleep(_SETTLE_S)  # work that is left to the background counts, too
    used, lives = engine.cpu_s() - before, load["lives"]
    wire = {"wire_kb": (_loopback_bytes() - sent) / 1000 / lives} if engine.isolated else {}
    return {
        **by_role("cpu_ms", used, 1000 / lives),
        "lives_per_s": lives / load["seconds"],
        "lives": lives,
        "repeated_calls": load["repeated_calls"],
        "load_pss_mb": pss_mb,
        **wire,
    }


def by_role(name: str, amounts: Counter[str], scale: float, without: str = "") -> dict[str, float]:
    """The total as ``name``, and each role's part as ``name_ROLE``."""
    parts = {f"{name}_{role}": amounts[role] * scale for role in ROLES}
    return {name: (amounts.total() - amounts[without]) * scale, **parts}


def _loopback_bytes() -> int:
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def _install(report: Report, names: Sequence[str]) -> dict[str, str]:
    """The Python of each engine that can run here."""
    pythons = {}
    for name in names:
        try:
            pythons[name], versions = ENGINES[_engine_of(name)].install(_APPS[name])
        except PeerUnavailable as error:
            if name not in _OPTIONAL:
                raise
            _skip(report, name, str(error))
        else:
            report.peer_versions |= versions
    return pythons


def _skip(report: Report, name: str, reason: str) -> None:
    report.notes.append(f"{name} is skipped: {reason}")
    say(report.notes[-1])


def _table(sides: Mapping[str, Sequence[Mapping[str, float]]]) -> Table:
    table = Table("median", title="each engine", title_justify="left")
    for name in sides:
        table.add_column(name, justify="right")
    for figure in dict.fromkeys(figure for rounds in sides.values() for figure in rounds[0]):
        columns = ([each[figure] for each in rounds if figure in each] for rounds in sides.values())
        table.add_row(figure, *(f"{statistics.median(c):.4g}" if c else "" for c in columns))
    return table
