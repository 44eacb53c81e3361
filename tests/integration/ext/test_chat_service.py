"""The example chat service: its agents in memory, and the whole over HTTP while nodes fail."""

import re
import shutil
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import import_module
from uuid import uuid4

import httpx
import psutil
import pytest
import uvicorn
from openai import AsyncOpenAI

import headwater
from examples.mock_server import echo, mock_server
from headwater.recovery.replay import history
from headwater.testing import crash_at_every_point
from tests.support.clusters import fresh_config
from tests.support.http_site import events_in, repeated, run_input
from tests.support.processes import ROOT, eventually, programs

AGENTS = "examples.chat_service.agents"
RESEARCHED = "About: Research tabs About: Argue against: tabs About: Argue for: tabs"
PATIENCE_S = 120


def texts(messages):
    return [each["content"] for each in messages]


@pytest.mark.slow
def test_a_conversation_survives_a_crash_at_every_point(monkeypatch):
    def open_question(harness):
        return harness.state("chat").data["interrupts"][0]["id"]

    def scenario(harness):
        client = httpx.AsyncClient(verify=False, trust_env=False)  # loading certificates is slow
        monkeypatch.setattr(agents, "llm", AsyncOpenAI(http_client=client))
        harness.start("chat", kind=agents.chat)
        for subject in ("vim", "tabs"):
            harness.send("chat", f"Research {subject}", topic="user")
        expired = open_question(harness)
        harness.advance("1d")
        with pytest.raises(headwater.errors.AnswerRefused):
            harness.send("chat", True, topic=expired)
        assert harness.agents() == ["chat"]
        harness.send("chat", True, topic=open_question(harness))
        assert texts(harness.state("chat").messages) == ["Research vim", "1", "Research tabs", "2"]

    def count_notes(messages):
        notes = sum(each["role"] == "system" for each in messages)
        return {"role": "assistant", "content": str(notes)}

    with mock_server(count_notes) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        agents = import_module(AGENTS)
        assert crash_at_every_point(scenario, agents.chat, agents.researcher) > 30


class Conversation:
    def __init__(self, http, user):
        self.http, self.id, self.login = http, str(uuid4()), {"X-User": user}
        self.path, self.agent_id = f"/agents/chat/{self.id}", f"web:chat:{user}:{self.id}"
        repeated(partial(http.put, self.path, json={}, headers=self.login), 200, 201)

    def post(self, path, body, status=200):
        headers = self.login | {"Idempotency-Key": str(body)}
        request = partial(self.http.post, f"{self.path}/{path}", json=body, headers=headers)
        return repeated(request, status).json()

    def ask(self, text):
        return self.post("calls/user", text)["reply"]

    def get(self, path):
        return repeated(partial(self.http.get, path, headers=self.login), 200).json()

    def until(self, messages):
        def said():
            return texts(self.get(self.path)["state"]["messages"])

        eventually(lambda: len(said()) >= messages, PATIENCE_S, f"{messages} messages", 0.2)
        return said()

    def stream(self, method, path, **options):
        with self.http.stream(method, path, headers=self.login, **options) as stream:
            yield from events_in(stream.raise_for_status().iter_lines())

    def run(self, text):
        return self.stream("POST", "/agents/chat/ag-ui", json=run_input(self.id, text))


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


@contextmanager
def connected(port):
    def answers():
        with suppress(httpx.TransportError):
            return http.get("/agents/chat").status_code == 401

    url, limits = f"http://127.0.0.1:{port}", httpx.Limits(max_keepalive_connections=0)
    with httpx.Client(base_url=url, timeout=PATIENCE_S, limits=limits, trust_env=False) as http:
        eventually(answers, PATIENCE_S, "the API answers", 0.3)
        yield http


@contextmanager
def serving(run, name, model):
    """A web worker, and a client of it."""
    words = ["examples.chat_service.api:app", "--port", port := free_port()]
    started = run.start(name, "uvicorn", words, XDG_DATA_HOME=str(run.directory), **model)
    with connected(port) as http:
        yield started, http


def shut_down(worker):
    worker.send_signal(signal.SIGTERM)
    worker.await_logged("Application shutdown complete")
    worker.wait()


