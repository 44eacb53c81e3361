"""`http_app` under uvicorn, its nodes, and a client for it."""

import json
import signal
import time
from collections import Counter
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import httpx
import psutil

from headwater.local.ports import choose_nodes
from tests.support.http_app import TOKEN
from tests.support.pages import applied
from tests.support.processes import eventually

PATIENCE_S = 90
ONE_PAYMENT = ["begun", "ended"]
LOGIN = {"Authorization": f"Bearer {TOKEN}"}


class DeskClient(httpx.Client):
    """Its paths begin with an agent's id."""

    def __init__(self, server, origin, chats=()):
        url = f"{origin}/agents/desk"
        kept = httpx.Limits(keepalive_expiry=None)
        super().__init__(
            base_url=url, headers=LOGIN, timeout=PATIENCE_S, limits=kept, trust_env=False
        )
        self.server, self.origin, self.process = server, origin, psutil.Process(server.pid)
        self.chats = chats

    def start(self, name):
        return self.put(name, json={"name": "Ada"})

    def write(self, path, body, **query):
        """The body is also the key."""
        return self.post(path, json=body, params=query, headers={"Idempotency-Key": str(body)})

    def reply(self, path, body):
        return repeated(partial(self.write, path, body), 200).json()["reply"]

    def state(self, name):
        return repeated(partial(self.get, name), 200).json()["state"]

    def head_of_stream(self, name):
        with self.stream("GET", f"{name}/events") as response:
            return response

    def chat(self, kind, name, text=None, **more):
        """An AG-UI run. The text is also its message's id."""
        return self.post(f"{self.origin}/agents/{kind}/ag-ui", json=run_input(name, text, **more))

    def chat_events(self, *words):
        return events_in(repeated(partial(self.chat, *words), 200).iter_lines())

    def stop_turn(self, kind, name, token=TOKEN):
        url = f"{self.origin}/agents/{kind}/{name}/stop-turn"
        return self.post(url, json={}, headers={"Authorization": f"Bearer {token}"})

    def chat_routes(self):
        """As `all_routes`, for each kind of chat."""
        routes = {}
        for kind in self.chats:
            for name in ("stop", "resume"):
                *_, asked = self.chat_events(kind, name, f"Pay {kind}")
            answer = {"interruptId": asked["outcome"]["interrupts"][0]["id"], "payload": True}
            resume = [answer | {"status": "resolved"}]
            routes |= {
                f"{kind} say": (partial(self.chat, kind, "say", "Say first"), 200),
                f"{kind} resume": (partial(self.chat, kind, "resume", resume=resume), 200),
                f"{kind} stop": (partial(self.stop_turn, kind, "stop"), 202),
            }
        return routes

    def check_one_turn(self, bank):
        """Of each write of `chat_routes`."""
        answers = {
            "say": ["It is said"],
            "resume": ["Checking", "It is paid"],
            "stop": ["Checking"],
        }
        for kind in self.chats:
            for name, expected in answers.items():
                *_, snapshot, _ = self.chat_events(kind, name, "Say last")
                found = [each["content"] for each in snapshot["messages"] if each["role"] != "tool"]
                assert found[1:] == [*expected, "Say last", "It is said"], (kind, name, found)
            assert (bank / f"{kind}.payments").read_text().split() == ONE_PAYMENT

    def all_routes(self, stem, wait_s):
        """A request for each route, with the statuses of its success. Each has its own agent."""
        for verb in ("read", "send", "call", "answer", "cancel", "result"):
            repeated(partial(self.start, f"{stem}-{verb}"), 200, 201)
            self.reply(f"{stem}-{verb}/calls/{'close' if verb == 'result' else 'note'}", "first")
        [question] = self.reply(f"{stem}-answer/calls/ask", "May I?")["__interrupt__"]
        call, answer = partial(self.write, wait=wait_s), f"answers/approval/{question['id']}"
        return {
            "start": (partial(self.start, f"{stem}-start"), 200, 201),
            "send": (partial(self.write, f"{stem}-send/messages/note", "sent"), 202),
            "call": (partial(call, f"{stem}-call/calls/note", "called"), 200),
            "answer": (partial(call, f"{stem}-answer/{answer}", True), 200),
            "cancel": (partial(self.write, f"{stem}-cancel/cancel", {}), 202),
            "list": (partial(self.get, ""), 200),
            "read": (partial(self.get, f"{stem}-read"), 200),
            "result": (partial(self.get, f"{stem}-result/result?wait={wait_s}"), 200),
            "events": (partial(self.head_of_stream, f"{stem}-read"), 200),
        }

    def check_one_effect(self, stem):
        """Of each write of `all_routes`. A duplicate would come before the last message."""
        expected = {"send": ["first", "sent"], "call": ["first", "called"]}
        for verb, messages in (expected | {"answer": ["first", True], "start": []}).items():
            self.reply(f"{stem}-{verb}/calls/note", "last")
            found = self.state(f"{stem}-{verb}")["messages"]
            assert found == [*messages, "last"], (verb, found)
        outcome = repeated(partial(self.get, f"{stem}-cancel/result"), 200).json()
        assert outcome["status"] == "cancelled", outcome


