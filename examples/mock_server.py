"""What the examples need in order to run offline: a mock of OpenAI's chat API, and a Kafka.

=========================== =====================================================================
OPENAI_API_KEY, _BASE_URL   a real endpoint instead of the mock; OPENAI_MODEL names its model
HEADWATER_BOOTSTRAP_SERVERS a Kafka that outlives the run; payments then go to ./payments.txt
=========================== =====================================================================
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory

from headwater.local import LocalKafka


def tool_call(key, name, **arguments):
    """An item of a message's ``tool_calls``."""
    function = {"name": name, "arguments": json.dumps(arguments)}
    return {"id": f"call_{key}", "type": "function", "function": function}


def pay_invoices(messages):
    """The mock's next message: it pays the numbers in the task, one sentence at a time."""
    task = messages[0]["content"]
    turn = sum(message["role"] == "assistant" for message in messages)
    batches = [numbers for part in task.split(".") if (numbers := re.findall(r"\d+", part))]
    if turn >= len(batches):
        paid = sum(message.get("content") == "paid" for message in messages)
        return {"role": "assistant", "content": f"{paid} invoices are paid."}
    calls = [tool_call(number, "Pay", invoice=int(number)) for number in batches[turn]]
    return {"role": "assistant", "content": None, "tool_calls": calls}


def search_names(messages):
    """The mock's next message: a search for each name in the question, and then the results."""
    if results := [each["content"] for each in messages if each["role"] == "tool"]:
        return {"role": "assistant", "content": " ".join(results)}
    names = re.findall(r" ([A-Z]\w+)", messages[0]["content"])
    calls = [tool_call(name, "Search", word=name) for name in names]
    return {"role": "assistant", "content": None, "tool_calls": calls}


def echo(messages):
    """The mock's next message: it repeats the last question, and any notes."""
    question = [each["content"] for each in messages if each["role"] == "user"][-1]
    notes = sorted(each["content"] for each in messages if each["role"] == "system")
    return {"role": "assistant", "content": " ".join(["About:", question, *notes])}


class FiveAtOnce:
    """Echoes slowly, and refuses a sixth call at the same time."""

    def __init__(self, work=lambda: time.sleep(0.2)):
        self.work, self.lock, self.running, self.refused = work, threading.Lock(), 0, 0

    def __call__(self, messages):
        """The next message, or None for a 429."""
        with self.lock:
            if self.running == 5:
                self.refused += 1
                return None
            self.running += 1
        self.work()
        with self.lock:
            self.running -= 1
        return echo(messages)


def deltas(message):
    """A text word by word, or as an iterator yields it; then each tool call in two pieces."""
    content = message["content"] or ""
    yield {"role": "assistant"}
    for piece in re.findall(r"\s*\S+", content) if isinstance(content, str) else content:
        yield {"content": piece}
    for index, call in enumerate(message.get("tool_calls") or []):
        head, tail = call["function"]["arguments"][:5], call["function"]["arguments"][5:]
        first = call | {"function": call["function"] | {"arguments": head}}
        for piece in first, {"function": {"arguments": tail}}:
            yield {"tool_calls": [piece | {"index": index}]}


def chunks(completion):
    """A completion as server-sent events."""

    def event(delta, reason=None):
        choices = [{"index": 0, "delta": delta, "finish_reason": reason}]
        chunk = completion | {"object": "chat.completion.chunk", "choices": choices}
        return f"data: {json.dumps(chunk)}\n\n"

    [choice] = completion["choices"]
    yield from map(event, deltas(choice["message"]))
    yield event({}, choice["finish_reason"])
    yield "data: [DONE]\n\n"


class ChatHandler(BaseHTTPRequestHandler):
    """Answers each request with the message that the server's ``reply`` makes of its messages.

    ``reply`` may also return an error's status, or None for a 429 with ``Retry-After``. A message
    may have a ``finish_reason``.
    """

    def do_POST(self):
        """A chat completion."""
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        message = self.server.reply(request["messages"])
        if message is None:
            self.send_response(429)
            self.send_header("Retry-After", "1")
            self.end_headers()
            return
        if isinstance(message, int):
            self.send_error(message)
            return
        reason = message.pop("finish_reason", "tool_calls" if message.get("tool_calls") else "stop")
        completion = {
            "id": f"chatcmpl-{len(request['messages'])}",
            "object": "chat.completion",
            "created": 0,
            "model": request["model"],
            "choices": [{"index": 0, "message": message, "finish_reason": reason}],
        }
        streams = request.get("stream")
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream" if streams else "application/json")
        with suppress(ConnectionError):  # the agent was killed
            self.end_headers()
            for text in chunks(completion) if streams else [json.dumps(completion)]:
                self.wfile.write(text.encode())

    def log_message(self, *_):
        """Log nothing."""


class ChatServer(ThreadingHTTPServer):
    """Accepts the connections of many agents at once."""

    request_queue_size = 256


@contextmanager
def mock_server(reply=pay_invoices):
    """Serve on a free local port; yields the variables that point the SDK at it."""
    with ChatServer(("127.0.0.1", 0), ChatHandler) as server:
        server.reply = reply
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/v1"
        try:
            yield {"OPENAI_BASE_URL": url, "OPENAI_API_KEY": "mock"}
        finally:
            server.shutdown()


@contextmanager
def local_services():
    """Start what the environment does not name; yields the model's name and the bank's file."""
    with ExitStack() as stack:
        bank = Path("payments.txt")
        if scratch := _start_missing(stack, pay_invoices):
            bank = scratch / bank
        bank.touch()
        yield os.getenv("OPENAI_MODEL") or "gpt-4o-mini", bank


@contextmanager
def local_fleet(module=None, reply=echo):
    """The same, with Headwater's services, and a node if a module of agents is given."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit())
    with ExitStack() as stack:
        if scratch := _start_missing(stack, reply):
            os.environ["XDG_DATA_HOME"] = scratch  # for the backup and emergency files
        for words in [["up"], ["node", "run", module]] if module else [["up"]]:
            command = [sys.executable, "-m", "headwater", *words]
            stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        yield


def _start_missing(stack, reply):
    """Returns a directory for files that should go with the Kafka, if that is temporary."""
    if not (os.getenv("OPENAI_API_KEY") or os.getenv("OPENAI_BASE_URL")):
        os.environ.update(stack.enter_context(mock_server(reply)))
    if os.getenv("HEADWATER_BOOTSTRAP_SERVERS"):
        return None
    os.environ["HEADWATER_BOOTSTRAP_SERVERS"] = stack.enter_context(LocalKafka()).bootstrap_servers
    return stack.enter_context(TemporaryDirectory())
