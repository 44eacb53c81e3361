"""Every process, host and connection stops within its stated time, whatever Kafka does."""

import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from urllib.error import HTTPError
from urllib.request import HTTPCookieProcessor, build_opener

import psutil
import pytest

import headwater
from headwater.fleet.components import SERVICES as COMMANDS
from headwater.fleet.processes import read_processes
from headwater.kafka.produce.writer import take_over_id
from headwater.kafka.topics.setup import connect_fleet
from headwater.local import LocalKafka
from headwater.node import SHUTDOWN_S
from headwater.process.services import SERVICES
from tests.support.clusters import fresh_config
from tests.support.leaving import GRACE_S, WAYS
from tests.support.processes import Program, environment, eventually, programs
from tests.support.progress import note_progress

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(600)]

SEND_S = 10
LIMIT_S, DRAIN_S = SEND_S + 10, GRACE_S + SHUTDOWN_S
"""As in the manual."""
SLACK_S = 20
"""For a busy machine."""
LINGER_S = 20
"""For a request that is under way, which cannot be interrupted."""
PAUSES, PAUSE_S = 15, 0.3
"""A slow Kafka runs only between pauses. After a long one, it would fence its own broker."""
WORKING = ("healthy", "slow")

BLOCKS = {f"{what}-{how}": ("tests.support.leaving", [what, how]) for what, how in WAYS}
MEMBERS = {
    **{role.lower(): ("headwater", ["-v", *verb.split()]) for role, verb in COMMANDS.items()},
    "services": ("headwater", ["-v", "services", "compactor", "detector"]),
    "console": ("headwater", ["-v", "console", "--listen", "127.0.0.1:0"]),
    "node": ("headwater", ["node", "run", "tests.support.leaving:Busy", "--grace", f"{GRACE_S}s"]),
    **BLOCKS,
}


@dataclass
class Stop:
    """``took_s``: from SIGTERM until the block was left or the process ended, if that happened.
    ``lingered_s``: from then until the block's threads and descriptors were gone.
    """

    program: Program
    children: list[psutil.Process]
    took_s: float | None = None
    lingered_s: float = 0.0
    status: int | None = None
    step: int | None = None


def limit_of(member):
    return {"node": DRAIN_S, "host": DRAIN_S + LIMIT_S}.get(member.split("-")[0], LIMIT_S)


def start_all(started):
    settings = {
        "HEADWATER_SEND_TIMEOUT": f"{SEND_S}s",
        "HEADWATER_BACKUP": str(started.directory / "backup"),
        "HEADWATER_METRICS_LISTEN": "off",
        "XDG_DATA_HOME": str(started.directory),
    }
    members = {name: started.start(name, *how, **settings) for name, how in MEMBERS.items()}
    beating = {*SERVICES, "node", "services-compactor", "services-detector"}
    eventually(
        lambda: beating <= {each.node_id for each in read_processes(started.config)}, 180, "all run"
    )
    members["console"].await_logged("http://")
    url = re.search(r"http://\S+", members["console"].log.read_text())[0]
    with suppress(HTTPError):  # it may not have read its tables yet
        build_opener(HTTPCookieProcessor).open(url, timeout=60).close()
    for name in BLOCKS:  # only now, because so many starts delay requests for seconds
        members[name].await_logged("entered the block")
        members[name].send_signal(signal.SIGUSR1)
    for name in BLOCKS:
        members[name].await_logged("in the block, until SIGTERM", 180)
    return members