@pytest.mark.kafka
@pytest.mark.timeout(300)
def test_streams_an_erasure_and_a_shutdown(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with (
        mock_server(echo) as model,
        programs(config, tmp_path) as run,
        headwater.connect(config) as hw,
        serving(run, "a", model) as (worker, http),
    ):
        cancelled, idle = Conversation(http, "u1"), Conversation(http, "u1")
        assert idle.ask("hello") == idle.ask("hello") == "About: hello"
        streams = [each.stream("GET", f"{each.path}/events") for each in (cancelled, idle)]
        assert all(next(each)["reset"] for each in streams)
        hw.cancel(cancelled.agent_id)
        assert list(streams[0])[-1]["status"] == "cancelled"

        erased = Conversation(http, "u2")
        assert http.get(erased.path, headers=idle.login).status_code == 404
        assert http.delete("/me").status_code == 401
        assert http.delete("/me", headers=erased.login).status_code == 204
        assert set(hw.agents()) == {cancelled.agent_id, idle.agent_id}
        shut_down(worker)
        streams[1].close()


@pytest.mark.kafka
@pytest.mark.fault
@pytest.mark.long
@pytest.mark.timeout(600)
def test_over_http_through_a_kill_and_a_rolling_restart(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1, profile="default")
    killed = threading.Event()

    def reply(messages):
        def stalling():
            yield "Half"
            killed.wait(PATIENCE_S)

        return echo(messages) if killed.is_set() else {"role": "assistant", "content": stalling()}

    def worker(name):
        return stack.enter_context(serving(run, name, model))

    with (
        mock_server(reply) as model,
        programs(config, tmp_path) as run,
        headwater.connect(config) as hw,
    ):
        for service in ("detect", "heal"):
            run.start(service, "headwater", [service])
        with ExitStack() as stack:
            first, http = worker("a")
            chat, other = Conversation(http, "u1"), Conversation(http, "u2")
            assert any(event.get("delta") == "Half" for event in chat.run("hello"))
            second, chat.http = worker("b")
            other.http = chat.http
            first.kill()
            killed.set()
            *_, snapshot, _ = chat.run("hello")
            assert texts(snapshot["messages"]) == ["hello", "About: hello"]
            [question] = chat.ask("Research tabs")["__interrupt__"]
            assert chat.get("/agents/chat?waiting_for=approval")["ids"] == [chat.id]
            assert other.get("/agents/chat?waiting_for=approval")["ids"] == []

            third, _ = worker("c")
            shut_down(second)
            http = chat.http = worker("d")[1]
            chat.post("messages/user", "thanks", 202)
            approval = f"{chat.path}/answers/approval/{question['id']}?wait=0"
            repeated(partial(http.post, approval, json=True, headers=chat.login), 200, 202)
            shut_down(third)
            assert chat.until(6)[2:] == ["Research tabs", RESEARCHED, "thanks", "About: thanks"]

            assert chat.get("/agents/chat")["ids"] == [chat.id]
            researcher, _ = hw.agents(kind="researcher")
            http.delete("/me", headers=chat.login).raise_for_status()
            assert chat.get("/agents/chat")["ids"] == []
            assert http.get(chat.path, headers=chat.login).status_code == 404
            assert list(hw.agents()) == [other.agent_id]
            with pytest.raises(headwater.errors.AgentNotFound, match="erased"):
                hw.at(researcher, 1)


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(300)
def test_one_command_starts_everything_for_the_requests_of_the_readme(tmp_path):
    if not (shutil.which("curl") and shutil.which("jq")):
        pytest.skip("no curl and jq on PATH")
    readme = (ROOT / "examples/chat_service/README.md").read_text()
    _, requests = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    port = free_port()
    unset = dict.fromkeys(
        ["HEADWATER_BOOTSTRAP_SERVERS", "HEADWATER_NODE_ID", "OPENAI_API_KEY", "OPENAI_BASE_URL"],
        "",
    )
    with programs(headwater.Config(bootstrap_servers="unused", partitions=1), tmp_path) as run:
        service = run.start("all", "examples.chat_service", [], PORT=port, **unset)
        with connected(port):
            script = requests.replace("localhost:8000", f"127.0.0.1:{port}")
            printed = subprocess.check_output(["sh", "-ec", script], text=True)
        for text in ('"ids":["7"]', RESEARCHED, '"About: Thanks"', "RUN_FINISHED", "no turn"):
            assert text in printed
        children = psutil.Process(service.pid).children(recursive=True)
        service.end()
        assert not psutil.wait_procs(children, timeout=30)[1]


@pytest.mark.kafka
@pytest.mark.long
def test_an_answer_costs_bytes_in_proportion_to_its_tokens(headwater_kafka, monkeypatch):
    def reply(messages):
        return {"role": "assistant", "content": " tökën" * int(messages[-1]["content"])}

    def cost(tokens):
        """Bytes in the log, and in the server-sent events."""
        chat = Conversation(http, "u1")
        events = list(chat.run(str(tokens)))
        assert "".join(each.get("delta", "") for each in events) == " tökën" * tokens
        changes = history(api.app.state.hw.client._recovery, chat.agent_id)
        return sum(each.size_bytes for each in changes), len(str(events))

    config, port = fresh_config(headwater_kafka, partitions=1, lease="30s"), free_port()
    with mock_server(reply) as model, ExitStack() as stack:
        for name, value in model.items():
            monkeypatch.setenv(name, value)
        agents, api = import_module(AGENTS), import_module("examples.chat_service.api")
        client = httpx.AsyncClient(verify=False, trust_env=False)
        monkeypatch.setattr(agents, "llm", AsyncOpenAI(http_client=client))
        monkeypatch.setattr(api, "host", partial(headwater.host, config=config))
        server = uvicorn.Server(uvicorn.Config(api.app, port=int(port), ws="none", log_config=None))
        (thread := threading.Thread(target=server.run)).start()
        stack.callback(thread.join)
        stack.callback(setattr, server, "should_exit", True)
        with connected(port) as http:
            few, many = cost(100), cost(400)
    assert many[0] < 4.2 * few[0] and many[1] < 4.2 * few[1]
