"""The HTTP routes under uvicorn, with Schemathesis, Chromium, and readers that leave or stall."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import httpx
import pytest

from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.console import chromium
from tests.support.http_app import DESK, TOKEN
from tests.support.http_site import LOGIN, PATIENCE_S, PatchedPage, repeated, site, start_node
from tests.support.processes import eventually, programs

pytestmark = pytest.mark.kafka

SETTINGS = """
seed = 1
checks.enabled = true
request-timeout = 90
suppress-health-check = ["all"]
generation = { max-examples = 5, database = "none", no-shrink = true }
parameters = { wait = 0 }
"""
EXISTING = "".join(
    f"""
[[operations]]
include-operation-id-regex = "^desk_({operations})"
parameters = {{ id = "a-{operations.split("|")[0]}", question = "QUESTION", wait = 0 }}
"""
    for operations in ("read|start", "send", "call", "answer", "cancel", "result|events")
)
FRESH_IDS = """
import uuid

import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.method.upper() == "PUT":  # another task under a used id gets 422
        case.path_parameters["id"] = uuid.uuid4().hex
"""
CHAT = """
[[operations]]
include-operation-id = "function_stop_turn"
parameters = { id = "stopped" }

[[operations]]
include-operation-id = "function_ag_ui"
checks.allow_header_conformance.enabled = false  # GET on this path reads the agent "ag-ui"
checks.positive_data_acceptance.enabled = false  # the longest threadId depends on the caller
"""
LISTEN = """() => {
    window.seen = {opened: 0, events: [], end: null};
    window.source = new EventSource("/agents/desk/browsed/events");
    source.onopen = () => seen.opened++;
    source.onmessage = event => seen.events.push([event.lastEventId, event.data, seen.opened]);
    source.addEventListener("end", event => { seen.end = JSON.parse(event.data); source.close() });
}"""


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, lease="30s")


@pytest.fixture(scope="module")
def run(config, tmp_path_factory):
    with programs(config, tmp_path_factory.mktemp("http")) as run:
        start_node(run)
        yield run


def served_to_schemathesis(web, folder, operations, more_settings):
    """The URLs that have succeeded, as one text. It must find no fault."""
    settings, report = folder / "schemathesis.toml", folder / "report.har"
    settings.write_text(SETTINGS + more_settings)
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", settings, "run"]
    command += [f"{web.origin}/agents/openapi.json", "-H", f"Authorization: Bearer {TOKEN}"]
    command += ["--include-operation-id-regex", operations, "--report-har-path", report]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    entries = json.loads(report.read_text())["log"]["entries"]
    return " ".join(each["request"]["url"] for each in entries if each["response"]["status"] < 300)


@pytest.mark.parametrize("agents", ["existing", pytest.param("generated", marks=pytest.mark.long)])
def test_schemathesis_finds_no_fault(run, tmp_path, agents):
    with site(run, stream_time="10ms") as web:
        if agents == "existing":
            web.all_routes("a", wait_s=0)
            [question] = web.reply("a-answer/calls/ask", "May I?")["__interrupt__"]
            text = EXISTING.replace("QUESTION", question["id"])
            (tmp_path / "fresh_ids.py").write_text(FRESH_IDS)
            text = 'hooks = "fresh_ids"' + text
        else:  # the longest id depends on the caller's name, which no schema can express
            text = "checks.positive_data_acceptance.enabled = false"
        served = served_to_schemathesis(web, tmp_path, "^desk_", text)
    for route in ("/messages/", "/calls/", "/answers/", "/cancel", "/result", "/events"):
        assert agents == "generated" or route in served, route


@pytest.mark.long
def test_schemathesis_finds_no_fault_in_a_chat(run, tmp_path):
    with site(run, stream_time="10ms") as web:
        web.chat_events("function", "stopped", "Pay nothing")
        served = served_to_schemathesis(web, tmp_path, "_(ag_ui|stop_turn)$", CHAT)
    assert "/ag-ui" in served and "/stop-turn" in served


def listening(browser, web):
    repeated(partial(web.start, "browsed"), 200, 201)
    tab = browser.new_page(extra_http_headers=LOGIN)
    tab.set_default_timeout(PATIENCE_S * 1000)
    tab.goto(f"{web.origin}/pid")
    tab.evaluate(LISTEN)
    return tab


def test_an_event_source_continues_over_the_ends_of_streams(run):
    notes, page = [], PatchedPage()

    def note_until_reconnected():
        notes.append(web.reply("browsed/calls/note", f"note {len(notes)}"))
        return tab.evaluate("new Set(seen.events.map(each => each[2])).size") > 1

    with chromium() as browser, site(run, stream_time="1s") as web:
        tab = listening(browser, web)
        eventually(note_until_reconnected, PATIENCE_S, "two streams have had events", 0.1)
        web.reply("browsed/calls/close", "bye")
        tab.wait_for_function("seen.end")
        seen, state = tab.evaluate("seen"), web.state("browsed")
    for event_id, data, _ in seen["events"]:
        page.add(event_id, data)
    assert (page.state, state["messages"], page.marks["reset"]) == (state, [*notes, "bye"], 1)
    assert seen["end"] == {"status": "done", "value": "bye", "error": None}


@pytest.mark.long
def test_an_event_source_keeps_reconnecting_during_an_outage(tmp_path):
    """It would close for good after a 503."""
    with (
        chromium() as browser,
        LocalKafka() as kafka,
        programs(fresh_config(kafka, partitions=1), tmp_path) as run,
        site(run, stream_time="1s", timeout="3s") as web,
    ):
        tab = listening(browser, web)
        tab.wait_for_function("seen.events.length")
        kafka.pause(1)
        opened = tab.evaluate("seen.opened")
        tab.wait_for_function(f"seen.opened > {opened + 1} || source.readyState == source.CLOSED")
        kafka.resume(1)
        repeated(partial(web.write, "browsed/cancel", {}), 202)
        tab.wait_for_function("source.readyState == source.CLOSED")
        assert tab.evaluate("seen.end?.status") == "cancelled"


@pytest.mark.parametrize(
    ("limit", "status"), [("per_caller", 429), pytest.param("streams", 503, marks=pytest.mark.long)]
)
def test_a_disconnection_frees_the_place_of_a_stream(run, limit, status):
    def open_stream():
        return streams.enter_context(web.stream("GET", f"{limit}/events"))

    with site(run, **{limit: 3}) as web:
        web.start(limit)
        for _ in range(5):
            with ExitStack() as streams:
                for _ in range(3):
                    repeated(open_stream, 200)
                refused = open_stream()
                assert (refused.status_code, "Retry-After" in refused.headers) == (status, True)
                assert web.get(limit).status_code == 200


def test_a_worker_sees_new_labels_and_a_new_life_at_once(run, hw):
    def statuses():
        return {web.get("moved").status_code for _ in range(2)}

    name = DESK.agent_id("ada", "moved")
    with site(run) as web:
        web.start("moved")
        for user, status in ("ada", 200), ("other", 404), ("ada", 200):
            hw.set_labels(name, {"user": user})
            assert statuses() == {status}
        hw.delete(name, erase=True)
        hw.start(name, kind=DESK.kind)
        assert statuses() == {404}


def flood(hw, name, size_mb):
    """The state itself stays at 250 KB."""
    with hw.agent(DESK.agent_id("ada", name)) as agent:
        for _ in range(4 * size_mb):
            with agent.change() as state:
                state.data["text"] = os.urandom(125_000).hex()
            agent.flush()


def start_stopped(hw, web, name):
    web.start(name)
    web.reply(f"{name}/calls/note", "first")
    hw.stop(DESK.agent_id("ada", name))


def test_a_reader_that_never_reads_loses_its_stream(run, hw):
    with site(run, streams=1, client_timeout="1s") as web:
        start_stopped(hw, web, "unread")
        with web.stream("GET", "unread/events") as unread:
            flood(hw, "unread", 20)
            repeated(partial(web.head_of_stream, "unread"), 200)
            with pytest.raises(httpx.TransportError, match=r"incomplete|reset"):
                unread.read()


@pytest.mark.long
def test_a_stalled_reader_costs_bounded_memory_and_catches_up(run, hw):
    def memory_mb_after(size_mb):
        flood(hw, "stalled", size_mb)
        return web.process.memory_info().rss / 1e6

    with site(run, client_timeout="10m") as web:
        start_stopped(hw, web, "stalled")
        with web.stream("GET", "stalled/events") as stalled:
            filled_mb = memory_mb_after(100)
            assert memory_mb_after(200) - filled_mb < 70
            state, page = web.state("stalled"), PatchedPage()
            page.read_until(stalled.iter_lines(), state["data"]["text"][:32])
            assert page.state == state
