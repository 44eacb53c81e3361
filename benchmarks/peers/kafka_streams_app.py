"""The `compact` job in Kafka Streams, exactly once: compiles and runs ``KafkaStreamsApp.java``.

Settings: commits every 5 s, as ours, a record cache that holds all states, one thread, the serial
garbage collector.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from benchmarks.javac import compiled
from benchmarks.measure import per_event
from headwater.local.jars import Jar, ensure_kafka, fetch_jar
from headwater.local.java import find_java
from headwater.local_machine.paths import cache_dir

VERSION = "4.3.1"
_SOURCE = Path(__file__).with_name("KafkaStreamsApp.java")
_JARS = (
    Jar(
        sha256="bd73f3805e116f711e8456ee89a8a5b43ff5dcf5a5bb865afae29deae89e7c4b",
        size_bytes=2277950,
        coordinate=f"org.apache.kafka:kafka-streams:{VERSION}",
    ),
    Jar(
        sha256="e7f925287d9fe2574fb7c7a86f7facaa9b8ab602a2eed0e598bf633528121498",
        size_bytes=72725808,
        coordinate="org.rocksdb:rocksdbjni:10.1.3",
    ),
)


def prepare() -> str:
    """Download and compile what is missing; returns the class path. Raises
    :class:`~headwater.errors.LocalKafkaError` without a Java runtime.
    """
    home = cache_dir() / "benchmarks"
    jars = [str(fetch_jar(jar, home)) for jar in _JARS]
    libraries = ":".join([*jars, ensure_kafka().classpath])
    return f"{compiled(_SOURCE, libraries)}:{libraries}"


def run(params: dict[str, Any]) -> dict[str, Any]:
    """Side: process ``total`` events of ``topic`` in each of ``passes``; the last one is measured,
    without its first ``warm_up`` events.
    """
    scratch = Path(params["scratch"])
    names = ("bootstrap_servers", "group", "topic", "warm_up", "total", "passes")
    command = [
        str(find_java().path),
        *("-Xms2g", "-Xmx2g", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"),
        *("-cp", prepare(), _SOURCE.stem),
        *(str(params[name]) for name in names),
        str(scratch / "state"),
        str(scratch / "streams.json"),
    ]
    subprocess.run(command, check=True)
    result = json.loads((scratch / "streams.json").read_text(encoding="utf-8"))
    return per_event(result, params["total"] - params["warm_up"])
