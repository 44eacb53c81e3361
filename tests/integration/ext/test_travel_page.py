"""The travel example's page in Chromium."""

import json
import re
import signal
import threading
from contextlib import ExitStack

import httpx
import psutil
import pytest
from playwright.sync_api import expect

import headwater
from examples.mock_server import mock_server
from examples.travel.mocks import EUROS, MockSuppliers, travel_agent
from headwater.local.ports import choose_nodes
from tests.support.clusters import fresh_config
from tests.support.console import chromium
from tests.support.processes import programs

pytestmark = pytest.mark.kafka

PATIENCE_S = 90
BOOKED = ["book flight", "book hotel", "book car"]
SUGGESTION = "Take me to Lisbon."
LOG = "#log > *"
MARKUP = "<img src=x onerror=document.title=1><b>&amp;</b></script>"
NOTE_WELCOME = """new MutationObserver(() => {
    window.hasWelcomed ||= document.getElementById("welcome")?.hidden === false;
}).observe(document, { subtree: true, childList: true, attributes: true })"""


class TravelSite(MockSuppliers):
    """The mocks and the web worker. A turn waits at each point in `gates`, such as `answer` or
    `book hotel`.
    """

    def __init__(self, run):
        super().__init__()
        self.run, self.port = run, str(choose_nodes(1)[0].port)
        self.url, self.gates, self.is_held = f"http://127.0.0.1:{self.port}", {}, threading.Event()

    def start_worker(self):
        words = ["examples.travel.web:app", "--port", self.port]
        self.worker = self.run.start(f"web-{len(list(self.run))}", "uvicorn", words, **self.env)
        self.worker.await_logged("Uvicorn running")

    def hold(self, point):
        self.is_held.clear()
        self.gates[point] = threading.Event()

    def release(self):
        while self.gates:
            self.gates.popitem()[1].set()

    def _reach(self, point):
        if gate := self.gates.get(point):
            self.is_held.set()
            gate.wait()

    def respond(self, action, body, sent_ns):
        self._reach(f"{action} {body.get('item')}")
        return super().respond(action, body, sent_ns)

    def model(self, messages):
        """The user's whole text is the city. An answer waits before its full stop."""

        def tokens():
            yield travel_agent(messages)["content"].removesuffix(".")
            self._reach("answer")
            yield "."

        wish = json.dumps({"city": messages[-1]["content"]})
        return {
            "role": "assistant",
            "content": wish if messages[-1]["role"] == "user" else tokens(),
        }

    def calls(self):
        return [f"{action} {receipt['item']}" for action, receipt in self.ledger]


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture(scope="module")
def running_site(browser, headwater_kafka, tmp_path_factory):
    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with ExitStack() as stack:
        run = stack.enter_context(programs(config, tmp_path_factory.mktemp("travel")))
        site = TravelSite(run)
        site.env = stack.enter_context(mock_server(site.model)) | {
            "SUPPLIERS_URL": stack.enter_context(site.serving()),
            "SEARCH_TIMEOUT": f"{PATIENCE_S}s",
            "XDG_DATA_HOME": str(run.directory),
        }
        words = ["node", "run", "examples.travel.agents", "--no-supervise"]
        run.start("node", "headwater", words, **site.env)
        site.start_worker()
        yield site


@pytest.fixture
def site(running_site):
    running_site.ledger.clear()
    yield running_site
    running_site.release()


@pytest.fixture
def visit(browser):
    """Opens a URL with new cookies, or beside a tab. No script may throw."""

    def open_tab(url, beside=None):
        tab = (beside.context if beside else stack.enter_context(browser.new_context())).new_page()
        tab.set_default_timeout(PATIENCE_S * 1000)
        tab.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108
        tab.goto(url)
        return tab

    errors = []
    with ExitStack() as stack:
        yield open_tab
    assert not errors


def shows(tab, selector, texts):
    expect(tab.locator(selector)).to_have_text(texts, timeout=PATIENCE_S * 1000)


def say(tab, text):
    tab.fill("#text", text)
    tab.click("#send")


def cards(city, states):
    pairs = zip(EUROS.items(), states, strict=True)
    return [f"{item}{city}{euros} EUR{state}" for (item, euros), state in pairs]


def conversation(city, end="."):
    return [city, *cards(city, ["booked"] * 3), f"Booked for {city}: flight, hotel, car{end}"]


def test_a_trip_continues_over_reloads_and_markup_stays_text(site, visit):
    site.hold("answer")
    say(tab := visit(site.url), MARKUP)
    shows(tab, "#offers > *", offers := cards(MARKUP, [""] * 3))
    tab.add_init_script(NOTE_WELCOME)
    tab.reload()
    shows(tab, "#offers > *", offers)
    shows(tab, "#total", "Total 1,010 EUR")
    shows(tab, LOG, [MARKUP])
    assert not tab.evaluate("window.hasWelcomed")

    stranger = visit(tab.url)
    stranger.wait_for_selector("#welcome")
    assert (stranger.url, stranger.inner_text("#log"), site.calls()) == (tab.url, "", [])

    tab.click("#approve")
    shows(tab, LOG, conversation(MARKUP, end=""))
    tab.reload()
    shows(tab, LOG, conversation(MARKUP, end=""))
    site.release()
    shows(tab, "#status", "")
    shows(tab, LOG, conversation(MARKUP))
    assert (tab.title(), tab.locator("img, b").count()) == ("Travel agency", 0)
    assert site.calls() == BOOKED


