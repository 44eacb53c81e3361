"""Getting Kafka's jars: the lock, damage, no network, no jgo."""

from __future__ import annotations

import hashlib
import sys
import threading
import traceback
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from headwater.errors import LocalKafkaError
from headwater.local import jars
from headwater.local.jars import (
    Jar,
    check_jar,
    ensure_kafka,
    find_kafka,
    locked_jars,
    parse_lock,
)


class FakeMaven:
    """A repository of small files; ``fail`` raises instead of answering."""

    def __init__(
        self, repository: Path, contents: dict[str, bytes], fail: Exception | None
    ) -> None:
        self.repository = repository
        self.contents = contents
        self.fail = fail
        self.asked = 0

    def project(self, group: str, artifact: str) -> Any:
        """A project as jgo has it."""

        def at_version(version: str) -> Any:
            path = self.repository / f"{artifact}-{version}.jar"

            def resolve() -> Path:
                self.asked += 1
                if self.fail:
                    raise self.fail
                self.repository.mkdir(exist_ok=True)
                path.write_bytes(self.contents[path.name])
                return path

            return SimpleNamespace(
                artifact=lambda: SimpleNamespace(resolve=resolve, cached_path=path)
            )

        return SimpleNamespace(at_version=at_version)


@pytest.fixture
def small_kafka(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, bytes]:
    """A lock of two small jars, and an empty cache."""
    contents = {"a-1.jar": b"first", "b-2.jar": b"second!"}
    lock = "# a comment\n" + "".join(
        f"{hashlib.sha256(data).hexdigest()} {len(data):>8} g:{name[0]}:{name[2]}\n"
        for name, data in contents.items()
    )
    monkeypatch.setattr(jars, "_lock_text", lambda _: lock)
    monkeypatch.setattr(jars, "locked_jars", lambda _: parse_lock(lock))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("HEADWATER_MAVEN_MIRROR", raising=False)
    return contents


@pytest.fixture(autouse=True)
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The waits between attempts, which take no time."""
    noted: list[float] = []
    monkeypatch.setattr(jars, "time", SimpleNamespace(sleep=noted.append))
    return noted


def use(
    monkeypatch: pytest.MonkeyPatch, contents: dict[str, bytes], fail: Exception | None = None
) -> list[FakeMaven]:
    """Replaces Maven Central; the repositories opened are added to the list."""
    made: list[FakeMaven] = []

    def maven(repository: Path) -> FakeMaven:
        made.append(FakeMaven(repository, contents, fail))
        return made[-1]

    monkeypatch.setattr(jars, "_maven", maven)
    return made


def test_the_shipped_lock_is_whole() -> None:
    """46 jars in class-path order, each with a SHA-256; Kafka itself among them."""
    lock = locked_jars()
    assert len(lock) == 46
    assert [jar.name for jar in lock] == sorted(jar.name for jar in lock)
    assert all(len(jar.sha256) == 64 for jar in lock)
    assert f"kafka_2.13-{jars.VERSION}.jar" in {jar.name for jar in lock}


def test_a_download_is_kept(
    small_kafka: dict[str, bytes],
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The second time nothing is asked of the network, and nothing is said."""
    use(monkeypatch, small_kafka)
    found = ensure_kafka()
    assert [path.read_bytes() for path in found.jars] == list(small_kafka.values())
    assert "Downloading Apache Kafka" in capfd.readouterr().err
    again = use(monkeypatch, small_kafka)
    assert ensure_kafka() == found
    assert not again
    assert capfd.readouterr().err == ""


def test_a_wrong_jar_is_refused(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that is not the locked one never gets into the cache."""
    use(monkeypatch, {**small_kafka, "b-2.jar": b"tampered"})
    with pytest.raises(LocalKafkaError, match="g:b:2 is not the file that was locked: SHA-256"):
        ensure_kafka()
    assert find_kafka() is None


def test_no_network_says_so_and_is_tried_again(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cold cache without a network is a clear message, after a few tries."""
    made = use(monkeypatch, small_kafka, ConnectionError("no route"))
    with pytest.raises(LocalKafkaError, match="could not be downloaded from Maven Central: no rou"):
        ensure_kafka()
    assert max(maven.asked for maven in made) == 3


def test_an_incomplete_cache_is_made_whole(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A missing or shortened jar, with which Kafka would run half broken, is fetched again."""
    use(monkeypatch, small_kafka)
    first = ensure_kafka()
    first.jars[0].unlink()
    first.jars[1].write_bytes(b"short")
    assert find_kafka() is None
    assert [path.read_bytes() for path in ensure_kafka().jars] == list(small_kafka.values())


def test_two_first_users_download_once(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever comes second waits, and finds the jars there."""
    made = use(monkeypatch, small_kafka)
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda _: ensure_kafka(), range(4)))
    assert len(set(found)) == 1
    assert sum(maven.asked for maven in made) == len(small_kafka)


