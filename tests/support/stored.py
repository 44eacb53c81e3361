"""The stored fixtures of each format, loaded into a test's Kafka."""

import os
import subprocess
import sys

import headwater
from headwater.recovery.verify import verify
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tools.write_fixture import load_topics, observe


def installed(kafka, topics):
    config = fresh_config(kafka, partitions=None, profile="default")
    load_topics(config, topics)
    return config


def command(config, *arguments, crash_at=""):
    settings = {"BOOTSTRAP_SERVERS": config.bootstrap_servers, "PREFIX": config.prefix}
    env = {f"HEADWATER_{k}": v for k, v in (settings | {"CRASH_AT": crash_at}).items()}
    line = [sys.executable, "-m", "headwater", *arguments]
    return subprocess.run(
        line, env=os.environ | env, input="", capture_output=True, text=True, check=False
    )


def saved(backup, directory):
    with open_tier(directory) as tier:
        for key, value in backup["values"].items():
            tier.save(key, value)
    return str(directory)


def assert_verified(hw):
    problems = {each.agent_id: each.problems for each in verify(hw._recovery)}
    assert problems == dict.fromkeys(hw.agents(), ())


def assert_whole(config, stored):
    """Today's code reads all that the release which wrote the fixture could."""
    with headwater.connect(config) as hw:
        assert observe(hw) == stored["observed"]
        assert sorted(hw.agents()) == sorted(stored["hashes"])
        assert_verified(hw)
