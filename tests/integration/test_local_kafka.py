"""The local Kafka for real: started, used, killed, restarted, gone with its owner."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from headwater.config import Config
from headwater.errors import LocalKafkaError, TopicMismatch
from headwater.kafka import clients
from headwater.kafka.offsets import EARLIEST, LATEST, delete_before, list_offsets
from headwater.local import LocalKafka, brokers, layout, prepare
from headwater.local.ports import choose_nodes
from headwater.local.probe import live_brokers
from tests.support.local_kafka import create, read, runs, write
from tests.support.processes import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
SOURCE = str(Path(__file__).parents[2] / "src")


@pytest.fixture(autouse=True)
def local(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests are about the local one, whatever else is configured."""
    monkeypatch.delenv("HEADWATER_BOOTSTRAP_SERVERS", raising=False)


@pytest.fixture(scope="module", autouse=True)
def warm() -> None:
    """No test pays for the first download."""
    prepare()


@pytest.fixture(scope="module")
def trio() -> Iterator[LocalKafka]:
    """Three brokers for the tests that leave them as they were."""
    with LocalKafka(3) as kafka:
        yield kafka


# -- one broker


def test_a_temporary_kafka_works_and_leaves_nothing() -> None:
    """Records go in and come out; afterwards neither process nor directory is left."""
    with LocalKafka() as kafka:
        create(kafka, "t", 1)
        write(kafka, "t", [b"1", b"2"])
        assert read(kafka, "t", 2) == [b"1", b"2"]
        pid, directory = kafka.pid(1), kafka.status.data_dir
        assert kafka.status.running
    assert not runs(pid)
    assert not directory.exists()


@pytest.mark.alone
@pytest.mark.long
def test_a_warm_start_takes_less_than_two_and_a_half_seconds() -> None:
    """From the call to the first metadata answer; the best of three, for others work here too."""
    taken = []
    for _ in range(3):
        began = time.monotonic()
        with LocalKafka() as kafka:
            taken.append(time.monotonic() - began)
            assert live_brokers(int(kafka.bootstrap_servers.rpartition(":")[2])) == {1}
    if min(taken) >= 2.5 and os.getloadavg()[0] > 2 * (os.cpu_count() or 1):
        pytest.skip(f"the machine is too busy to tell: load {os.getloadavg()[0]:.0f}, {taken}")
    assert min(taken) < 2.5


@pytest.mark.long
def test_data_survives_a_restart_on_the_same_port(tmp_path: Path) -> None:
    """Another process's start in the directory finds everything where it was."""
    with LocalKafka(data_dir=tmp_path / "k") as kafka:
        address = kafka.bootstrap_servers
        create(kafka, "t", 1)
        write(kafka, "t", [b"kept"])
    with LocalKafka(data_dir=tmp_path / "k") as kafka:
        assert kafka.bootstrap_servers == address
        assert read(kafka, "t", 1) == [b"kept"]


@pytest.mark.long
def test_data_survives_the_brokers_death(tmp_path: Path) -> None:
    """SIGKILL loses nothing that was acknowledged, and the broker comes back by itself."""
    with LocalKafka(data_dir=tmp_path / "k") as kafka:
        create(kafka, "t", 1)
        write(kafka, "t", [b"kept"])
        kafka.kill(1)
        assert not kafka.status.running
        kafka.start_node(1)
        assert read(kafka, "t", 1) == [b"kept"]


@pytest.mark.long
def test_start_and_stop_can_be_repeated() -> None:
    """One object can be used again; a second start while it runs cannot."""
    kafka = LocalKafka()
    for _ in range(2):
        with kafka, pytest.raises(LocalKafkaError, match="running already"):
            kafka.start()
    kafka.stop()


@pytest.mark.long
def test_properties_reach_the_broker() -> None:
    """A setting of the caller is in force."""
    with LocalKafka(properties={"auto.create.topics.enable": "true"}) as kafka:
        write(kafka, "made-by-writing", [b"x"])
        assert read(kafka, "made-by-writing", 1) == [b"x"]


