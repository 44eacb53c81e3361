"""assistant-ui and CopilotKit in Chromium, wired as the guide says.

Their requests reach Headwater through nginx with its default settings.
"""

import os
import re
import shutil
import signal
from contextlib import ExitStack, contextmanager
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from headwater.local.ports import choose_nodes
from tests.support.ag_ui import SOURCE, CashierChat, npm_project
from tests.support.clusters import fresh_config
from tests.support.console import chromium
from tests.support.http_app import OTHER_TOKEN, TOKEN
from tests.support.http_site import ONE_PAYMENT, PATIENCE_S, run_input, site, start_node
from tests.support.processes import Program, eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(600)]

NO_TELEMETRY = {"COPILOTKIT_TELEMETRY_DISABLED": "true", "DO_NOT_TRACK": "1"}
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr notice;
events {{}}
http {{
    access_log access.log; types {{ text/html html; text/javascript js; }}
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server {{
        listen 127.0.0.1:{port}; root pages;
        location /agents/ {{ proxy_pass http://127.0.0.1:{web}; }}
        location ~ /unstoppable\\w+/stop-turn {{ return 403 No; }}
        location /copilotkit/ {{
            proxy_pass http://127.0.0.1:{runtime}; proxy_buffering off; client_max_body_size 8m;
        }}
    }}
}}
"""
each_kind = pytest.mark.parametrize("kind", ["function", "graph"])


class ProxiedSite:
    """nginx, and behind it the pages, CopilotKit's runtime and one web worker."""

    def __init__(self, run, stack, nginx, project):
        port, self._web_port, runtime = (each.port for each in choose_nodes(3))
        self.run, self._stack, self.origin = run, stack, f"http://127.0.0.1:{port}"
        config, self._access_log = run.directory / "nginx.conf", run.directory / "access.log"
        config.write_text(NGINX.format(port=port, web=self._web_port, runtime=runtime))
        proxy = self._start("nginx", nginx, "-e", "stderr", "-p", run.directory, "-c", config)
        pages = run.directory / "pages"
        server = self._start("runtime", "node", project / "server.js", pages, self.origin, runtime)
        self.start_worker()
        proxy.await_logged("event method")
        server.await_logged("listening")

    def _start(self, name, *command):
        return Program(self.run.spawn(name, list(map(str, command)), os.environ | NO_TELEMETRY))

    def start_worker(self):
        self.web = self._stack.enter_context(site(self.run, graph=True, port=self._web_port))

    def await_response(self, path, status, after=0):
        def is_logged():
            return f'{path} HTTP/1.1" {status}' in self._access_log.read_text()[after:]

        eventually(is_logged, PATIENCE_S, f"{path} gets a {status}")

    @contextmanager
    def killed_worker(self):
        """The block begins when a client has repeated its request."""
        logged = self._access_log.stat().st_size
        self.web.server.send_signal(signal.SIGKILL)
        self.web.server.wait()
        try:
            self.await_response("/ag-ui", 502, logged)
            yield
        finally:
            self.start_worker()


class ChatPage:
    """A browser's tab with either front end."""

    def __init__(self, tab):
        self.tab = tab

    def shows(self, status, *lines, failure=""):
        for selector, text in (("main p", list(lines)), ("#status", status), ("#failure", failure)):
            expect(self.tab.locator(selector)).to_have_text(text, timeout=PATIENCE_S * 1000)
        assert self.tab.locator("main p").all_text_contents() == list(lines)
        assert failure or not self.tab.locator(".error").all_text_contents()
        return self

    def say(self, text):
        self.tab.fill("#text", text)
        return self.click("send")

    def click(self, button):
        self.tab.click(f"#{button}")
        return self

    def reload(self):
        self.tab.reload()
        return self

    def check_next_turn(self, *lines, failure=""):
        lines = *lines, "Say more", "It is said"
        self.say("Say more").shows("idle", *lines, failure=failure).reload().shows("idle", *lines)


@pytest.fixture(scope="module")
def nginx():
    if not (path := shutil.which("nginx") or shutil.which("/usr/sbin/nginx")):
        pytest.skip("no nginx on PATH; on Debian: apt-get install nginx-light")
    return path


@pytest.fixture(scope="module")
def browser(nginx):
    with chromium() as started:
        yield started


@pytest.fixture(scope="module")
def proxied(nginx, browser, headwater_kafka, tmp_path_factory):
    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with ExitStack() as stack:
        project = stack.enter_context(npm_project(SOURCE.with_name("ag_ui_front_ends")))
        run = stack.enter_context(programs(config, tmp_path_factory.mktemp("front-ends")))
        start_node(run, graph=True)
        yield ProxiedSite(run, stack, nginx, project)


@pytest.fixture
def kind():
    return "function"


@pytest.fixture(params=["assistant-ui", "copilotkit"])
def front_end(request):
    return request.param


@pytest.fixture
def chat(kind, proxied):
    return CashierChat(kind, proxied.run, proxied.web, None)


@pytest.fixture
def visit(front_end, chat, proxied, browser):
    """Opens the chat in a new tab. No script may throw."""

    def open_page(token=TOKEN):
        tab = context.new_page()
        tab.set_default_timeout(PATIENCE_S * 1000)
        tab.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108
        query = urlencode({"kind": chat.kind, "threadId": chat.name, "token": token})
        tab.goto(f"{proxied.origin}/{front_end}.html?{query}")
        return ChatPage(tab)

    errors = []
    with browser.new_context() as context:
        yield open_page
    assert not errors


def asked(chat):
    return chat.pay, "Checking", "pay: open"


def paid(chat, answer="It is paid"):
    return chat.pay, "Checking", "pay: paid", answer


@each_kind
def test_a_message_streams_and_an_approval_pays_once(chat, visit):
    release = chat.hold("paid")
    page = visit().shows("idle").say(chat.pay).shows("asking", *asked(chat))
    page.click("approve").shows("running", *paid(chat, "It is"))
    release()
    page.shows("idle", *paid(chat)).check_next_turn(*paid(chat))
    assert chat.payments() == ONE_PAYMENT
    visit(OTHER_TOKEN).shows("idle")


def test_a_question_follows_tool_calls_without_text(chat, visit):
    first = (text := f"Audit {chat.name}"), "look: found"
    page = visit().shows("idle").say(text).shows("asking", *first, "pay: open")
    page.click("approve").shows("idle", *first, "pay: paid", "It is paid")


@each_kind
def test_a_reload_at_a_question_and_in_mid_answer(chat, visit):
    release = chat.hold("paid")
    page = visit().shows("idle").say(chat.pay).shows("asking", *asked(chat))
    page.reload().shows("asking", *asked(chat))
    page.click("approve").shows("running", *paid(chat, "It is"))
    page.reload().shows("running", *paid(chat, "It is"))
    release()
    page.shows("idle", *paid(chat)).check_next_turn(*paid(chat))


@pytest.mark.parametrize("front_end", ["assistant-ui"])
def test_unmounting_does_not_stop_the_turn(chat, visit):
    release = chat.hold("said")
    page = visit().shows("idle").say(chat.say).shows("running", chat.say, "It is")
    page.click("toggle").click("toggle").shows("running", chat.say, "It is")
    release()
    page.shows("idle", chat.say, "It is said")


@each_kind
def test_an_approval_of_a_question_that_was_answered_elsewhere(chat, visit):
    first = visit().shows("idle").say(chat.pay).shows("asking", *asked(chat))
    late = visit().shows("asking", *asked(chat))
    first.click("approve").shows("idle", *paid(chat))
    late.click("approve").shows("idle", *paid(chat)).check_next_turn(*paid(chat))
    assert chat.payments() == ONE_PAYMENT


def test_an_approval_of_a_question_that_has_timed_out(chat, visit, proxied):
    text = f"Rush {chat.name}"
    page = visit().shows("idle").say(text).shows("asking", text, "Checking", "rush: open")
    eventually(
        lambda: "It is declined" in str(list(proxied.web.chat_events(chat.kind, chat.name))),
        PATIENCE_S,
        "the question times out",
        0.5,
    )
    lines, late = (
        (text, "Checking", "rush: declined", "It is declined"),
        "Your answer came too late.",
    )
    page.click("approve").shows("idle", *lines, failure=late).check_next_turn(*lines, failure=late)
    assert not chat.payments()


def test_a_message_at_an_open_question_is_not_lost(chat, visit, front_end):
    page = visit().shows("idle").say(chat.pay).shows("asking", *asked(chat))
    if front_end == "copilotkit":
        page.say("Say more").shows("asking", *asked(chat), "Say more")
        page.reload().shows("asking", *asked(chat), "Say more").click("approve")
    else:
        page.tab.fill("#text", "Say more")
        page.tab.press("#text", "Enter")
        page.click("approve").shows("idle", *paid(chat)).click("send")
    page.shows("idle", *paid(chat), "Say more", "It is said")


@pytest.mark.parametrize("has_joined", [False, True], ids=["own turn", "joined turn"])
def test_after_a_stop_the_tool_does_not_pay(chat, visit, proxied, has_joined):
    release, text = chat.hold("call"), f"Buy {chat.name}"
    page = visit().shows("idle")
    if has_joined:
        url = f"{proxied.web.origin}/agents/function/ag-ui"
        with proxied.web.stream("POST", url, json=run_input(chat.name, text)):
            page.reload()
    else:
        page.say(text)
    page.shows("running", text, "Checking").click("stop")
    proxied.await_response(f"{chat.name}/stop-turn", 202)
    proxied.web.chat(chat.kind, chat.name)  # ends with the turn
    release()
    expect(page.tab.locator("#status")).to_have_text("idle", timeout=PATIENCE_S * 1000)
    page.check_next_turn(text)
    assert not chat.payments()


def test_a_refused_stop_is_reported(chat, visit):
    release = chat.hold("said")
    chat.name = f"unstoppable{chat.name}"
    page = visit().shows("idle").say(chat.say).shows("running", chat.say, "It is")
    page.click("stop").shows("idle", chat.say, "It is", failure="HTTP 403: No")
    release()


@pytest.mark.parametrize("front_end", ["assistant-ui"])
def test_regenerate_repeats_the_answer_and_an_edit_is_a_new_message(chat, visit):
    lines = "Say first", "It is said"
    page = visit().shows("idle").say(lines[0]).shows("idle", *lines)
    with page.tab.expect_response("**/ag-ui"):
        page.tab.get_by_text("Regenerate").last.click()
    page.shows("idle", *lines).tab.get_by_text("Edit").click()
    page.tab.fill("main textarea", "Say edited")
    page.tab.press("main textarea", "Enter")
    page.shows("idle", *lines, "Say edited", "It is said")


def test_a_refused_message_or_answer_does_not_lock_the_chat(chat, visit):
    def with_invalid_answer(route):
        route.continue_(post_data=route.request.post_data.replace('"payload":true', '"payload":7'))

    page = visit().shows("idle").say("x" * 1_100_000).shows("idle", failure=re.compile("HTTP 413"))
    page.say(chat.pay).shows("asking", *asked(chat), failure=re.compile("HTTP 413"))
    page.tab.route(re.compile("/(ag-ui|run)$"), with_invalid_answer, times=1)
    page.click("approve").shows("idle", *asked(chat), failure=(error := re.compile("HTTP 422")))
    page.say("Say more").shows("asking", *asked(chat), "Say more", failure=error)
    page.click("approve").shows("idle", *paid(chat), "Say more", "It is said", failure=error)


def test_a_history_of_3_mb(chat, visit, proxied):
    lines = []
    for number in range(12):
        proxied.web.chat(chat.kind, chat.name, text := f"Read {number}").raise_for_status()
        lines += [text, "Checking", "read: read xxx", "It is read"]
    assert len(proxied.web.chat(chat.kind, chat.name).content) > 3_000_000
    page = visit().shows("idle", *lines).say(chat.pay).shows("asking", *lines, *asked(chat))
    page.click("approve").shows("idle", *lines, *paid(chat)).check_next_turn(*lines, *paid(chat))


@pytest.mark.parametrize("ends_meanwhile", [False, True], ids=["turn waits", "turn ends"])
def test_a_killed_workers_half_answer_is_no_success(
    chat, visit, proxied, front_end, ends_meanwhile
):
    release = chat.hold("paid")
    page = visit().shows("idle").say(chat.pay).shows("asking", *asked(chat))
    page.click("approve").shows("running", *paid(chat, "It is"))
    with proxied.killed_worker():
        page.shows("running", *paid(chat, "It is"))
        if ends_meanwhile:
            release()
    if not ends_meanwhile:
        lines = paid(chat, "It is")
        page.shows("running", *(lines[:-1] if front_end == "assistant-ui" else lines))
        release()
    page.shows("idle", *paid(chat)).check_next_turn(*paid(chat))
    assert chat.payments() == ONE_PAYMENT
