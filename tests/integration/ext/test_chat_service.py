"""The example chat service: its agents in memory, and the whole over HTTP while nodes fail."""

import json
import signal
import socket
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from importlib import import_module
from itertools import takewhile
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
from tests.support.processes import eventually, programs

AGENTS = "examples.chat_service.agents"
RESEARCHED = "About: Argue against: tabs About: Argue for: tabs"
PATIENCE_S = 120


def texts(messages):
    return [each["content"] for each in messages]


def test_a_conversation_survives_a_crash_at_every_point(monkeypatch):
    def ask(harness, text):
        return harness.send("chat", {"text": text, "research": True}, topic="user")

    def scenario(harness):
        client = httpx.AsyncClient(verify=False, trust_env=False)  # loading certificates is slow
        monkeypatch.setattr(agents, "llm", AsyncOpenAI(http_client=client))
        harness.start("chat", kind=agents.Chat)
        expired, question = ask(harness, "vim"), ask(harness, "tabs")
        harness.advance("1d")
        harness.send("chat", {"question": expired, "approved": True}, topic="approval")
        assert harness.agents() == ["chat"]
        harness.send("chat", {"question": question, "approved": True}, topic="approval")
        assert texts(harness.state("chat").messages) == ["vim", "1", "tabs", "2"]

    def count_notes(messages):
        notes = sum(each["role"] == "system" for each in messages)
        return {"role": "assistant", "content": str(notes)}

    with mock_server(count_notes) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        agents = import_module(AGENTS)
        assert crash_at_every_point(scenario, agents.Chat, agents.Researcher) > 30


class Conversation:
    def __init__(self, http, user):
        self.http, self.id = http, str(uuid4())
        self.path = f"/chats/{self.id}"
        assert http.put(f"/users/{user}{self.path}").json() == {"created": True}

    def say(self, text, **more):
        body, headers = {"text": text, **more}, {"Idempotency-Key": text}
        sent = self.http.post(f"{self.path}/messages", json=body, headers=headers)
        return sent.raise_for_status().json()["question"]

    def ask(self, text):
        body, headers = {"text": text, "wait": True}, {"Idempotency-Key": text}
        sent = self.http.post(f"{self.path}/messages", json=body, headers=headers)
        return sent.raise_for_status().json()["answer"]

    def approve(self, question):
        body = {"question": question, "approved": True}
        self.http.post(f"{self.path}/approvals", json=body).raise_for_status()

    def until(self, status, messages):
        def has_arrived():
            found.update(self.http.get(self.path).raise_for_status().json())
            return found["status"] == status and len(found["messages"]) >= messages

        found = {}
        eventually(has_arrived, PATIENCE_S, f"{status} with {messages} messages", 0.2)
        return texts(found["messages"])

    def events(self, after, until):
        """The updates up to the first that has a text."""
        headers = {"Last-Event-ID": str(after)}
        with self.http.stream("GET", f"{self.path}/events", headers=headers) as stream:
            for line in stream.iter_lines():
                if line.startswith("data: "):
                    yield json.loads(line.removeprefix("data: "))
                    if until in line:
                        return


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


@contextmanager
def connected(port):
    def answers():
        with suppress(httpx.TransportError):
            return http.get("/users/u1/chats").is_success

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
def test_a_stream_ends_with_its_chat_and_does_not_block_a_shutdown(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with (
        mock_server(echo) as model,
        programs(config, tmp_path) as run,
        headwater.connect(config) as hw,
        serving(run, "a", model) as (worker, http),
    ):
        cancelled, idle = Conversation(http, "u1"), Conversation(http, "u1")
        assert idle.ask("hello") == idle.ask("hello") == "About: hello"
        streams = [each.events(0, until="the end") for each in (cancelled, idle)]
        assert [next(each)["version"] for each in streams] == [1, 1]
        hw.cancel(cancelled.id)
        assert list(streams[0])[-1]["outcome"]["status"] == "cancelled"
        with closing(streams[1]):
            shut_down(worker)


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
            assert chat.say("hello") == chat.say("hello")
            seen = list(chat.events(0, until="Half"))
            second, chat.http = worker("b")
            first.kill()
            killed.set()
            assert chat.ask("hello") == "About: hello"
            question = chat.say("tabs", research=True)
            seen += chat.events(seen[-1]["version"], until='"approval"')
            assert [each["version"] for each in seen] == list(range(1, len(seen) + 1))
            assert chat.http.get("/users/u1/chats?waiting_for=approval").json() == [chat.id]
            assert chat.http.get("/users/u2/chats?waiting_for=approval").json() == []

            third, _ = worker("c")
            shut_down(second)
            http = chat.http = worker("d")[1]
            chat.approve(question)
            chat.say("thanks")
            shut_down(third)
            assert chat.until("idle", 6) == [
                *("hello", "About: hello"),
                *("tabs", f"About: tabs {RESEARCHED}"),
                *("thanks", "About: thanks"),
            ]

            assert http.get("/users/u1/chats").json() == [chat.id]
            assert len(list(hw.agents())) == 4
            http.delete("/users/u1").raise_for_status()
            assert http.get("/users/u1/chats").json() == []
            assert http.get(chat.path).status_code == 404
            assert list(hw.agents()) == [other.id]
            with pytest.raises(headwater.errors.AgentNotFound, match="erased"):
                hw.at(f"{chat.id}/{question}/for", 1)


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(300)
def test_one_command_starts_everything_and_an_approval_expires(tmp_path):
    port = free_port()
    unset = dict.fromkeys(
        ["HEADWATER_BOOTSTRAP_SERVERS", "HEADWATER_NODE_ID", "OPENAI_API_KEY", "OPENAI_BASE_URL"],
        "",
    )
    with programs(headwater.Config(bootstrap_servers="unused", partitions=1), tmp_path) as run:
        service = run.start(
            "all", "examples.chat_service", [], PORT=port, APPROVAL_SECONDS="1", **unset
        )
        with connected(port) as http:
            chat = Conversation(http, "u1")
            assert chat.say("tabs", research=True) == 100
            assert chat.until("idle", 2)[1] == "About: tabs The research was not approved."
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
        with http.stream("GET", f"{chat.path}/events") as stream:
            chat.say(str(tokens))
            lines = list(takewhile(lambda line: '"assistant"' not in line, stream.iter_lines()))
        assert sum('"/data/draft"' in line for line in lines) == tokens
        assert sum('"op":"text"' in line for line in lines) == tokens - 2
        stored = sum(
            each.size_bytes for each in history(api.app.state.hw.client._recovery, chat.id)
        )
        return stored, sum(map(len, lines))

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
