"""Earlier releases from the git history, for tests of upgrades."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from headwater.kafka.topics.setup import connect_topics
from headwater.wire import PREVIOUS_FORMAT
from tests.support.clusters import fresh_config
from tests.support.progress import STARTUP

ROOT = Path(__file__).parents[2]
LAST_RELEASE = "998ee8fa"
"""The only one that may run beside this checkout."""


def earlier_cluster(kafka, **settings):
    """As `fresh_config`, for topics of a format that earlier releases can connect to."""
    connect_topics(config := fresh_config(kafka, **settings), first_format=PREVIOUS_FORMAT)
    return config


def checkout(commit, tmp_path):
    command = ["git", "archive", commit, "src", "streams", "consumers", "schemas"]
    try:
        archive = subprocess.check_output(command, cwd=ROOT)
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"needs git and commit {commit}")
    (tree := tmp_path / "old").mkdir()
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    return tree


def releases(commit, tmp_path, **variables):
    """The variables that select that commit, and those for this tree."""
    common = {"PYTHONSAFEPATH": "1", "XDG_DATA_HOME": str(tmp_path), **variables}
    trees = checkout(commit, tmp_path), ROOT
    return [
        common | {"PYTHONPATH": f"{tree / 'src'}:{tree}:{tmp_path}:{STARTUP}"} for tree in trees
    ]
