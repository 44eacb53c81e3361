import ast
import gc

from headwater.functions.sites import Clause, clauses_of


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
