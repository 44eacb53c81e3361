"""Peers' servers that are no Python packages, installed once into the user's cache."""

from __future__ import annotations

import platform
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from benchmarks.report import say
from headwater.local.lock import file_lock
from headwater.local_machine.paths import cache_dir

RESTATE_VERSION = "1.8.1"
TEMPORAL_VERSION = "1.7.0"
_INSTALL_S = 600


class PeerUnavailable(Exception):
    """A peer cannot run on this machine; the message has the reason."""


def restate_server() -> Path:
    """From npm. The package that wraps this one reports each installation, so it is not used."""
    machine = "arm64" if platform.machine() == "aarch64" else "x64"
    package = f"@restatedev/restate-server-linux-{machine}"
    install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"]
    folder = _installed(
        f"restate-{RESTATE_VERSION}",
        lambda folder: [*install, "--prefix", folder, f"{package}@{RESTATE_VERSION}"],
    )
    return folder / "node_modules" / package / "bin/restate-server"


def temporal_server() -> Path:
    """Temporal's command line, which contains its dev server; from conda-forge."""
    install = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge"]
    folder = _installed(
        f"temporal-{TEMPORAL_VERSION}",
        lambda folder: [*install, "--prefix", folder, f"temporalio-cli={TEMPORAL_VERSION}"],
    )
    return folder / "bin/temporal"


def _installed(name: str, command_for: Callable[[str], list[str]]) -> Path:
    folder = cache_dir() / "benchmarks" / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with file_lock(folder.parent / "servers.lock", what="installing", timeout_s=_INSTALL_S):
        if not (folder / "installed").exists():
            say(f"installing {name} into {folder}")
            shutil.rmtree(folder, ignore_errors=True)
            _install(name, command_for(str(folder)))
            (folder / "installed").touch()
    return folder


def _install(name: str, command: list[str]) -> None:
    if not shutil.which(command[0]):
        raise PeerUnavailable(f"{name} is installed with {command[0]}, which is not on PATH")
    try:
        subprocess.run(command, capture_output=True, text=True, check=True, timeout=_INSTALL_S)
    except subprocess.SubprocessError as error:
        output = f"{error.stderr or error}".strip()[-300:]
        raise PeerUnavailable(f"{command[0]} could not install {name}: {output}") from error
