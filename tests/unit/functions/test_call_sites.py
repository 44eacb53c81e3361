import ast
import gc
import re
from collections import defaultdict

from headwater.functions.call_sites import Clause, clauses_of
from tests.support.processes import ROOT


def test_a_file_is_parsed_while_a_finalizer_parses_too(tmp_path):
    def parse_once(*_):
        if pending:
            ast.parse(pending.pop())

    path, pending = tmp_path / "agent.py", []
    path.write_text("try: a()\nfinally: b()\n" * 500)
    thresholds = gc.get_threshold()
    gc.callbacks.append(parse_once)
    try:
        gc.set_threshold(700)
        gc.collect(0)
        pending.append("a + b")
        assert len(clauses_of(str(path))[Clause.FINALLY]) == 500
    finally:
        gc.callbacks.remove(parse_once)
        gc.set_threshold(*thresholds)


def test_no_module_decides_by_bytecode_or_asks_the_collector():
    importers = defaultdict(set)
    for path in (ROOT / "src/headwater/functions").rglob("*.py"):
        for name in re.findall(r"^\s*(?:import|from) (\w+)", path.read_text(), re.MULTILINE):
            importers[name].add(path.name)
    assert importers["dis"] == {"fingerprints.py"}  # for a lambda's numbers
    assert importers["ast"] == {"call_sites.py"}
    assert not importers["gc"]
