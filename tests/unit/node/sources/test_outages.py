"""An outage of a decoder's service waits and a bad record is a dead letter, with real clients."""

import asyncio
import gzip
import json
import socket
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

import aiohttp
import httpx
import pytest
import requests
import urllib3
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import SerializationContext

from headwater.node.sources.outages import is_outage

PAGE = b"<html>Back soon</html>"


class Service(BaseHTTPRequestHandler):
    def do_GET(self):
        status, body, *length = self.server.answer if "/schemas" in self.path else (200, b"[]")
        if status:
            self.send_response(status)
            self.send_header("Content-Type", "text/html" if body == PAGE else "application/json")
            self.send_header("Content-Length", str(length[0] if length else len(body)))
            self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def service():
    with HTTPServer(("127.0.0.1", 0), Service) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        server.url = f"http://127.0.0.1:{server.server_port}/schemas"
        yield server
        server.shutdown()


def with_httpx(url):
    return httpx.get(url, verify=False, trust_env=False).raise_for_status().json()["name"]


def with_requests(url):
    answer = requests.get(url, timeout=60)
    answer.raise_for_status()
    return answer.json()["name"]


def without_a_check(url):
    answer = requests.get(url, timeout=60)
    return answer.json()["name"]


def with_urllib(url):
    try:
        with urllib.request.urlopen(url) as answer:
            return json.load(answer)["name"]
    except urllib.error.HTTPError as error:
        error.close()
        raise ValueError("no name") from error


def with_urllib3(url):
    answer = urllib3.request("GET", url, retries=0)
    return json.loads(answer.data)["name"]


def with_aiohttp(url):
    async def ask():
        async with aiohttp.ClientSession(raise_for_status=True) as web, web.get(url) as answer:
            return (await answer.json())["name"]

    return asyncio.run(ask())


CLIENTS = [with_httpx, with_requests, without_a_check, with_urllib, with_urllib3, with_aiohttp]


def waits(call, *args, value=b"record"):
    try:
        call(*args)
    except Exception as error:  # noqa: BLE001 - each client has its own
        return is_outage(error, value)
    raise AssertionError("it has not failed")


@pytest.mark.parametrize("ask", CLIENTS)
def test_an_answer_is_judged_by_its_status(service, ask):
    outages = [(status, b"{}") for status in (401, 403, 408, 429, 500, 503)]
    outages += [
        (502, PAGE),
        (200, PAGE),
        (200, b""),
        (200, b"{", 99),
        (0, b""),
        (0, b"no HTTP\r\n"),
    ]
    for service.answer in [*outages, (400, b"{}"), (404, PAGE), (422, b"{}"), (200, b"{}")]:
        assert waits(ask, service.url) == (service.answer in outages), service.answer


@pytest.mark.parametrize("ask", CLIENTS)
def test_a_closed_port_waits_and_a_bad_url_does_not(ask):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        assert waits(ask, f"http://127.0.0.1:{port}/")
        assert not waits(ask, f"htp://127.0.0.1:{port}/")
    assert not waits(ask, "http://127.0.0.1:x/")


def test_a_page_waits_only_if_it_is_the_answer(service):
    def decode(data):
        answer = requests.get(service.url, timeout=60)
        return json.loads(answer.text), json.loads(data)

    service.answer = 200, PAGE
    assert waits(decode, b"{}")
    assert waits(lambda: json.loads(urllib.request.urlopen(service.url).read()))
    service.answer = 200, b"{}"
    for value in (PAGE, b"", b"{", b"\xff"):
        assert not waits(decode, value, value=value)
    assert not waits(lambda data: json.loads(gzip.decompress(data)), gzip.compress(PAGE))


def test_a_registry_is_down_unless_it_says_that_the_schema_is_unknown(service):
    url, no_path = service.url.removesuffix("/schemas"), (404, b'{"error_code": 404}')
    context, good = SerializationContext("t", "value"), b"\0\0\0\0\1\4hi"
    with SchemaRegistryClient({"url": url, "max.retries": 0}) as registry:
        decode = AvroDeserializer(registry)
        for service.answer in [(200, PAGE), (200, b""), (400, PAGE), (302, b""), no_path]:
            assert waits(decode, good, context), service.answer
        assert not waits(decode, b"\0\xff\xff\xff\xff\4hi", context)
        service.answer = 404, b'{"error_code": 40403}'
        assert not waits(decode, good, context)
        service.answer = 200, b'{"message": "Back soon"}'
        assert waits(decode, good, context)
        service.answer = 200, json.dumps({"schema": '"string"'}).encode()
        assert decode(good, context) == "hi"
        assert not waits(decode, good[:-1], context)
