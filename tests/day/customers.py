"""Work that arrives at a fixed rate, and the entries that the bank must get for it."""

import itertools
import json
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import httpx
from confluent_kafka import Producer

SOURCES = ("deposits", "invoices", "renewals")
ACCOUNTS = 10
TOKEN = "only-for-this-test-0123456789abcd"
REPEAT = (202, 429, 503)


class Customers:
    """Each of `kinds` gets a piece of work every `interval_s`, however slow the agents are."""

    def __init__(self, bootstrap_servers, web_address, interval_s):
        self.kinds, self.begun = [self.deposit, self.invoice], Counter()
        self.entries, self.deposits, self.durations_s = [], defaultdict(list), []
        self._producer = Producer(
            {"bootstrap.servers": bootstrap_servers, "enable.idempotence": True, "log_level": 0}
        )
        self._http = httpx.Client(
            base_url=f"http://{web_address}",
            headers={"Authorization": f"Bearer {TOKEN}"},
            limits=httpx.Limits(keepalive_expiry=1),
            timeout=120,
            trust_env=False,
        )
        self._pool, self._is_over = ThreadPoolExecutor(200), threading.Event()
        self._work = []
        self._work.append(self._pool.submit(self._arrive, interval_s))

    def use_everything(self):
        self.kinds = [*self.kinds, self.renewal, self.order, self.claim]

    def stop_arriving(self):
        self._is_over.set()

    def unfinished(self):
        """Raises the error of any customer."""
        work = tuple(self._work)
        return len(work) - len([each.result() for each in work if each.done()])

    def close(self):
        self.stop_arriving()
        self._http.close()
        self._pool.shutdown(cancel_futures=True)

    def deposit(self, number):
        account = f"account-{number % ACCOUNTS}"
        self.deposits[account].append(entry := f"{account}/{number}")
        self._produce("deposits", account, entry)

    def invoice(self, number):
        self._produce("invoices", f"invoice-{number}", f"invoice-{number}/charge")

    def renewal(self, number):
        self._produce("renewals", f"renewal-{number}", f"renewal-{number}/charge")

    def order(self, number):
        is_approved = number % 3 > 0
        actions = "charge", "ship" if is_approved else "refund"
        self.entries += [f"order-{number}/{action}" for action in actions]
        outcome = self._visit("order", number, "approval", is_approved)
        assert outcome == (("done", number) if is_approved else ("failed", None)), number

    def claim(self, number):
        is_approved = number % 3 > 0
        actions = "reserve", "pay" if is_approved else "release"
        self.entries += [f"claim-{number}/{action}" for action in actions]
        assert self._visit("claim", number, "interrupt", is_approved) == ("done", number)

    def _arrive(self, interval_s):
        for number in itertools.count():
            for kind in self.kinds:
                if self._is_over.wait(interval_s / len(self.kinds)):
                    return
                self.begun[kind.__name__] += 1
                self._work.append(self._pool.submit(kind, number))

    def _produce(self, topic, agent_id, entry):
        self.entries.append(entry)
        self._producer.produce(topic, json.dumps(entry), agent_id)
        self._producer.poll(0)

    def _visit(self, kind, number, question, answer):
        began_s, path = time.monotonic(), f"/{kind}/{kind}-{number}"
        self._request("PUT", path, {"number": number}).raise_for_status()
        while not (questions := self._questions(path)):
            self._await_change(path)
        answered = self._request("POST", f"{path}/answers/{question}/{questions[0]['id']}", answer)
        assert answered.is_success or answered.json()["error"] == "AgentFailed", answered.text
        outcome = self._request("GET", f"{path}/result").raise_for_status().json()
        self.durations_s.append(time.monotonic() - began_s)
        return outcome["status"], outcome["value"]

    def _questions(self, path):
        state = self._request("GET", path).raise_for_status().json()["state"]
        return state.get("data", {}).get("interrupts")

    def _await_change(self, path):
        """Leaves the stream in the middle, as a closed tab does."""
        with self._http.stream("GET", f"{path}/events") as events:
            if not any("interrupts" in line for line in events.iter_lines()):
                time.sleep(1)

    def _request(self, method, path, body=None):
        while (response := self._http.request(method, path, json=body)).status_code in REPEAT:
            time.sleep(float(response.headers.get("Retry-After", 0)))
        return response
