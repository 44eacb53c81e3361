"""The line that each service logs at its start, under default settings."""

from __future__ import annotations

import logging
import re
import signal

import pytest

from headwater import Config, __version__
from headwater.encryption import new_key
from headwater.process.program import log_start
from headwater.process.services import SERVICES
from tests.support.clusters import fresh_config
from tests.support.processes import programs

APP = """
import headwater
from headwater.web import Exposed

class Idle(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Done()

exposed = Exposed(Idle)
"""
TOKEN = "a-token-of-more-than-thirty-two-characters"
COMMANDS = {
    "compact": ["compactor"],
    "retain": ["retention"],
    "detect": ["detector"],
    "heal": ["strategies"],
    "backup run": ["backup"],
    "insights": ["insights"],
    "node run {app}": ["node"],
    "web {app} --listen 127.0.0.1:0": ["web"],
    "console --listen 127.0.0.1:0": ["console"],
    f"services {' '.join(SERVICES)} console": [*SERVICES, "console"],
}


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(120)
@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.split()[0])
def test_a_service_logs_its_role_version_and_topics_once(headwater_kafka, tmp_path, command):
    config, key = fresh_config(headwater_kafka, partitions=1), new_key()
    (app := tmp_path / "idle.py").write_text(APP)
    variables = {
        "HEADWATER_ENCRYPTION_KEY": key,
        "HEADWATER_WEB_TOKEN": TOKEN,
        "HEADWATER_CONSOLE_TOKEN": TOKEN,
        "HEADWATER_CONSOLE_LISTEN": "127.0.0.1:0",
        "HEADWATER_BACKUP": str(tmp_path / "backup"),
        "XDG_DATA_HOME": str(tmp_path),
    }
    with programs(config, tmp_path) as started:
        words = [word.format(app=app) for word in command.split()]
        service = started.start("service", "headwater", words, **variables)
        for role in COMMANDS[command]:
            service.await_logged(f"starting {role} ")
        service.send_signal(signal.SIGTERM)
        service.wait()
    text = service.log.read_text()
    lines = re.findall(r"starting (\w+) service\S*: Headwater (\S+), reads (.+) at (\S+)", text)
    assert sorted(role for role, *_ in lines) == sorted(COMMANDS[command])
    for _, version, topics, servers in lines:
        assert (version, servers) == (__version__, config.bootstrap_servers)
        assert all(topic.startswith(config.prefix) for topic in topics.split(", "))
    assert key not in text
    assert TOKEN not in text


def test_a_password_in_the_address_is_not_logged(caplog):
    with caplog.at_level(logging.INFO, "headwater.start"):
        log_start(Config(bootstrap_servers="user:secret@127.0.0.1:1", node_id="c-1"), "compactor")
    assert caplog.messages == [
        f"starting compactor c-1: Headwater {__version__}, reads headwater.events at 127.0.0.1:1"
    ]
