"""The habits of ordinary projects: their settings, logging, file names, base classes and forks."""

import os
import pdb
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from textwrap import dedent
from unittest import mock

import click
import pytest

from benchmarks.child import checkout_environment
from headwater import ConfigError
from headwater.cli import cli
from headwater.cli.run.app_settings import AppSettings, keeping_settings
from headwater.cli.run.local import existing_kafka
from headwater.node.debugger import allowing_breakpoints
from headwater.node.hosted import load_kinds
from headwater.process.supervise import headwater_command

STEP = "    def step(self, agent): ...\n"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    with mock.patch.dict(os.environ, checkout_environment(), clear=True), click.Context(cli):
        yield
    for name in [name for name in sys.modules if name.startswith("shop")]:
        del sys.modules[name]


def python(code, keys=""):
    command = [sys.executable, "-P", "-c", dedent(code)]
    done = subprocess.run(command, input=keys, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.slow
@pytest.mark.parametrize(
    "rest", ["import missing", "import headwater; headwater.connect().open(); os.abort()"]
)
def test_the_variables_of_an_import_that_fails_or_connects_are_adopted(rest):
    Path(".env").write_text("HEADWATER_BOOTSTRAP_SERVERS=localhost:1\nKEY=1\nPYTHONPATH=.\n")
    Path("shop.py").write_text(f"import os, dotenv\ndotenv.load_dotenv(override=True)\n{rest}")
    settings = AppSettings(["shop.py"])
    assert (settings.names, settings.names_kafka) == (["HEADWATER_BOOTSTRAP_SERVERS"], True)
    assert os.environ["KEY"] == "1" and os.environ["PYTHONPATH"] != "."
    assert "KEY" not in settings.node_environment(os.environ)  # so that an edit reaches the node


@pytest.mark.parametrize(
    ("later", "warned"),
    [
        ({"HEADWATER_PREFIX": "a.", "HEADWATER_LEASE": "9s"}, ""),
        ({"HEADWATER_PREFIX": "b.", "HEADWATER_LEASE": "9s"}, "HEADWATER_PREFIX"),
        ({"HEADWATER_LEASE": "9s", "HEADWATER_LEVEL": "weak"}, "HEADWATER_LEVEL, HEADWATER_PREFIX"),
    ],
)
def test_the_node_keeps_the_settings_of_the_services(later, warned, caplog):
    first = {"HEADWATER_PREFIX": "a.", "HEADWATER_LEASE": "9s"}
    with mock.patch(
        "headwater.cli.run.app_settings._after_import", return_value=os.environ | first
    ):
        settings = AppSettings(["shop.py"])
    chosen = dict(os.environ, HEADWATER_LEASE="5s")  # as an option does
    with mock.patch.dict(os.environ, settings.node_environment(chosen), clear=True):
        with keeping_settings():
            os.environ.update(later)
        assert dict(os.environ) == chosen
    assert f"changed {warned} since" in caplog.text if warned else not caplog.text


def test_the_applications_address_may_be_that_of_the_local_kafka(monkeypatch):
    monkeypatch.setattr("headwater.local.running_bootstrap_servers", lambda sizes: None)
    with socket.create_server(("127.0.0.1", 0)) as broker:
        address = os.environ["HEADWATER_BOOTSTRAP_SERVERS"] = f"localhost:{broker.getsockname()[1]}"
        assert existing_kafka(None, False, from_app=True) == address
        assert existing_kafka(None, True, from_app=True) is None
    assert existing_kafka(None, False, from_app=True) is None
    assert existing_kafka(None, False) == address
    os.environ["HEADWATER_BOOTSTRAP_SERVERS"] = "kafka.invalid:9092"
    assert existing_kafka(None, False, from_app=True) == "kafka.invalid:9092"


def test_a_child_process_imports_nothing_from_the_current_folder():
    for name in ("email", "types", "click"):
        Path(f"{name}.py").write_text("raise SystemExit(9)")
    assert subprocess.run(headwater_command("--version"), check=False).returncode == 0


def test_only_the_application_gets_a_file_with_the_name_of_a_standard_module():
    Path("colorsys.py").write_text("OWN = True")
    Path("cmd.py").write_text("raise SystemExit(9)")
    Path("sched.py").write_text(
        "import colorsys, pdb\nfrom headwater import HostedAgent\n"  # pdb imports cmd
        f"assert colorsys.OWN\nclass A(HostedAgent):\n{STEP}"
    )
    Path("types.py").write_text("raise SystemExit(9)")
    done = python("from headwater.node.hosted import load_kinds; print(*load_kinds(['sched.py']))")
    assert done.stdout == "A\n" and done.stderr.startswith("types.py cannot be imported")


def test_a_function_of_a_setting_is_found_in_the_current_folder():
    Path("tokens.py").write_text("def fetch(config): return 'token', 2e9")
    python("from headwater.kafka.login.tokens import _callback; _callback('tokens:fetch')")


def test_base_classes_are_left_out_and_a_forgotten_step_is_named(caplog):
    Path("shop_base.py").write_text(
        "import abc\nfrom headwater import HostedAgent\nclass Base(HostedAgent): ...\n"
        f"class Abstract(Base, abc.ABC):\n    @abc.abstractmethod\n{STEP}"
    )
    Path("shop.py").write_text(
        f"from shop_base import *\nclass A(Abstract):\n{STEP}class Typo(Base):\n    steps = 1\n"
    )
    assert list(load_kinds(["shop_base", "shop"])) == ["A"]
    assert caplog.messages == ["Typo has no step method, so this node does not run it"]
    for specs in (["shop_base"], ["shop", "shop_base:Base"], ["shop_base:Abstract"]):
        with pytest.raises(ConfigError, match=r"Base has no step|Abstract is abstract"):
            load_kinds(specs)


@pytest.mark.parametrize(
    "configure",
    [
        "dictConfig({'version': 1})",
        "dictConfig({'version': 1, 'loggers': {'headwater': {'level': 'ERROR'}}})",
        "fileConfig('logging.ini')",
    ],
)
def test_the_terminal_shows_each_line_once_after_the_application_configures_logging(configure):
    Path("logging.ini").write_text(
        "[loggers]\nkeys=root\n[handlers]\nkeys=\n[formatters]\nkeys=\n[logger_root]\nhandlers="
    )
    done = python(f"""
        from logging.config import *
        from headwater.cli.run.app_process import _log_to_terminal, log
        _log_to_terminal()
        {configure}
        _log_to_terminal()
        log.info("after the import")
        dictConfig({{"version": 1}})
        log.info("after a step")
    """)
    assert [line[10:] for line in done.stderr.splitlines()] == ["after the import", "after a step"]


def test_a_forked_child_keeps_neither_a_lock_nor_the_port_of_metrics():
    python("""
        import os, pathlib, socket
        from headwater import Config
        from headwater.local.lock import file_lock
        from headwater.process.endpoint import Monitor

        lock = lambda: file_lock(pathlib.Path("name"), what="it", timeout_s=0)
        monitor = Monitor(Config(bootstrap_servers="none:1", metrics_listen="127.0.0.1:0"), "node")
        parent, child = socket.socketpair()
        with lock(), monitor.serving():
            if not os.fork():
                parent.close()
                import psutil
                child.send(b"%d" % len(psutil.Process().net_connections("tcp")))
                child.recv(1)
                os._exit(0)
            assert parent.recv(1) == b"0"
        with lock():
            pass
    """)


def test_a_step_can_terminate_a_process_that_it_has_just_forked():
    python("""
        import multiprocessing, signal, time
        from concurrent.futures import ThreadPoolExecutor
        from headwater.process.signals import STOPS, handling

        def step():
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(30,))
            child.start()
            child.terminate()
            child.join()
            return child.exitcode, signal.pthread_sigmask(signal.SIG_BLOCK, [])

        with handling(STOPS, lambda *_: None), ThreadPoolExecutor() as threads:
            for _ in range(10):
                assert threads.submit(step).result() == (-signal.SIGTERM, set())
    """)


def test_overlapping_hosts_share_one_debugger():
    usual = pdb.Pdb
    with ExitStack() as second:
        with allowing_breakpoints():
            second.enter_context(allowing_breakpoints())
        assert pdb.Pdb.__bases__ == (usual,)
    assert pdb.Pdb is usual


def test_breakpoints_stop_again_after_q():
    code = """
        import bdb, contextlib, threading
        from headwater.node.debugger import allowing_breakpoints, is_debugging

        def steps():
            for _ in range(2):
                with contextlib.suppress(bdb.BdbQuit):
                    step()
                    print("continued")
            print("debugging:", is_debugging())

        def step():
            breakpoint()
            return 1

        with allowing_breakpoints():
            (thread := threading.Thread(target=steps)).start()
            thread.join()
    """
    shown = python(code, "q\nc\n").stdout
    assert (shown.count("(Pdb)"), shown.count("continued")) == (2, 1)
    assert "debugging: False" in shown and "kill" not in shown