@pytest.fixture(
    scope="module",
    params=[
        "healthy",
        *(pytest.param(each, marks=pytest.mark.long) for each in ("slow", "dead", "frozen")),
    ],
)
def stops(request, tmp_path_factory):
    """The state of Kafka, and how each member stopped. All members run side by side."""
    state = request.param
    with LocalKafka() as kafka:
        config = fresh_config(kafka, partitions=1, profile="default", lease="10s")
        connect_fleet(config)
        with programs(config, tmp_path_factory.mktemp(state)) as started:
            found = {
                name: Stop(each, psutil.Process(each.pid).children(recursive=True))
                for name, each in start_all(started).items()
            }
            if state not in WORKING:
                (kafka.kill if state == "dead" else kafka.pause)(*kafka.nodes)
                time.sleep(1)  # until requests are open
            began_s = time.monotonic()
            for each in found.values():
                each.program.send_signal(signal.SIGTERM)
            for _ in range(PAUSES if state == "slow" else 0):
                kafka.pause(*kafka.nodes)
                time.sleep(PAUSE_S)
                kafka.resume(*kafka.nodes)
                time.sleep(PAUSE_S / 10)
            # Only a request without an answer may keep a thread after the end of a block.
            await_ends(found, began_s, DRAIN_S + SLACK_S if state in WORKING else 300)
            if state in WORKING:
                with headwater.connect(config) as hw:
                    for name in BLOCKS:
                        found[name].step = hw.recover(name).state.step
            yield state, found


def await_ends(stops, began_s, timeout_s):
    while any(each.status is None for each in stops.values()):
        if (now_s := time.monotonic() - began_s) > timeout_s:
            return
        for each in stops.values():
            each.status = each.program.exit_status
            has_ended = each.status is not None or "left the block" in each.program.tail(999)
            if has_ended and each.took_s is None:
                each.took_s = now_s
            if has_ended and each.status is None:
                each.lingered_s = now_s - each.took_s
        note_progress()
        time.sleep(0.2)


@pytest.mark.parametrize("member", MEMBERS)
def test_it_stops_within_its_stated_time_and_leaves_nothing(stops, member):
    state, stop = stops[0], stops[1][member]
    log = stop.program.tail(30)
    assert stop.took_s is not None and stop.took_s < limit_of(member) + SLACK_S, log
    assert stop.lingered_s < LINGER_S, log
    assert not [each for each in stop.children if is_running(each)], log
    if state in WORKING:
        assert stop.status == 0, log
        assert member not in BLOCKS or stop.step == 2, log
    else:  # a process may have to end without its last requests
        assert stop.status in ((0,) if member in BLOCKS else (0, 1)), log


def is_running(process):
    return process.is_running() and process.status() != psutil.STATUS_ZOMBIE


@pytest.mark.long
def test_an_open_transaction_does_not_hold_up_a_close_without_kafka():
    with LocalKafka() as kafka:
        config = fresh_config(kafka, partitions=1, send_timeout="5s")
        connect_fleet(config)
        descriptors = psutil.Process().num_fds()
        writer = take_over_id(config, "open", "audit", "testing")
        writer.begin()
        writer.put(config.topic("audit"), 0, b"key", b"value")
        writer.settle()
        kafka.pause(*kafka.nodes)
        closing = threading.Thread(target=writer.close, daemon=True)
        closing.start()
        closing.join(5 + SLACK_S)
        assert not closing.is_alive()
        assert psutil.Process().num_fds() <= descriptors


@pytest.mark.long
@pytest.mark.parametrize("state", ["dead", "frozen"])
def test_a_close_ends_the_reads_that_get_no_answer(state):
    """Of the program's threads, and of the one that releases a dropped session."""
    with LocalKafka() as kafka, ThreadPoolExecutor(8) as pool:
        config = fresh_config(kafka, partitions=2, send_timeout="3s", read_timeout="120s")
        before = set(threading.enumerate())
        with headwater.connect(config) as hw:
            sessions = [hw.open(f"dropped-{number}") for number in range(4)]
            (kafka.kill if state == "dead" else kafka.pause)(*kafka.nodes)
            for each in sessions:
                each.release_soon()
            reads = [pool.submit(hw.recover, f"agent-{number}") for number in range(8)]
            time.sleep(1)  # until requests are open
        assert not wait(reads, LINGER_S).not_done
        assert all(isinstance(each.exception(), headwater.HeadwaterError) for each in reads)
        pool.shutdown()
        eventually(lambda: set(threading.enumerate()) <= before, LINGER_S, threading.enumerate)


def test_a_block_may_end_while_the_interpreter_does(config):
    script = """if True:
        import headwater
        def generate():
            with headwater.connect():
                yield
        next(suspended := generate())
    """
    subprocess.run([sys.executable, "-c", script], env=environment(config), timeout=60, check=True)