@pytest.mark.long
def test_an_unusable_archive_is_no_obstacle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Java goes without an archive that it cannot use, only slower."""
    (tmp_path / "classes").write_bytes(b"not an archive")
    monkeypatch.setattr(brokers, "ensure_archive", lambda java, kafka: tmp_path / "classes")
    with LocalKafka() as kafka:
        assert kafka.status.running


@pytest.mark.long
@pytest.mark.skipif(shutil.which("java") is None, reason="no java on PATH")
def test_the_systems_java_works_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kafka runs on whatever Java is named, without an archive too."""
    monkeypatch.setenv("HEADWATER_JAVA", "java")
    monkeypatch.setenv("HEADWATER_KAFKA_ARCHIVE", "0")
    with LocalKafka() as kafka:
        assert kafka.status.running


# -- dying with its owner

OWNER = """
import sys, time
from headwater.local import LocalKafka
with LocalKafka(int(sys.argv[1])) as kafka:
    pids = [str(kafka.pid(node)) for node in kafka.nodes]
    print(kafka.status.data_dir, *pids, flush=True)
    time.sleep(60)
"""


@pytest.mark.parametrize(
    "how", [signal.SIGKILL, *(pytest.param(s, marks=pytest.mark.long) for s in STOP_SIGNALS)]
)
def test_brokers_die_with_their_owner(how: signal.Signals) -> None:
    """However the owner ends, no Java and no data remain."""
    owner = subprocess.Popen(
        [sys.executable, "-c", OWNER, "1"],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
        env={**os.environ, "PYTHONPATH": SOURCE},
    )
    assert owner.stdout is not None
    directory, *pids = owner.stdout.readline().split()
    assert all(runs(int(pid)) for pid in pids)
    os.killpg(owner.pid, how)  # as a terminal does it: to the whole foreground group
    owner.wait(20)
    eventually(lambda: not any(runs(int(pid)) for pid in pids), 10, "the brokers end")
    eventually(lambda: not Path(directory).exists(), 10, "the folder is removed")


# -- three brokers


@pytest.mark.long
def test_three_brokers_see_each_other(trio: LocalKafka) -> None:
    """Every broker answers, and names all three."""
    ports = [int(part.rpartition(":")[2]) for part in trio.bootstrap_servers.split(",")]
    assert [live_brokers(port) for port in ports] == [{1, 2, 3}] * 3


@pytest.mark.long
def test_an_idle_cluster_keeps_its_controller(trio: LocalKafka) -> None:
    """Short timeouts must not have controllers elect each other all the time: brokers lose their
    sessions by that, and each failover waits for another one.
    """

    def elections() -> int:
        logs = [node.log.read_text(errors="replace") for node in trio.status.nodes]
        return sum(log.count("Performing controller activation") for log in logs)

    time.sleep(1.0)
    before = elections()
    assert before, "the logs tell of elections"
    time.sleep(3.0)
    assert elections() == before


@pytest.mark.long
def test_the_death_of_one_of_three_loses_nothing(trio: LocalKafka) -> None:
    """With a broker dead, writes go on with two copies; it comes back and catches up."""
    create(trio, "replicated", 3)
    write(trio, "replicated", [b"before"])
    admin = AdminClient({"bootstrap.servers": trio.bootstrap_servers, "log_level": 0})
    partition = admin.list_topics("replicated", 10).topics["replicated"].partitions[0]
    leader = partition.leader
    trio.kill(leader)
    write(trio, "replicated", [b"while dead"])
    trio.start_node(leader)
    write(trio, "replicated", [b"after"])
    assert read(trio, "replicated", 3) == [b"before", b"while dead", b"after"]

    def in_sync() -> int:
        return len(admin.list_topics("replicated", 10).topics["replicated"].partitions[0].isrs)

    eventually(lambda: in_sync() == 3, 20, "all replicas are in sync")


@pytest.mark.long
def test_a_new_leader_tells_offsets(trio: LocalKafka) -> None:
    """Offsets are asked of who leads, not of who led, or was not known to lead yet; and so it is
    with deleting records.
    """
    config = Config(bootstrap_servers=trio.bootstrap_servers)
    admin = clients.admin(config)
    for number in range(10):
        create(trio, f"new-{number}", 3)
        assert list_offsets(admin, f"new-{number}", [0], LATEST, 10) == {0: 0}
    write(trio, "new-9", [b"1", b"2"])
    leader = admin.list_topics("new-9", 10).topics["new-9"].partitions[0].leader
    trio.kill(leader)
    began = time.monotonic()
    delete_before(admin, "new-9", {0: 1}, 10)
    assert list_offsets(admin, "new-9", [0], EARLIEST, 10) == {0: 1}
    assert list_offsets(admin, "new-9", [0], LATEST, 10) == {0: 2}
    assert time.monotonic() - began < 8
    trio.start_node(leader)
    with pytest.raises(TopicMismatch, match="nowhere"):
        list_offsets(admin, "nowhere", [0], LATEST, 10)