class PatchedPage:
    """The state that a client builds from one or more streams."""

    def __init__(self):
        self.state, self.last_id, self.marks = None, None, Counter()

    def add(self, event_id, data):
        assert int(event_id) > int(self.last_id or 0), f"event {event_id} follows {self.last_id}"
        self.state = applied(self.state, SimpleNamespace(to_json=lambda: data))
        self.marks.update(name for name, value in json.loads(data).items() if value is True)
        self.last_id = event_id

    def read_until(self, lines, text):
        """Apply events until the state contains a text."""
        deadline_s = time.monotonic() + PATIENCE_S  # pings keep a read from timing out
        while text not in str(self.state):
            assert time.monotonic() < deadline_s, f"no {text} in {self.state!s:.500}"
            event = dict(line.split(": ", 1) for line in iter(partial(next, lines), ""))
            assert event, "the stream has ended"
            if "id" in event:
                self.add(event["id"], event["data"])


def run_input(thread_id, text=None, **more):
    messages = [{"id": text, "role": "user", "content": text}] if text else []
    return {"threadId": thread_id, "runId": "1", "messages": messages, **more}


def events_in(lines):
    return (json.loads(line[5:]) for line in lines if line.startswith("data:"))


def repeated(request, *statuses):
    """The response with one of these statuses. Only 202, 429 and 503 may precede it."""
    responses = []

    def has_succeeded():
        responses.append(response := request())
        assert response.status_code in (*statuses, 202, 429, 503), (response.url, response.text)
        return response.status_code in statuses

    eventually(has_succeeded, PATIENCE_S, lambda: f"{responses[-1].url}: {responses[-1]}", 0.1)
    return responses[-1]


def start_node(run, name="node", *, graph=False, **env):
    kinds = ["http_app:desk", "http_chat:cashier"] + ["http_graph:CashierGraph"] * graph
    words = ["-v", "node", "run", *(f"tests.support.{each}" for each in kinds), "--no-supervise"]
    folder = str(run.directory)
    return run.start(name, "headwater", words, BANK=folder, XDG_DATA_HOME=folder, **env)


@contextmanager
def site(run, *, workers=1, env=None, graph=False, port=None, **limits):
    """Yields a `DeskClient`. The server must log no traceback."""
    port = str(port or choose_nodes(1)[0].port)
    module, chats = ("http_graph", ["function", "graph"]) if graph else ("http_app", ["function"])
    words = [f"tests.support.{module}:api", "--port", port, "--workers", str(workers)]
    words += ["--no-access-log", "--timeout-keep-alive", "600"]
    words += ["--timeout-worker-healthcheck", "30"]
    limits.setdefault("timeout", "60s")
    env = {"LIMITS": json.dumps(limits), "XDG_DATA_HOME": str(run.directory), **(env or {})}
    server = run.start(f"web-{port}-{len(list(run))}", "uvicorn", words, **env)
    with DeskClient(server, f"http://127.0.0.1:{port}", chats) as client:

        def all_listen():
            assert server.running, server.tail()
            has_started = server.log.read_text().count("startup complete") == workers
            ports = client.process.net_connections("tcp")
            return has_started and any(each.status == psutil.CONN_LISTEN for each in ports)

        eventually(all_listen, PATIENCE_S, server.tail, 0.1)
        yield client
    server.send_signal(signal.SIGTERM)
    server.wait()
    assert "Traceback" not in server.log.read_text(), server.tail(200)
