"""A bank on loopback. It recognises no repetition, so a call that is made twice is booked twice."""

import os
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REPLY_AFTER_S = 0.2


def book(entry):
    return _request("POST", entry)


def find(entry):
    return _request("GET", entry)


def _request(method, entry):
    with closing(HTTPConnection(os.environ["BANK"], timeout=60)) as connection:
        connection.request(method, f"/{entry}", headers={"Node": os.environ["HEADWATER_NODE_ID"]})
        return connection.getresponse().read().decode() or None


class Bank(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request)
        self.address = f"127.0.0.1:{self.server_port}"
        self.entries, self.lookups = [], []
        self.held = []
        """The node and the entry of each booking whose reply is held."""
        self.may_reply = threading.Event()
        self.may_reply.set()

    def accounts(self):
        return Counter(tuple(self.entries))


class _Request(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.entries.append(self.path[1:])
        if not self.server.may_reply.is_set():
            self.server.held.append((self.headers["Node"], self.path[1:]))
            self.server.may_reply.wait(60)
        time.sleep(REPLY_AFTER_S)
        self._reply()

    def do_GET(self):
        self.server.lookups.append(self.path[1:])
        self._reply()

    def _reply(self):
        with suppress(ConnectionError):  # the node was killed
            self.send_response(200)
            self.end_headers()
            if self.path[1:] in self.server.entries:
                self.wfile.write(b"booked")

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