@pytest.mark.long
def test_records_are_deleted_once_their_leader_knows_that_they_are_committed(
    trio: LocalKafka,
) -> None:
    """A new leader refuses offsets that its predecessor had acknowledged, as it does here for a
    record that is still to come.
    """
    config = Config(bootstrap_servers=trio.bootstrap_servers)
    create(trio, "late", 3)
    later = threading.Timer(0.5, write, (trio, "late", [b"1"]))
    later.start()
    delete_before(clients.admin(config), "late", {0: 1}, 10)
    later.join()
    assert list_offsets(clients.admin(config), "late", [0], EARLIEST, 10) == {0: 1}


@pytest.mark.long
def test_a_paused_broker_is_replaced_and_comes_back(trio: LocalKafka) -> None:
    """SIGSTOP costs a broker its place, SIGCONT gives it back."""
    address = trio.bootstrap_servers.split(",")
    ports = {number: int(part.rpartition(":")[2]) for number, part in enumerate(address, start=1)}
    trio.pause(3)
    eventually(lambda: live_brokers(ports[1]) == {1, 2}, 10, "broker 3 has left")
    trio.resume(3)
    eventually(lambda: live_brokers(ports[1]) == {1, 2, 3}, 10, "broker 3 is back")


@pytest.mark.long
def test_members_are_given_up_quickly(trio: LocalKafka) -> None:
    """A consumer that dies is replaced within a second, not within Kafka's 45."""
    settings = (trio.status.data_dir / "node-1.properties").read_text()
    assert "group.consumer.session.timeout.ms=500\n" in settings
    assert "group.consumer.heartbeat.interval.ms=100\n" in settings


@pytest.mark.long
def test_faults_need_a_broker_that_is_there(trio: LocalKafka) -> None:
    """A wrong node is an error, never a signal to somebody else."""
    for fault in (trio.kill, trio.pause, trio.resume, trio.pid, trio.start_node):
        with pytest.raises(LocalKafkaError, match="broker 4"):
            fault(4)
    with pytest.raises(LocalKafkaError, match="running already"):
        trio.start_node(1)


@pytest.mark.long
def test_three_brokers_keep_their_data_when_all_are_killed(tmp_path: Path) -> None:
    """With every copy's broker dead at once, what was acknowledged is there after a restart."""
    kafka = LocalKafka(3, data_dir=tmp_path / "k")
    with kafka:
        create(kafka, "t", 3)
        write(kafka, "t", [b"kept"])
        for node in kafka.nodes:
            kafka.kill(node)
    with kafka:
        assert read(kafka, "t", 1) == [b"kept"]


# -- what ships with the package


@pytest.mark.long
def test_the_checkpoint_is_what_kafkas_own_tool_writes(tmp_path: Path) -> None:
    """The feature levels in the shipped file are those of this Kafka's format command."""
    runtime = prepare()
    (node,) = choose_nodes(1)
    path = layout.write_node(tmp_path, node, [node], cluster_id=layout.new_id(), extra={})
    shipped = (tmp_path / "node-1" / "bootstrap.checkpoint").read_bytes()
    shutil.rmtree(tmp_path / "node-1")
    tool = [str(runtime.java.path), "-cp", runtime.kafka.classpath, "kafka.tools.StorageTool"]
    subprocess.run(
        [*tool, "format", "-t", layout.new_id(), "-c", str(path)], check=True, capture_output=True
    )
    written = (tmp_path / "node-1" / "bootstrap.checkpoint").read_bytes()

    def levels(data: bytes) -> list[tuple[bytes, bytes]]:
        return re.findall(rb"([a-z.]+\.version)(..)", data, re.DOTALL)

    assert levels(shipped) == levels(written)
    assert len(levels(shipped)) == 6
