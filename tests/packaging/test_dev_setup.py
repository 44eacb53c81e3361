"""How `./dev` installs a lock on a machine without uv. The packages are wheels in a folder."""

import hashlib
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.slow


def write_wheel(folder, name, files):
    info = f"{name}-1.0.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/RECORD": "",
    }
    with zipfile.ZipFile(path := folder / f"{name}-1.0-py3-none-any.whl", "w") as wheel:
        for member, text in files.items():
            entry = zipfile.ZipInfo(member)
            entry.external_attr = 0o100755 << 16
            wheel.writestr(entry, text)
    return path


@pytest.mark.parametrize(
    ("status", "settings", "installers"),
    [
        pytest.param(0, {}, ["uv"], id="uv works"),
        pytest.param(1, {}, ["uv", "pip"], id="uv fails"),
        pytest.param(0, {"PIP_INDEX_URL": "file:///mirror"}, ["pip"], id="pip has a mirror"),
    ],
)
def test_pip_installs_the_lock_only_if_uv_cannot(tmp_path, status, settings, installers):
    ran = tmp_path / "uv-ran"
    uv = f'#!/bin/sh\necho "$@" > {ran}\nexit {status}\n'
    write_wheel(tmp_path, "uv", {"uv-1.0.data/scripts/uv": uv})
    digest = hashlib.sha256(write_wheel(tmp_path, "locked", {"locked.py": ""}).read_bytes())
    (lock := tmp_path / "requirements/click.txt").parent.mkdir()
    lock.write_text(f"locked==1.0 --hash=sha256:{digest.hexdigest()}\n")
    (tmp_path / "pyproject.toml").touch()
    shutil.copy(ROOT / ".python-version", tmp_path)
    folders = [each for each in os.get_exec_path() if not shutil.which("uv", path=each)]
    env = {"PATH": os.pathsep.join(folders), "PYTHON": sys.executable, **settings}
    env |= {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path)}

    command = [shutil.copy(ROOT / "dev", tmp_path), "env", "click"]
    python = subprocess.check_output(command, env=env, text=True).strip()

    assert any(Path(python).parents[1].rglob("locked.py")) == ("pip" in installers)
    assert ran.exists() == ("uv" in installers)
    if ran.exists():
        assert ran.read_text() == f"pip install --python {python} --require-hashes -r {lock}\n"
