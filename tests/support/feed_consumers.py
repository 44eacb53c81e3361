"""Other projects' consumers of a feed's topic. Each returns a function that reads its table."""

import json
import os
import re
import subprocess
import urllib.request
from pathlib import Path

from benchmarks.javac import compiled
from benchmarks.peers import kafka_streams_app
from headwater.local.java import find_java
from headwater.local.ports import choose_nodes
from tests.support.processes import ROOT

GUIDE = (ROOT / "docs/stream-apps.md").read_text(encoding="utf-8")


def faust_board(started):
    """The guide's `dashboard.py`; its table has each agent's step."""
    config, directory, port = started.config, started.directory, choose_nodes(1)[0].port
    source = re.search(r"```python\n(# dashboard\.py\n.*?)```", GUIDE, re.DOTALL)[1]
    for old, new in {
        "localhost:9092": config.bootstrap_servers,
        '"agent-states"': repr(config.topic("states")),
        '"board"': repr(config.topic("board")),
    }.items():
        assert source.count(old) == 1
        source = source.replace(old, new)
    (directory / "board.py").write_text(source, encoding="utf-8")
    app = ["-A", "board", "--datadir", str(directory / "board"), "-l", "info"]
    web = ["--web-bind", "127.0.0.1", "--web-host", "127.0.0.1", "--web-port", str(port)]
    board = started.start("board", "faust", [*app, "worker", *web], PYTHONPATH=str(directory))
    board.await_logged("Worker]: Ready")

    def steps():
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/steps", timeout=30) as page:
            return json.load(page)

    return steps


def streams_table(started):
    """A KTable of Kafka Streams, with its default settings."""
    config, dump = started.config, started.directory / "ktable.txt"
    source, libraries = Path(__file__).with_name("FeedTable.java"), kafka_streams_app.prepare()
    java = [str(find_java().path), "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    # A JVM that is killed leaves its copy of RocksDB's library behind.
    java += [f"-Djava.io.tmpdir={started.directory}"]
    java += ["-cp", f"{compiled(source, libraries)}:{libraries}", source.stem]
    names = [config.bootstrap_servers, config.topic("ktable"), config.topic("states")]
    dump.touch()
    started.spawn("ktable", [*java, *names, str(dump.with_suffix("")), str(dump)], os.environ)
    return lambda: _table(dump.read_text(encoding="utf-8"))


def kcat(config):
    """The guide's command, run to the end of the topic for each read."""
    command = ["kcat", "-C", "-b", config.bootstrap_servers, "-t", config.topic("states")]
    command += ["-K", " ", "-Z", "-e", "-q"]
    return lambda: _table(subprocess.check_output(command, encoding="utf-8", timeout=60))


def _table(text):
    """The last row of each key, unless that is a tombstone."""
    last = dict(line.split(" ", 1) for line in text.splitlines())
    return {key: json.loads(row) for key, row in last.items() if row != "NULL"}
