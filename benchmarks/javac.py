"""Compiles Java with Eclipse's compiler: the runtime of the local Kafka has none."""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path

from headwater.local.jars import Jar, fetch_jar
from headwater.local.java import find_java
from headwater.local.lock import file_lock
from headwater.local_machine.paths import cache_dir

_COMPILER = Jar(
    sha256="c786468c65e906498e7e36ece4e0d04c6d3dd34c9a61b34a3a5b512801911a82",
    size_bytes=3329190,
    coordinate="org.eclipse.jdt:ecj:3.43.0",
)


def compiled(source: Path, classpath: str) -> Path:
    """The directory with the classes of a source file, in the cache."""
    home = cache_dir() / "benchmarks"
    home.mkdir(parents=True, exist_ok=True)
    classes = home / f"{source.stem}-{hashlib.sha256(source.read_bytes()).hexdigest()[:8]}"
    with file_lock(home / "compiler.lock", what="compiling Java", timeout_s=300):
        if not (classes / f"{source.stem}.class").exists():
            command = [str(find_java().path), "-jar", str(fetch_jar(_COMPILER, home))]
            options = ["-17", "-nowarn", "-proc:none", "-cp", classpath, "-d", str(classes)]
            subprocess.run([*command, *options, str(source)], check=True)
    return classes
