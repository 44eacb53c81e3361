"""A bank on loopback. It recognises no repetition, so a call that is made twice is booked twice."""

import os
import threading
import time
import uuid
from collections import Counter
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REPLY_AFTER_S = 0.2
QUOTE_AFTER_S = 2.0
"""Within a node's grace time, so a drain repeats no call."""


def book(entry):
    return _request("POST", entry)


def find(entry):
    return _request("GET", entry)


def quote(entry):
    """No two quotes are equal. None once the bank gives no more."""
    return _request("PUT", entry)


def _request(method, entry):
    with closing(HTTPConnection(os.environ["BANK"], timeout=60)) as connection:
        connection.request(method, f"/{entry}", headers={"Node": os.environ["HEADWATER_NODE_ID"]})
        return connection.getresponse().read().decode() or None


def agent_of(entry):
    return entry.partition("/")[0]


class Bank(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request)
        self.address = f"127.0.0.1:{self.server_port}"
        self.entries, self.lookups, self.quoted = [], [], []
        self.gives_quotes = True
        self.held = []
        """The node and the entry of each booking whose reply is held."""
        self.held_quotes = []
        self.slow_askers = set()
        """The agents whose quotes are held instead of their bookings."""
        self.may_reply = threading.Event()
        self.may_reply.set()

    def accounts(self):
        return Counter(tuple(self.entries))

    def repeated_quotes(self):
        """By agent, how many of its calls were made before."""
        repeated = Counter(quoted := tuple(self.quoted)) - Counter(set(quoted))
        return Counter(agent_of(entry) for entry in repeated.elements())


class _Request(BaseHTTPRequestHandler):
    def do_POST(self):
        bank, entry = self.server, self.path[1:]
        bank.entries.append(entry)
        if not bank.may_reply.is_set() and agent_of(entry) not in bank.slow_askers:
            bank.held.append((self.headers["Node"], entry))
            bank.may_reply.wait(60)
        time.sleep(REPLY_AFTER_S)
        self._reply("booked")

    def do_PUT(self):
        bank, entry = self.server, self.path[1:]
        bank.quoted.append(entry)
        if not bank.may_reply.is_set() and agent_of(entry) in bank.slow_askers:
            bank.held_quotes.append((self.headers["Node"], entry))
            bank.may_reply.wait(60)
        time.sleep(QUOTE_AFTER_S)
        self._reply(uuid.uuid4().hex if bank.gives_quotes else "")

    def do_GET(self):
        self.server.lookups.append(self.path[1:])
        self._reply("booked" if self.path[1:] in self.server.entries else "")

    def _reply(self, text):
        with suppress(ConnectionError):  # the node was killed
            self.send_response(200)
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@contextmanager
def banking():
    with Bank() as bank:
        threading.Thread(target=bank.serve_forever, daemon=True).start()
        try:
            yield bank
        finally:
            bank.may_reply.set()
            bank.shutdown()
