"""What Python reports by itself in a process with encryption."""

import subprocess
import sys
import threading
import warnings

import pytest

from headwater.config import Config
from headwater.encryption import new_key
from headwater.process.logs import withholding_content

PROGRAM = r"""
import asyncio, atexit, concurrent.futures, linecache, logging, os, sys, threading, warnings
from headwater.config import Config
from headwater.process.logs import withholding_content
from headwater.process.program import end_forked_process
from headwater.process.startup import prepare_process
from headwater.diagnostics.text import log_to_stderr

def error(name, base=Exception):
    return type(name, (base,), {})("secret of " + name)

def fail(name, *_):
    raise error(name)

async def failing(name):
    fail(name)

async def step():
    global kept
    asyncio.create_task(failing("InTask"), name="secret")
    kept = asyncio.create_task(failing("InKeptTask"))
    asyncio.get_running_loop().call_soon(fail, "InCallback", "secret")
    asyncio.Future().set_exception(error("InFuture"))
    await asyncio.sleep(0)

class Finalized:
    def __del__(self):
        fail("InFinalizer")

prepare_process()
log_to_stderr()
config = Config(bootstrap_servers="127.0.0.1:1", encryption_key=sys.argv[1] or None)
with withholding_content(config):
    parent = os.getpid()
    if not os.fork():
        end_forked_process(parent, error("InChild"))
    os.wait()
    asyncio.run(step())
    code = "fail('InGeneratedCode', 'secret')"
    linecache.cache["made"] = 0, None, [code], "made"
    for call, *words in (
        (fail, "InThread"),
        (exec, compile(code, "made", "exec"), globals()),
        (exec, compile(r"fail('A\x1b[2J\nforged')", "\x1b[2J\nforged", "exec"), globals()),
    ):
        thread = threading.Thread(target=call, args=words, name="secret")
        thread.start()
        thread.join()
    future = concurrent.futures.Future()
    future.add_done_callback(lambda _: fail("InDoneCallback"))
    future.set_result("secret")
    Finalized()
    warnings.warn(error("InWarning", UserWarning))
    logging.captureWarnings(True)
    warnings.warn("secret")
    atexit.register(fail, "AtExit")
    fail("InMain")
"""
PLACES = (
    "InTask", "InKeptTask", "InCallback", "InFuture", "InFinalizer", "InChild", "InThread",
    "InGeneratedCode", "InDoneCallback", "InWarning", "AtExit", "InMain",
)  # fmt: skip


def log_of(key: str) -> str:
    words = [sys.executable, "-c", PROGRAM, key]
    return subprocess.run(words, capture_output=True, text=True, timeout=120, check=False).stderr


@pytest.fixture(scope="module")
def encrypted_log() -> str:
    return log_of(new_key())


def test_every_error_is_logged_without_its_text(encrypted_log):
    assert "secret" not in encrypted_log
    assert [each for each in PLACES if each not in encrypted_log] == []
    assert "Task exception was never retrieved" in encrypted_log


def test_names_in_a_traceback_neither_steer_a_terminal_nor_begin_a_line(encrypted_log):
    assert encrypted_log.count(r"\x1b[2J\nforged") == 2
    assert "\x1b" not in encrypted_log


def test_without_encryption_the_texts_are_logged():
    log = log_of("")
    assert [each for each in PLACES if f"secret of {each}" not in log] == []


def test_a_program_that_embeds_a_service_gets_its_hooks_back():
    def hooks():
        return {sys.excepthook, sys.unraisablehook, threading.excepthook, warnings.showwarning}

    before = hooks()
    with withholding_content(Config(bootstrap_servers="127.0.0.1:1", encryption_key=new_key())):
        assert not hooks() & before
    assert hooks() == before
