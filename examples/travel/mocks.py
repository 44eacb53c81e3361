"""The mock model's replies, and a mock server for all three suppliers."""

import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]
Response = tuple[HTTPStatus, Json | None]
EUROS = {"flight": 320, "hotel": 540, "car": 150}


def travel_agent(messages: list[Json]) -> Json:
    """The mock's next message: the capitalised word after "to", or the outcome that it is given."""
    text = messages[-1]["content"]
    if messages[-1]["role"] == "system":
        return {"role": "assistant", "content": text.removeprefix("Tell the user: ")}
    city = re.search(r"\b[Tt]o ([A-Z][\w-]*)", text)
    return {"role": "assistant", "content": json.dumps({"city": city and city[1]})}


def slow_travel_agent(messages: list[Json]) -> Json:
    """The same, slowly enough that a person can stop an answer or reload the page."""

    def words() -> Iterator[str]:
        for word in re.findall(r"\s*\S+", reply["content"]):
            time.sleep(0.4)
            yield word

    reply = travel_agent(messages)
    return reply | {"content": words()} if messages[-1]["role"] == "system" else reply


class MockSuppliers(ThreadingHTTPServer):
    """Cars are sold out in Venice, and slow to find in Oslo. ``ledger`` has each booking and refund
    that took effect, including any duplicate.
    """

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _SupplierHandler)
        self.ledger: list[tuple[str, Json]] = []
        self._looked_up_ns: dict[tuple[str, str], int] = {}
        self._lock = threading.Lock()

    @contextmanager
    def serving(self) -> Iterator[str]:
        """Serve until the block ends; yields the URL."""
        with self:
            threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield f"http://127.0.0.1:{self.server_port}"
            finally:
                self.shutdown()

    def respond(self, action: str, body: Json, sent_ns: int) -> Response:
        """Execute a request."""
        if action == "search":
            if (body["item"], body["city"]) == ("car", "Oslo"):
                time.sleep(30)
            return HTTPStatus.OK, body | {"euros": EUROS[body["item"]]}
        with self._lock:
            if action == "lookup":
                return HTTPStatus.OK, self._look_up(body["action"], body["reference"])
            if sent_ns < self._looked_up_ns.get((action, body["reference"]), 0):
                return HTTPStatus.REQUEST_TIMEOUT, None
            if body["item"] == "car" and body["city"].startswith("Venice"):
                return HTTPStatus.CONFLICT, None
            self.ledger.append((action, body))
            return HTTPStatus.OK, body

    def _look_up(self, action: str, reference: str) -> Json | None:
        """A lookup fences the requests that are still in flight, so its answer stays true."""
        self._looked_up_ns[action, reference] = time.time_ns()
        receipts = (receipt for made, receipt in self.ledger if made == action)
        return next((each for each in receipts if each["reference"] == reference), None)


class _SupplierHandler(BaseHTTPRequestHandler):
    server: MockSuppliers

    def do_POST(self) -> None:
        with suppress(ConnectionError, json.JSONDecodeError):  # the agent was killed
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, answer = self.server.respond(self.path[1:], body, int(self.headers["Sent-At"]))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_: object) -> None:
        """Log nothing."""
