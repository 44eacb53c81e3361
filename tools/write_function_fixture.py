"""Writes the fixture of a release's functions: `python -m tools.write_function_fixture COMMIT`.

The release runs `tests/support/stored_shop.py` on a local Kafka, with its own locked requirements.
Its node is killed while the agents are in the middle of their turns. The fixture has the topics,
and the books that the calls have written. It is never written again with a later release.
"""

import argparse
import json
import lzma
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from headwater import Config
from headwater.local import LocalKafka
from tools.write_fixture import FIXTURES, PARTITIONS, dump_topics

ROOT = Path(__file__).resolve().parent.parent
SHOP = ROOT / "tests" / "support" / "stored_shop.py"
OWN_CLASSES = ROOT / "tests" / "support" / "stored_classes.py"

NODE_ID = "shop-node"
"""A node that starts under this id resumes the fixture's agents."""

_TOPICS = "layout events snapshots index checkpoints routes"
"""Kafka deletes nothing from these by age, so a fixture loads the same in any year."""

_SITECUSTOMIZE = """
from importlib.machinery import SourceFileLoader
from os.path import basename
from traceback import StackSummary

format_frame, compile_source = StackSummary.format_frame_summary, SourceFileLoader.source_to_code

def format_without_directory(self, frame, **options):
    frame.filename = basename(frame.filename)
    return format_frame(self, frame, **options)

def compile_shop_without_directory(self, data, path, *args, **options):
    name = "shop.py" if basename(path) == "shop.py" else path
    return compile_source(self, data, name, *args, **options)

StackSummary.format_frame_summary = format_without_directory
SourceFileLoader.source_to_code = compile_shop_without_directory
"""
"""A node stores tracebacks and the places of calls, which would have this machine's directories.
They cannot be removed afterwards, since the records are chained by their hashes."""


@dataclass(frozen=True, slots=True)
class InstalledRelease:
    """The files of a commit, and a Python that has its requirements."""

    tree: Path
    python: Path

    def environment(self) -> dict[str, str]:
        """Without the settings of the user who runs this tool."""
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("HEADWATER_")}
        return inherited | {
            "PYTHONPATH": os.pathsep.join([str(self.tree / "src"), str(self.tree)]),
            "PYTHONWARNINGS": "error::DeprecationWarning:shop,error::DeprecationWarning:__main__",
        }

    def output(self, *arguments: str | Path) -> str:
        """Run its Python, and return what that prints."""
        command = [self.python, *arguments]
        return subprocess.check_output(command, env=self.environment(), cwd=self.tree, text=True)

    def version(self) -> str:
        """Its number, such as 0.12.0."""
        return self.output("-c", "import headwater; print(headwater.__version__)").strip()


def install(commit: str, python: str, directory: Path) -> InstalledRelease:
    """Unpack a commit, and install its locked requirements for this Python."""
    tree, environment = directory / "tree", directory / "environment"
    tree.mkdir()
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    (tree / "sitecustomize.py").write_text(_SITECUSTOMIZE)
    subprocess.run(["uv", "venv", "--quiet", "--python", python, environment], check=True)
    release = InstalledRelease(tree, environment / "bin" / "python")
    requirements = tree / "requirements" / "runtime.txt"
    subprocess.run(
        ["uv", "pip", "install", "--quiet", "--python", release.python, "-r", requirements],
        check=True,
    )
    return release


def copy_shop(directory: Path) -> Path:
    """Copy the application to the name that its module has in the fixtures."""
    return shutil.copyfile(SHOP, directory / "shop.py")


def read_books(directory: Path) -> list[list[str]]:
    """What the calls of the application in this directory have done, in order."""
    lines = (directory / "books.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


@contextmanager
def _killed_afterwards(
    command: list[str | Path], environment: dict[str, str], directory: Path
) -> Iterator[None]:
    process = subprocess.Popen(command, env=environment, cwd=directory, process_group=0)
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def run_shop(release: InstalledRelease, directory: Path) -> dict[str, Any]:
    """Run the application until its agents are in their places, and return the fixture."""
    shop = copy_shop(directory)
    with LocalKafka() as kafka:
        environment = release.environment() | {
            "HEADWATER_BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
            "HEADWATER_PARTITIONS": str(PARTITIONS),
            "HEADWATER_PROFILE": "fast",
            "HEADWATER_METRICS_LISTEN": "off",
            "HEADWATER_NODE_ID": "shop-client",  # the default has the host's name
            "XDG_DATA_HOME": str(directory / "data"),
            "SHOP_HAS_OUTAGE": "1",
        }
        headwater: list[str | Path] = [release.python, "-m", "headwater"]
        node = [*headwater, "node", "run", "shop", "--node-id", NODE_ID, "--no-supervise"]
        with (
            _killed_afterwards([*headwater, "compact"], environment, directory),
            _killed_afterwards(node, environment, directory),
        ):
            subprocess.run([release.python, shop], env=environment, cwd=directory, check=True)
        topics = dump_topics(Config(bootstrap_servers=kafka.bootstrap_servers), _TOPICS)
    return {"topics": topics, "books": read_books(directory)}


def _check_anonymous(content: bytes, directory: Path) -> None:
    default_node_id = f"{socket.gethostname()}-"
    for text in (str(directory), "/lib/python", default_node_id):
        if text.encode() in content:
            sys.exit(f"the fixture was not written, because it has {text!r} of this machine")


def _path(version: str) -> Path:
    return FIXTURES / f"functions-{version}.msgpack.xz"


def read_function_fixture(version: str) -> Any:
    """The stored fixture of a release."""
    return msgspec.msgpack.decode(lzma.decompress(_path(version).read_bytes()))


def main() -> None:
    """Write the fixture that the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="It needs uv on PATH.")
    parser.add_argument("commit", help="the release")
    parser.add_argument("--python", default=sys.executable, help="the Python that its users ran")
    parser.add_argument(
        "--classes",
        action="store_true",
        help="instead, write the stored names and call digests of the release's own classes",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        release = install(options.commit, options.python, directory)
        if options.classes:
            # -P keeps the modules beside the script from hiding those of the same name.
            text = release.output("-P", OWN_CLASSES)
            (FIXTURES / f"classes-{release.version()}.json").write_text(text)
        else:
            content = msgspec.msgpack.encode(run_shop(release, directory))
            _check_anonymous(content, directory)
            _path(release.version()).write_bytes(lzma.compress(content))


if __name__ == "__main__":
    main()
