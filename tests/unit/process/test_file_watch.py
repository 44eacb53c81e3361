"""Loading an application by its path, and noticing that its files are saved."""

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest
from click.testing import CliRunner

from benchmarks.child import checkout_environment
from headwater.cli import cli
from headwater.errors import ConfigError
from headwater.loader import load_module
from headwater.node.debugger import skip_breakpoints


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name in [name for name in sys.modules if name.startswith("desk")]:
        del sys.modules[name]


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def test_a_file_imports_its_neighbours_or_its_package():
    write({"src/desk_app.py": "from desk_rates import RATE", "src/desk_rates.py": "RATE = 1"})
    write({"desk/__init__.py": "RATE = 2", "desk/py.py": "from . import RATE"})
    assert load_module("src/desk_app.py").RATE == 1
    assert load_module("desk/py.py").RATE == 2
    assert load_module("desk.py") is load_module("desk/py.py")


@pytest.mark.parametrize(
    ("code", "said"),
    [
        ("x = (", "SyntaxError"),
        ("import json; json.loads('')", "JSONDecodeError"),
        ("import desk_missing", "ModuleNotFoundError"),
        ("raise SystemExit(1)", "SystemExit"),
    ],
)
def test_an_error_names_the_applications_file_and_line(code, said):
    write({"desk.py": "import desk_rates", "desk_rates.py": f"\n{code}\n"})
    with pytest.raises(ConfigError, match=rf"desk_rates\.py, line 2: {said}"):
        load_module("desk.py")


@pytest.mark.parametrize("name", ["json.py", "desk.v2.py"])
def test_a_file_with_an_unusable_name_is_refused(name):
    write({name: ""})
    with pytest.raises(ConfigError, match="rename it"):
        load_module(name)


@pytest.mark.parametrize(("word", "said"), [("desk.py", "no such"), ("--reload", "app.py")])
def test_up_reports_mistakes_before_it_starts_anything(word, said):
    done = CliRunner().invoke(cli, ["up", word, "--temporary"])
    assert done.exit_code == 2 and said in done.stderr


def test_a_node_without_input_skips_breakpoints(monkeypatch, caplog):
    monkeypatch.setattr(sys, "breakpointhook", pytest.fail)
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    skip_breakpoints()
    breakpoint()
    assert "test_file_watch.py, line" in caplog.text and "--no-supervise" in caplog.text


def test_only_a_save_of_an_imported_file_counts():
    write({"desk.py": "RATE = 1"})
    code = """
        import importlib, os, pathlib, py_compile
        from headwater.process.file_watch import ImportedFiles

        py_compile.compile("desk.py")
        os.system("printf 'RATE = 2' > new; touch -r desk.py new; mv new desk.py")
        files = ImportedFiles()
        import desk
        assert desk.RATE == 2, "the cache has hidden an edit"
        pathlib.Path("generated.py").write_text("")
        importlib.invalidate_caches()
        import generated
        pathlib.Path("generated.py").write_text("x = 1")
        os.system("touch other.py; mv desk.py desk.py~")
        assert files.saved() is None
        os.system("echo 'RATE = 3' > desk.py")
        assert files.saved().name == "desk.py"
    """
    subprocess.run([sys.executable, "-c", dedent(code)], env=checkout_environment(), check=True)
