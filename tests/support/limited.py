"""For tests of limits: a model's API on loopback, and views of a limit's state."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from headwater.log.messages.limits import PermitQueue, PermitStage


@contextmanager
def model_api(*refusals):
    """Yields its URL. It answers with each ``(status, headers)`` in turn, and then with 200."""
    left = list(refusals)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            status, headers = left.pop(0) if left else (200, {})
            body = json.dumps({"id": "answer"} if status == 200 else {"error": {}}).encode()
            self.send_response_only(status)
            own = {"content-type": "application/json", "content-length": len(body)}
            for name, value in (own | headers).items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def stored(hw, address):
    """The queues in the state of an address, by key."""
    return hw._recovery.recover_or_empty(address.state_id).agent.document["data"]


def queue_of(hw, address):
    return PermitQueue(stored(hw, address).get(address.key), 0)


def waiters(hw, address):
    entries = queue_of(hw, address).entries.values()
    return sum(each.stage is PermitStage.WAITING for each in entries)


class Gauge:
    """Counts the callers in its block."""

    def __init__(self):
        self._lock = threading.Lock()
        self.now = self.most = self.entered = 0

    def __enter__(self):
        with self._lock:
            self.now, self.entered = self.now + 1, self.entered + 1
            self.most = max(self.most, self.now)

    def __exit__(self, *_):
        with self._lock:
            self.now -= 1
