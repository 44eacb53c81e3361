"""A node that was told to stop exits, even if its agents cannot be moved."""

from __future__ import annotations

import subprocess
import sys
from unittest.mock import MagicMock

import pytest

from headwater import Config
from headwater.node.node import Node

STUCK = """
import sys, threading
from types import SimpleNamespace
from headwater.node import node as module
def drain(reason):
    {drain}
module.SHUTDOWN_S = {limit_s}
node = SimpleNamespace(
    start=lambda: None,
    stopping=threading.Event(),
    fault={fault},
    restart_reason="",
    settings=SimpleNamespace(grace_s=0.2),
    let_steps_end=lambda _: None,
    drain=drain,
)
node.stopping.set()
sys.exit(module.run(node, threading.Event()))
"""
TWICE = """
import signal
from headwater.process import program, startup
startup.is_own_program.set()
with program.stop_on_signal(limit_s=120, second_exits={}):
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
"""
BLOCKED = """
import os, signal, threading, time
from confluent_kafka import Producer
from headwater.process import program, startup
startup.is_own_program.set()
with program.stop_on_signal(limit_s=0.1):
    if not os.fork():
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
        signal.raise_signal(signal.SIGTERM)
    os.wait()
    time.sleep(0.5)
    print("outlived its child", flush=True)
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
    Producer({}).list_topics(timeout=600)  # it has no broker
"""
WAITING = """
import signal, sys, threading
from headwater.process import program
def terminate():
    signal.raise_signal(signal.SIGTERM)  # to the calling thread
def in_the_lock(frame, event, _):
    if frame.f_code is threading.Condition.wait.__code__:
        sys.setprofile(None)
        terminate()
with program.stop_on_signal() as stop:
    assert not stop.wait(0.01)
    {}
    assert stop.wait({})
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("drain", "fault", "status"),
    [
        ("threading.Event().wait()", "None", 1),
        ("raise ValueError", "None", 1),
        ("return False", "None", 1),
        ("return True", "ValueError()", 1),
        ("return True", "None", 0),
    ],
    ids=["drain hangs", "drain fails", "drain is cut short", "a thread failed", "success"],
)
def test_the_exit_code_of_a_node(drain: str, fault: str, status: int) -> None:
    code = STUCK.format(drain=drain, fault=fault, limit_s=0.3 if "wait()" in drain else 120)
    assert (
        subprocess.run([sys.executable, "-c", code], timeout=180, check=False).returncode == status
    )


def test_a_node_closes_its_other_parts_if_one_fails() -> None:
    node = MagicMock()
    node.host.abandon_all.side_effect = node.outbox.flush.side_effect = ValueError
    node.client.config = Config(bootstrap_servers="unused:9092")
    with pytest.raises(ValueError):
        Node.close(node)
    node.client._close.assert_called_once()
    for part in (node._sender, node.fleet.consumer, node._store):
        part.close.assert_called_once()


@pytest.mark.parametrize(("is_node", "status"), [(True, 143), (False, 0)])
def test_a_second_signal_ends_only_a_node_at_once(is_node, status) -> None:
    """Some tools signal both a process and its group, and a service must still stop in order."""
    command = [sys.executable, "-c", TWICE.format(is_node)]
    assert subprocess.run(command, timeout=180, check=False).returncode == status


def test_the_limit_of_a_stop_counts_from_its_own_signal_while_librdkafka_blocks() -> None:
    command = [sys.executable, "-c", BLOCKED]
    run = subprocess.run(command, timeout=120, check=False, capture_output=True, text=True)
    assert (run.returncode, run.stdout) == (1, "outlived its child\n")
    assert "did not end within 0.1 s" in run.stderr


@pytest.mark.parametrize(
    ("sending", "timeout"),
    [
        ("threading.Timer(0.2, terminate).start()", None),
        ("threading.Timer(0.2, terminate).start()", 3600),
        ("sys.setprofile(in_the_lock)", None),
    ],
    ids=["to another thread", "to another thread in a long wait", "as the wait begins"],
)
def test_a_signal_ends_the_wait_for_it(sending, timeout):
    command = [sys.executable, "-c", WAITING.format(sending, timeout)]
    assert subprocess.run(command, timeout=60, check=False).returncode == 0
