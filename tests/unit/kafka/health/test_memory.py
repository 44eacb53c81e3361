"""Memory that the Kafka client or its C library would keep."""

import gc
import platform
import subprocess
import sys
import threading
from unittest.mock import Mock

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

from benchmarks.child import checkout_environment
from headwater.diagnostics.text import Throttle
from headwater.kafka.health.stranded import StrandedCheck
from headwater.process import program

FRAGMENTED = """
import psutil
from headwater.kafka.health.memory import trim_heap

kept = [b"x" * size for size in [50_000] * 1000][::50]
before = psutil.Process().memory_info().rss
trim_heap()
print(before - psutil.Process().memory_info().rss)
"""
THREADS = """
import ctypes, threading
from headwater.process.startup import prepare_process

prepare_process()
barrier = threading.Barrier(5)
for _ in range(4):
    threading.Thread(target=lambda: (bytearray(5000), barrier.wait())).start()
barrier.wait()
ctypes.CDLL(None).malloc_stats()
"""
needs_glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")


def _kept_errors():
    gc.collect()
    return sum(type(each) is KafkaError for each in gc.get_objects())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Consumer, Producer])
def test_checking_a_client_keeps_no_errors(kind):
    client, check = kind({"group.id": "g", "log_level": 0}), StrandedCheck(Mock(), "t")
    before = _kept_errors()
    assert not any(check._is_connected(client) for _ in range(20))
    client.close()
    assert _kept_errors() - before < 10


def test_an_error_from_a_wrapper_is_left_alone():
    error = KafkaException(KafkaError(KafkaError._TIMED_OUT))
    assert StrandedCheck(Mock(), "t")._is_connected(Mock(list_topics=Mock(side_effect=error)))
    assert error.args[0].code() == KafkaError._TIMED_OUT


@needs_glibc
@pytest.mark.parametrize(("variables", "heaps"), [({}, 1), ({"MALLOC_ARENA_MAX": "3"}, 3)])
def test_threads_share_one_heap_by_default(variables, heaps, monkeypatch):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    command, environment = [sys.executable, "-c", THREADS], checkout_environment() | variables
    stats = subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT)
    assert stats.count(b"Arena") == heaps


@needs_glibc
def test_freed_memory_returns_to_the_system():
    freed = subprocess.check_output([sys.executable, "-c", FRAGMENTED], env=checkout_environment())
    assert int(freed) > 30e6


@pytest.mark.parametrize("is_own", [False, True])
def test_a_service_trims_the_heap_now_and_then_unless_it_is_a_guest(is_own, monkeypatch):
    for name in ("connect_topics", "Heartbeats", "trim_heap"):
        monkeypatch.setattr(program, name, Mock())
    monkeypatch.setattr(program, "_trims", Throttle(15, iter([0, 1, 16]).__next__))
    monkeypatch.setattr(program, "is_own_program", threading.Event())
    if is_own:
        program.is_own_program.set()
    with program.heartbeats_of(Mock(timing=Mock(lease_ms=600)), Mock()) as heartbeats:
        for _ in range(3):
            heartbeats.report(True)
    assert program.trim_heap.call_count == (2 if is_own else 0)
