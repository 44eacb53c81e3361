"""What Python programs expect of a library: asyncio, type checkers, process pools, gevent."""

import inspect
import pickle
import re
import subprocess
import sys
from pathlib import Path

import pytest

import headwater
from headwater import AsyncClient, Client, errors

PROCESS_HOOKS = {"after_fork", "at_exit"}
MEMBERS = sorted({name for name in dir(Client) if not name.startswith("_")} - PROCESS_HOOKS)
ERRORS = [
    kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)
]


@pytest.mark.parametrize("name", MEMBERS)
def test_both_clients_have_the_same_members_with_typed_keywords(name):
    ours, theirs = (getattr(kind, name) for kind in (Client, AsyncClient))
    ours, theirs = (inspect.signature(getattr(each, "fget", each)) for each in (ours, theirs))
    assert list(ours.parameters.values()) == list(theirs.parameters.values())
    assert not re.search(r"\*\*\w+: 'Any'", str(ours))


@pytest.mark.parametrize("kind", ERRORS)
def test_an_error_survives_pickling(kind):
    samples = {"str": "text", "int": 3, "BaseException": KeyError("k")}
    types = getattr(kind.__init__, "__annotations__", {"message": "str"})
    error = kind(*(samples.get(each, [1, 2]) for name, each in types.items() if name != "return"))
    error.add_note("a note")
    found = pickle.loads(pickle.dumps(error))
    assert (type(found), str(found), vars(found)) == (kind, str(error), vars(error))
    assert getattr(headwater, kind.__name__) is kind


def python(*words):
    root = Path(__file__).parents[2]
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_gevent_is_refused_by_name():
    program = """
from gevent import monkey
import headwater
headwater.connect(bootstrap_servers="unused")
print("an import does no harm")
monkey.patch_all()
headwater.connect(bootstrap_servers="unused")
"""
    done = python("-c", program)
    assert done.stdout == "an import does no harm\n"
    assert "ConfigError: gevent has replaced" in done.stderr


PROGRAM = """\
import uuid, headwater
headwater.conect()  # wrong
headwater.connect(leese=5)  # wrong
with headwater.connect(lease=5, level="strong", max_state_bytes="1 MiB") as hw:
    hw.agent("a", sesion="s")  # wrong
    hw.get("a", levle="strong")  # wrong
    with hw.agent(uuid.uuid4(), timeout="5s") as agent:
        agent.chnge()  # wrong
async def main(hw: headwater.AsyncClient) -> None:
    hw.agent("a", sesion="s")  # wrong
    await hw.restore("a", 1, sesion="s")  # wrong
    await hw.restore("a", "10 minutes ago", timeout=5)

def price(item: str) -> int: return 1
async def book(item: str, count: int) -> bytes: return b""

@headwater.function
def plain(ctx: headwater.FunctionContext) -> int:
    ctx.run(price, 1)  # wrong
    ctx.run(price, 1, idempotent=True)  # wrong
    ctx.run(price, "tea", idempotant=True)  # wrong
    ctx.run(price, "tea", idempotent=True).upper()  # wrong
    ctx.receive("user", timeout=1).payload  # wrong
    return ctx.run(price, item="tea") + ctx.run(price, "tea", key=1, raises=KeyError)

@headwater.function(max_attempts=3)
async def awaiting(ctx: headwater.AsyncFunctionContext, item: str) -> bytes:
    async with ctx.saga() as saga:
        await ctx.run(book, item, check=book)  # wrong
        saga.undo(book, item, 1, idempotent=True)
        saga.undo(book, 1, 1, idempotent=True)  # wrong
    await ctx.gather([await ctx.spawn(plain)])
    return await ctx.run(book, item, await ctx.run(price, item, idempotent=True), check=book)
"""


@pytest.mark.long
def test_mypy_rejects_misspellings_and_nothing_else(tmp_path):
    (tmp_path / "typos.py").write_text(PROGRAM)
    report = python("-m", "mypy", tmp_path / "typos.py").stdout
    wrong = {n for n, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert set(map(int, re.findall(r"typos.py:(\d+): error", report))) == wrong, report
