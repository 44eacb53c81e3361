"""The guide's subclass of `HttpAgent`, against a server whose responses each test writes."""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Empty, Queue

import pytest

from tests.support.ag_ui import ag_ui_tabs
from tests.support.http_site import LOGIN
from tests.support.processes import PATIENCE_S

pytestmark = pytest.mark.slow

RUN, STOP = "/chat/ag-ui", "/chat/a%20b/stop-turn"
IDS = {"threadId": "a b", "runId": "1"}
STARTED = {"type": "RUN_STARTED", **IDS}
HELLO = {"id": "u1", "role": "user", "content": "Hello"}
ANSWER = {"id": "a1", "role": "assistant", "content": "It is said"}
MORE = {"id": "u2", "role": "user", "content": "More"}
QUESTION = {"id": "q1", "reason": "approval"}


def draft(text):
    return [
        {"type": "TEXT_MESSAGE_START", "messageId": "a1", "role": "assistant"},
        {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a1", "delta": text},
    ]


def snapshot(*messages):
    return {"type": "MESSAGES_SNAPSHOT", "messages": messages}


def finished(outcome="success", **more):
    return {"type": "RUN_FINISHED", **IDS, "outcome": {"type": outcome, **more}}


def stubs(*messages):
    return [{"id": each["id"], "role": "known"} for each in messages]


class HeldRequest(BaseHTTPRequestHandler):
    """Stays open until the test ends it. A body ends with its connection, as behind nginx."""

    def do_POST(self):
        self.body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.has_ended, self.began_s = threading.Event(), time.monotonic()
        self.server.held.append(self)
        self.server.requests.put(self)
        self.has_ended.wait()

    def log_message(self, *words):
        pass

    def begin(self, *events, **headers):
        self.send_response(200)
        for name, value in {"Content-Type": "text/event-stream", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"".join(b"data: %s\n\n" % json.dumps(e).encode() for e in events))
        return self

    def end(self, rest=b""):
        self.wfile.write(rest)
        self.has_ended.set()

    def stream(self, *events):
        self.begin(STARTED, *events).end()

    def reply(self, status, error=""):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.end(json.dumps({"error": error}).encode())


class ScriptedChat(ThreadingHTTPServer):
    """A server, and a tab with the subclass."""

    def __init__(self, open_tab):
        super().__init__(("127.0.0.1", 0), HeldRequest)
        self.requests, self.held = Queue(), []
        url = f"http://127.0.0.1:{self.server_port}"
        self.tab = open_tab(url, "chat", IDS["threadId"], client="HeadwaterAgent")

    def take(self, path=RUN):
        request = self.requests.get(timeout=PATIENCE_S)
        assert (request.path, request.headers["Authorization"]) == (path, LOGIN["Authorization"])
        return request

    def send(self, message):
        self.tab.run(message=message)
        return self.take()

    def check_silence(self):
        with pytest.raises(Empty):
            self.requests.get(timeout=0.2)


@pytest.fixture(scope="module")
def open_tab():
    with ag_ui_tabs() as opening:
        yield opening


@pytest.fixture
def open_chat(open_tab):
    def opened():
        chats.append(chat := ScriptedChat(open_tab))
        threading.Thread(target=chat.serve_forever, args=(0.01,)).start()
        return chat

    chats = []
    yield opened
    for chat in chats:
        chat.tab.call("detachActiveRun")
        chat.shutdown()
        for request in chat.held:
            request.has_ended.set()
        chat.server_close()


@pytest.fixture
def chat(open_chat):
    return open_chat()


def test_only_new_and_edited_messages_are_sent_whole(chat):
    chat.tab.run()
    chat.take().stream(snapshot(HELLO, ANSWER), finished())
    assert chat.tab.outcome() == "success"
    (request := chat.send(MORE)).reply(500)
    assert request.body["messages"] == [*stubs(HELLO, ANSWER), MORE]
    assert "HTTP 500" in chat.tab.thrown()
    chat.tab.run(edit=(edited := HELLO | {"content": "Bye"}))
    assert chat.take().body["messages"] == [edited, *stubs(ANSWER), MORE]


def test_a_run_is_repeated_until_it_finishes(open_chat):
    call = {"type": "TOOL_CALL_START", "toolCallId": "c1", "toolCallName": "pay"}
    failures = [
        lambda each: each.end(),
        lambda each: each.stream(*draft("It")),
        lambda each: each.stream(call | {"parentMessageId": "a1"}),
        lambda each: each.begin(STARTED, *draft("It")).end(b'data: {"type": "RUN_FIN'),
        lambda each: each.begin(STARTED, *draft("It"), **{"Content-Length": "9999"}).end(),
        lambda each: each.stream({"type": "RUN_ERROR", "code": "Reconnect", "message": ""}),
        *(lambda each, status=status: each.reply(status) for status in (429, 502, 503, 504)),
    ]
    chats = [open_chat() for _ in failures]  # at once, since each pauses for a second
    for chat, fail in zip(chats, failures, strict=True):
        fail(chat.send(HELLO))
    for chat in chats:
        request = chat.take()
        assert request.body["messages"] == [HELLO]
        assert request.began_s - chat.held[0].began_s > 0.9
        ending = {"type": "TEXT_MESSAGE_END", "messageId": "a1"}
        request.stream(*draft("It is said"), ending, snapshot(HELLO, ANSWER), finished())
        assert (chat.tab.outcome(), chat.tab.messages) == ("success", [HELLO, ANSWER])
        assert chat.tab.values("TEXT_MESSAGE_CONTENT", "delta")[-1] == "It is said"


def test_a_stop_waits_for_its_message_and_is_repeated_with_one_key(chat):
    request = chat.send(HELLO)
    chat.tab.call("abortRun")
    chat.check_silence()
    request.begin(STARTED)
    (first := chat.take(STOP)).reply(503)
    (second := chat.take(STOP)).reply(202)
    assert first.headers["Idempotency-Key"] == second.headers["Idempotency-Key"] is not None
    chat.take().stream(snapshot(HELLO), finished("cancelled"))
    assert chat.tab.outcome() == "cancelled"

    chat.send(MORE).begin(STARTED)
    chat.tab.call("abortRun")
    assert chat.take(STOP).headers["Idempotency-Key"] != first.headers["Idempotency-Key"]


def test_a_stopped_message_that_has_not_arrived_is_not_sent_again(chat):
    request = chat.send(HELLO)
    chat.tab.call("abortRun")
    chat.check_silence()
    request.reply(502)
    chat.take(STOP).reply(404, "AgentNotFound")
    (request := chat.take()).stream(snapshot(), finished())
    assert (request.body["messages"], chat.tab.outcome()) == ([], "success")


def test_a_refused_stop_fails_the_run(chat):
    chat.send(HELLO).begin(STARTED, *draft("It"))
    chat.tab.await_draft("It")
    chat.tab.call("abortRun")
    chat.take(STOP).reply(409, "NotStoppable")
    assert "NotStoppable" in chat.tab.thrown()


def test_the_next_message_waits_for_the_stop(chat):
    chat.send(HELLO).begin(STARTED)
    chat.tab.call("abortRun").run(message=MORE)
    stop = chat.take(STOP)
    chat.check_silence()
    stop.reply(202)
    assert chat.take().body["messages"][-1] == MORE


def test_a_detached_run_is_neither_stopped_nor_repeated(chat):
    (request := chat.send(HELLO)).begin(STARTED, *draft("It"))
    chat.tab.await_draft("It")
    chat.tab.call("detachActiveRun").call("abortRun")
    request.connection.settimeout(PATIENCE_S)
    assert request.rfile.read() == b""
    assert chat.send(MORE).body["messages"][-1] == MORE  # it follows all requests of the first run


def test_a_refused_message_is_not_sent_again(chat):
    chat.send(HELLO).reply(422, "InvalidInput")
    assert "InvalidInput" in chat.tab.thrown()
    assert chat.send(MORE).body["messages"] == [MORE]


def test_a_failed_answer_does_not_lock_the_chat(chat):
    chat.send(HELLO).stream(snapshot(HELLO), finished("interrupt", interrupts=[QUESTION]))
    chat.tab.answer(payload=True)
    (request := chat.take()).stream({"type": "RUN_ERROR", "code": "CallFailed", "message": ""})
    assert request.body["resume"] == [{"interruptId": "q1", "status": "resolved", "payload": True}]
    assert (chat.tab.thrown(), chat.tab.values("RUN_ERROR", "code")) == ("", ["CallFailed"])
    assert chat.send(MORE).body["messages"] == [*stubs(HELLO), MORE]
