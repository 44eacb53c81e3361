"""A receiver of webhooks, on loopback."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener


class Receiver(ThreadingHTTPServer):
    """Answers with ``status``; ``accepted`` has the bodies that got 200."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status, self.accepted, self.requests = 200, [], 0
        self.retry_after = None

    def statuses(self, name):
        """The statuses that were posted for an alert, in Alertmanager's format, without the
        repetitions of one that has not ended.
        """
        last, found = {}, []
        for (alert,) in tuple(self.accepted):
            notes, key = alert["annotations"], (alert["labels"]["failure_id"], alert["startsAt"])
            status = notes["status"]
            if notes["alert"] == name and (last.get(key) != status or status == "RESOLVED"):
                found.append(status)
            last[key] = status
        return found


class _Request(BaseHTTPRequestHandler):
    def do_POST(self):
        body, status = self.rfile.read(int(self.headers["Content-Length"])), self.server.status
        if status == 200:
            self.server.accepted.append(json.loads(body))
        self.server.requests += 1
        self.send_response(status, f"about {self.path}")
        self.send_header("Location", "/elsewhere")
        if self.server.retry_after is not None:
            self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()

    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def receiving():
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def get(address, path):
    """Status and text of a GET."""
    try:
        answer = build_opener(ProxyHandler({})).open(f"http://{address}{path}", timeout=60)
    except HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.read().decode()