def test_requests_need_a_cookie_and_a_local_host(site):
    with httpx.Client(base_url=site.url, trust_env=False, timeout=PATIENCE_S) as http:
        assert http.post("/agents/chat/ag-ui", json={}).status_code == 401
        assert http.get("/", headers={"Host": "other.test"}).status_code == 400


def test_the_suggestion_books_a_trip_which_a_stop_in_mid_answer_keeps(site, visit):
    site.hold("answer")
    (tab := visit(site.url)).click("#suggestion")
    assert tab.is_hidden("#welcome")
    tab.click("#approve")
    shows(tab, LOG, conversation(SUGGESTION, end=""))
    tab.click("#stop")
    shows(tab, "#status", "Stopped.")
    shows(tab, LOG, conversation(SUGGESTION)[:-1])
    assert site.calls() == BOOKED


@pytest.mark.long
@pytest.mark.parametrize("is_stopped", [False, True], ids=["answered", "stopped"])
def test_no_card_of_a_sold_out_trip_says_booked(site, visit, is_stopped):
    site.hold("answer")
    site.hold("refund flight")
    say(tab := visit(site.url), "Venice")
    tab.click("#approve")
    assert site.is_held.wait(PATIENCE_S) and "refund hotel" in site.calls()
    shows(tab, ".card", cards("Venice", ["booking…"] * 3))
    tab.reload()
    shows(tab, ".card", cards("Venice", ["booking…"] * 3))
    if is_stopped:
        with tab.expect_response("**/stop-turn"):
            tab.click("#stop")
        site.gates.pop("refund flight").set()
    else:
        site.release()
    shows(tab, "#status", "Stopped." if is_stopped else "")
    shows(tab, ".card", ended := cards("Venice", ["refunded", "refunded", "sold out"]))
    tab.reload()
    shows(tab, ".card", ended)


@pytest.mark.long
@pytest.mark.parametrize("item", ["flight", "car"])
def test_a_stop_during_a_booking_leaves_the_whole_trip_or_nothing(site, visit, item):
    """The saga may continue, or even end, before the stop reaches the node."""
    site.hold("answer")
    site.hold(f"book {item}")
    say(tab := visit(site.url), "Rome")
    tab.click("#approve")
    assert site.is_held.wait(PATIENCE_S)
    with tab.expect_response("**/stop-turn"):
        tab.click("#stop")
    site.gates.pop(f"book {item}").set()
    shows(tab, "#status", "Stopped.")
    booked = [each for each in site.calls() if each in BOOKED]
    refunds = (
        [] if site.calls() == BOOKED else [each.replace("book", "refund") for each in booked[::-1]]
    )
    assert f"book {item}" in booked and site.calls() == booked + refunds
    report = re.compile("^The turn was stopped.* rolled back by: refund")
    states = ["refunded" if each in booked else "not booked" for each in BOOKED]
    ended = ["Rome", *cards("Rome", states), report] if refunds else conversation("Rome")[:-1]
    shows(tab, LOG, ended)
    tab.reload()
    shows(tab, LOG, ended)


@pytest.mark.long
def test_a_stopped_or_rejected_question_books_nothing(site, visit):
    say(tab := visit(site.url), "Rome")
    tab.wait_for_selector("#question")
    tab.click("#stop")
    shows(tab, "#status", "Stopped.")
    with tab.expect_request("**/ag-ui") as sent:
        say(tab, "Bern")
    assert [each["role"] for each in sent.value.post_data_json["messages"]] == ["known", "user"]
    tab.wait_for_selector("#question")
    (late := visit(tab.url, beside=tab)).wait_for_selector("#question")
    for each, button in ((tab, "#reject"), (late, "#approve")):
        each.click(button)
        each.wait_for_selector("#send:enabled")
        shows(each, LOG, ["Rome", "Bern", "The trip was not approved."])
    assert late.inner_text("#status").startswith("Your answer was not used")
    assert (tab.inner_text("#status"), site.calls()) == ("", [])


@pytest.mark.long
@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_the_page_reconnects_to_a_new_worker(site, visit, end):
    site.hold("answer")
    say(tab := visit(site.url), "Rome")
    tab.click("#approve")
    shows(tab, LOG, conversation("Rome", end=""))
    site.worker.send_signal(end)
    site.worker.wait()
    shows(tab, "#status", "Reconnecting…")
    site.start_worker()
    shows(tab, "#status", "Working…")
    shows(tab, LOG, conversation("Rome", end=""))
    site.release()
    shows(tab, "#status", "")
    shows(tab, LOG, conversation("Rome"))
    assert site.calls() == BOOKED


@pytest.mark.long
@pytest.mark.timeout(600)
def test_one_command_serves_the_page(visit, tmp_path):
    unset = "HEADWATER_BOOTSTRAP_SERVERS", "HEADWATER_NODE_ID", "OPENAI_API_KEY", "OPENAI_BASE_URL"
    env = dict.fromkeys(unset, "") | {"PORT": str(choose_nodes(1)[0].port), "SEARCH_TIMEOUT": "90s"}
    with programs(headwater.Config(bootstrap_servers="unused", partitions=1), tmp_path) as run:
        example = run.start("all", "examples.travel", ["--serve"], **env)
        example.await_logged(url := f"http://127.0.0.1:{env['PORT']}")
        (tab := visit(url)).click("#suggestion")
        tab.click("#approve")
        shows(tab, "#log .assistant", conversation("Lisbon")[-1:])
        children = psutil.Process(example.pid).children(recursive=True)
        example.end()
        assert not psutil.wait_procs(children, timeout=30)[1]