def test_without_jgo_it_says_what_to_install(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The light installation names the extra that is missing."""
    monkeypatch.setitem(sys.modules, "jgo.maven", None)
    with pytest.raises(LocalKafkaError, match=r"needs jgo; .*\.\[local\]"):
        ensure_kafka()


def test_a_cache_that_cannot_be_written_is_named(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A file where the cache should be is a message, not a traceback."""
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    with pytest.raises(LocalKafkaError, match=r"the cache .* cannot be written"):
        ensure_kafka()


def test_the_right_jar_passes(tmp_path: Path) -> None:
    """A file with the locked hash is accepted."""
    path = tmp_path / "x.jar"
    path.write_bytes(b"x")
    check_jar(Jar(sha256=hashlib.sha256(b"x").hexdigest(), size_bytes=1, coordinate="g:x:1"), path)


class Mirror(HTTPServer):
    """Gives each of ``refusals``, a status and headers, in turn; then it serves the jars."""

    def __init__(self, contents: dict[str, bytes]) -> None:
        super().__init__(("127.0.0.1", 0), MirrorRequest)
        self.contents = contents
        self.refusals: list[tuple[int, dict[str, str]]] = []
        self.requests: list[tuple[str, str | None]] = []


class MirrorRequest(BaseHTTPRequestHandler):
    server: Mirror

    def do_GET(self) -> None:
        self.server.requests.append((self.path, self.headers["Authorization"]))
        status, headers = self.server.refusals.pop(0) if self.server.refusals else (200, {})
        body = self.server.contents[self.path.rpartition("/")[2]]
        self.send_response(status, f"about {self.path}")
        for name, value in ({"Content-Length": str(len(body))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def mirror(small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch) -> Iterator[Mirror]:
    """A mirror on loopback, with secrets in the login and the path of its URL."""
    with Mirror(small_kafka) as server:
        url = f"http://me:secret%2F1@127.0.0.1:{server.server_port}/secret-2/"
        monkeypatch.setenv("HEADWATER_MAVEN_MIRROR", url)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def fetch_first(repository: Path) -> bytes:
    """Downloads one jar."""
    return jars.fetch_jar(jars.locked_jars("")[0], repository).read_bytes()


def failure_of_first(repository: Path) -> str:
    """The message of a download that fails; neither it nor its causes may have a secret."""
    with pytest.raises(LocalKafkaError) as raised:
        fetch_first(repository)
    assert "secret" not in "".join(traceback.format_exception(raised.value))
    return str(raised.value)


def test_jars_come_from_the_mirror(mirror: Mirror, capfd: pytest.CaptureFixture[str]) -> None:
    """With the login of its URL, which is not printed."""
    assert [path.read_bytes() for path in ensure_kafka().jars] == list(mirror.contents.values())
    login = f"Basic {b64encode(b'me:secret/1').decode()}"
    paths = ["/secret-2/g/a/1/a-1.jar", "/secret-2/g/b/2/b-2.jar"]
    assert sorted(mirror.requests) == [(path, login) for path in paths]
    assert "secret" not in "".join(capfd.readouterr())


def test_a_mirrors_login_may_be_in_netrc(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Then the variable has no secret."""
    (tmp_path / "netrc").write_text("machine 127.0.0.1 login you password word\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setenv("HEADWATER_MAVEN_MIRROR", f"http://127.0.0.1:{mirror.server_port}")
    assert fetch_first(tmp_path) == b"first"
    assert mirror.requests == [("/g/a/1/a-1.jar", f"Basic {b64encode(b'you:word').decode()}")]


@pytest.mark.parametrize(
    ("status", "said", "expected_waits"),
    [
        (401, "access denied", []),
        (403, "access denied", []),
        (404, "not found", []),
        (503, "unavailable for now", [0.5, 1, 2, 4]),
    ],
)
def test_a_status_is_named_and_only_a_passing_one_is_retried(
    mirror: Mirror,
    waits: list[float],
    tmp_path: Path,
    status: int,
    said: str,
    expected_waits: list[float],
) -> None:
    """Only a 404 means that the jar is not there."""
    mirror.refusals = [(status, {})] * 9
    message = failure_of_first(tmp_path)
    assert f"mirror http://127.0.0.1:{mirror.server_port}: status {status}, {said};" in message
    assert (waits, len(mirror.requests)) == (expected_waits, len(expected_waits) + 1)


def test_a_download_outlasts_passing_errors(
    mirror: Mirror, waits: list[float], tmp_path: Path
) -> None:
    """A body that breaks off, and retry times of zero, of some seconds and of a day."""
    mirror.refusals = [(200, {"Content-Length": "99"})]
    mirror.refusals += [(429, {"Retry-After": each}) for each in ("0", "7", "86400")]
    assert fetch_first(tmp_path) == b"first"
    assert waits == [0.5, 1, 7, 60]


def test_a_mirror_that_is_down_is_named_without_its_secrets(
    mirror: Mirror, waits: list[float], tmp_path: Path
) -> None:
    """The errors of requests quote the path."""
    mirror.shutdown()
    mirror.server_close()
    assert "refused" in failure_of_first(tmp_path)
    assert waits == [0.5, 1]


@pytest.mark.parametrize(
    "url",
    [
        "127.0.0.1/secret",
        "ftp://me:secret@127.0.0.1",
        "http://me:secret/1@127.0.0.1",
        "http://127.0.0.1:1/secret@127.0.0.1",
        "http://127.0.0.1:1#secret@127.0.0.1",
        "http://me:[secret]@",
    ],
)
def test_a_wrong_mirror_is_refused_without_being_quoted(
    small_kafka: dict[str, bytes], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, url: str
) -> None:
    """It is not known which part of it is a password."""
    monkeypatch.setenv("HEADWATER_MAVEN_MIRROR", url)
    assert "HEADWATER_MAVEN_MIRROR is not a URL" in failure_of_first(tmp_path)
