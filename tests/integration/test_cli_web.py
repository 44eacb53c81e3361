"""`headwater web` as a process."""

import re
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import httpx
import pytest

import headwater
from tests.support.clusters import fresh_config
from tests.support.processes import environment, eventually

TOKEN = "the-token-of-a-test"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}
COMMAND = [sys.executable, "-m", "headwater", "-v"]
APP = """
from typing import Annotated
from pydantic import AfterValidator
from headwater.web import Exposed

Broken = Annotated[str, AfterValidator(lambda text: {}[text])]
exposed = [Exposed("Order", task=None, show=["step"]), Exposed("Broken", task=Broken)]
"""


@contextmanager
def serving(config, folder, **more):
    (folder / "app.py").write_text(APP)
    more |= {"HEADWATER_WEB_TOKEN": TOKEN, "HEADWATER_METRICS_LISTEN": "127.0.0.1:0"}
    words, variables = [*COMMAND, "web", "app", "--listen=0"], environment(config) | more
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(
            words, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=log, text=True
        ) as process,
    ):
        try:
            url = process.stdout.readline().strip()
            assert url, (folder / "log").read_text()
            with httpx.Client(base_url=url, headers=HEADERS, timeout=60) as http:
                yield process, http
        finally:
            process.kill()


def probe(folder, path):
    return httpx.get(re.search(r"(http://\S+)/metrics", (folder / "log").read_text())[1] + path)


@pytest.mark.kafka
def test_it_serves_real_ids_and_a_stop_ends_streams_and_waits(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw, serving(config, tmp_path) as (process, http):
        eventually(lambda: probe(tmp_path, "/readyz").is_success, 60, "it is ready")
        assert http.get("Order", headers={"Authorization": ""}).status_code == 401
        assert http.put("Order/a", json={}).status_code == 201
        assert hw.status("a") == "pending"
        with closing(HTTPConnection("127.0.0.1", http.base_url.port, timeout=60)) as waiting:
            waiting.request("GET", "/Order/a/result?wait=30", headers=HEADERS)
            with http.stream("GET", "Order/a/events") as stream:
                lines = stream.iter_lines()
                next(lines)
                process.terminate()
                assert "event: end" not in list(lines)  # raises if the connection is cut
            assert waiting.getresponse().status == 503
        assert process.wait(60) == 0
    assert not re.search(f"Traceback|ERROR|stream of|{TOKEN}", (tmp_path / "log").read_text())


@pytest.mark.long
def test_it_starts_and_stops_without_kafka_and_logs_no_content(tmp_path):
    key = subprocess.check_output([*COMMAND, "encryption", "new-key"], text=True).split()[0]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        config = headwater.Config(bootstrap_servers=f"127.0.0.1:{closed.getsockname()[1]}")
        with serving(config, tmp_path, HEADWATER_ENCRYPTION_KEY=key) as (process, http):
            refused = http.get("Order")
            assert refused.status_code == 503 and refused.headers["Retry-After"]
            assert [probe(tmp_path, e).status_code for e in ("/healthz", "/readyz")] == [200, 503]
            assert http.put("Broken/a", json="confidential").status_code == 500
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
    log = (tmp_path / "log").read_text()
    assert "KeyError" in log and "confidential" not in log
