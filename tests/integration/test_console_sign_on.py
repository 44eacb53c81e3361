"""Signing in to the console in Chromium, through a proxy with TLS. No page here needs Kafka."""

import logging
import ssl
import threading
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest

from headwater import Config
from headwater.console import access, visitors
from tests.integration import test_console
from tests.integration.test_console import PATIENCE_S, sees
from tests.support.certificates import write_certificates
from tests.support.console import serving

pytestmark = pytest.mark.slow

browser = test_console.browser

CONFIG = Config(bootstrap_servers="127.0.0.1:1")
TOKEN = "the-token-of-this-test"
USER = "X-Forwarded-User"
PAGE = "/no-such-page?tab=state"
"""A live page that only a signed-in visitor gets."""


class Forwarder(BaseHTTPRequestHandler):
    """Like nginx, it replaces `Host`. Its server has the settings."""

    def do_GET(self):
        site = self.server
        if self.path == "/proxy-login":
            return self.answer(200, [("Content-Type", "text/html")], b"<main>Who are you?</main>")
        if site.refusal:
            headers = [("Location", "/proxy-login"), ("Content-Type", "text/html")]
            return self.answer(site.refusal, headers, b"<main>Who are you?</main>")
        replaced = {"host", *map(str.lower, site.added)}
        headers = {k: v for k, v in self.headers.items() if k.lower() not in replaced} | site.added
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with suppress(OSError), closing(HTTPConnection(site.upstream, timeout=90)) as connection:
            connection.request(self.command, self.path, body, headers)
            got = connection.getresponse()
            self.answer(got.status, got.getheaders(), got.read())
        return None

    do_POST = do_GET  # noqa: N815

    def answer(self, status, headers, body):
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    write_certificates(folder := tmp_path_factory.mktemp("certificates"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "both.pem")
    return context


@contextmanager
def proxied(tls, console_url, added):
    """A proxy on loopback that sets the headers `added`, or answers with the status `refusal`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Forwarder) as site:
        site.socket = tls.wrap_socket(site.socket, server_side=True, do_handshake_on_connect=False)
        site.upstream, site.added, site.refusal = urlsplit(console_url).netloc, added, 0
        site.url = f"https://127.0.0.1:{site.server_port}"
        threading.Thread(target=site.serve_forever, args=(0.05,)).start()
        try:
            yield site
        finally:
            site.shutdown()


@pytest.fixture
def page(browser):
    with closing(browser.new_context(ignore_https_errors=True)) as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        yield context.new_page()


def sign_in(page):
    page.get_by_label("Token").fill(TOKEN)
    page.keyboard.press("Enter")
    sees(page, "h1", "Not found")


@pytest.mark.parametrize(
    "added",
    [
        {"X-Forwarded-Proto": "https"},
        {"X-Forwarded-Proto": "https, http"},
        {"Forwarded": "for=192.0.2.1;proto=https"},
    ],
)
def test_a_sign_in_stays_on_the_proxy_and_its_cookie_on_tls(tls, page, added):
    with serving(CONFIG, TOKEN) as url, proxied(tls, url, added) as site:
        assert page.goto(site.url + PAGE).status == 401
        sign_in(page)
        (cookie,) = page.context.cookies()
        assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Lax")
        assert page.url == site.url + PAGE
        page.get_by_role("button", name="Sign out").click()
        sees(page, "h1", "requires a token")
        assert page.url == f"{site.url}/" and page.context.cookies() == []
        page.goto(f"{site.url}{PAGE}&token={TOKEN}")
        assert page.url == site.url + PAGE and page.inner_text("h1") == "Not found"


def test_a_page_of_another_origin_can_neither_read_nor_sign_out(tls, page):
    added = {"X-Forwarded-Proto": "https"}
    with serving(CONFIG, TOKEN) as url, proxied(tls, url, added) as site:
        page.goto(f"{site.url}{PAGE}&token={TOKEN}")
        page.goto(f"data:text/html,<form method=post action={site.url}/sign-out><button>")
        read = "url => fetch(url, {credentials: 'include'}).then(() => 'read', () => 'refused')"
        assert page.evaluate(read, site.url + PAGE) == "refused"
        with page.expect_response("**/sign-out") as posted:
            page.click("button")
        assert posted.value.status == 303
        page.wait_for_url(f"{site.url}/")
        assert page.goto(site.url + PAGE).status == 404


def test_an_open_page_says_that_its_sign_in_has_expired(tls, page, monkeypatch):
    now_s = [1000.0]
    monkeypatch.setattr(visitors, "Logins", partial(visitors.Logins, clock=lambda: now_s[0]))
    with serving(CONFIG, TOKEN) as url, proxied(tls, url, {"X-Forwarded-Proto": "https"}) as site:
        page.goto(f"{site.url}{PAGE}&token={TOKEN}")
        now_s[0] += visitors.SESSION_S
        sees(page, "h1", "Your sign-in has expired")
        sign_in(page)
        assert page.url == site.url + PAGE


@pytest.mark.parametrize("refusal", [302, 401, 403])
def test_a_proxys_user_is_shown_until_the_proxy_asks_again(tls, page, caplog, refusal):
    caplog.set_level(logging.INFO, "headwater.console")
    trusted = {access.HEADER_VARIABLE: USER, access.PROXIES_VARIABLE: "127.0.0.1"}
    page.set_extra_http_headers({USER: "someone-else"})
    with (
        serving(CONFIG, "", access.trusted_proxy(trusted)) as url,
        proxied(tls, url, {USER: "ada"}) as site,
    ):
        page.goto(site.url + PAGE)
        assert page.inner_text("#user") == "ada" and page.context.cookies() == []
        assert 'login=proxy user="ada"' in caplog.text
        site.refusal = refusal
        page.locator("#live").wait_for(state="detached")
        sees(page, "main", "Who are you?")
