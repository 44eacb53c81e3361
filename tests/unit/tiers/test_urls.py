"""Addresses of tiers, and what is said about bad ones."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from headwater.diagnostics.text import without_password
from headwater.errors import ConfigError, KeyNotFound, Unavailable
from headwater.tiers import open_tier
from headwater.tiers.urls import shareable


def test_memory_is_shared_by_name() -> None:
    """Tiers of one name share their values; tiers without a name share nothing."""
    with open_tier("memory:shared") as one, open_tier("memory:shared") as other:
        one.save("a", b"1")
        assert other.load("a") == b"1"
    with open_tier("memory:") as one, open_tier("memory:") as other:
        one.save("a", b"1")
        with pytest.raises(KeyNotFound):
            other.load("a")


@pytest.mark.parametrize("spelt", ["{}", "file://{}", "{}/", "sqlite:///{}/a.db"])
def test_places_on_disk(tmp_path: Path, spelt: str) -> None:
    """Paths, file URLs and SQLite URLs mean what they say."""
    with open_tier(spelt.format(tmp_path)) as tier:
        tier.save("a/b", b"1")
    assert any(tmp_path.iterdir())
    with open_tier(spelt.format(tmp_path)) as tier:
        assert tier.load("a/b") == b"1"


def test_a_path_object_and_a_relative_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A path may be a Path, and is relative to the folder in which it is opened."""
    monkeypatch.chdir(tmp_path)
    with open_tier(Path("below")) as tier:
        tier.save("a", b"1")
    with open_tier(tmp_path / "below") as tier:
        assert tier.load("a") == b"1"


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("sqlite://", "use memory:NAME"),
        ("sqlite:///:memory:", "use memory:NAME"),
        ("sqlite:nonsense", "no address of a database"),
        ("sqlite:////no/such/folder/a.db", "unable to open"),
        ("sqlite:///a.db?table=drop table", "cannot be the name of a table"),
        ("s3:/bucket/agents", "two slashes"),
        ("gs:bucket", "two slashes"),
        ("nonsense://bucket", "Protocol not known: nonsense"),
        ("mysql+nonsense://user:hidden@127.0.0.1/name", "nonsense"),
    ],
)
def test_bad_addresses(
    url: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bad address is a configuration error that says what is wrong, and no password."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=said) as raised:
        open_tier(url)
    assert "hidden" not in str(raised.value)


def test_a_file_in_the_way(tmp_path: Path) -> None:
    """A file where the directory should be is a configuration error."""
    (tmp_path / "taken").write_bytes(b"")
    with pytest.raises(ConfigError, match="taken"):
        open_tier(tmp_path / "taken")


@pytest.mark.parametrize(
    ("package", "url", "said"),
    [
        ("fsspec", "/tmp", "pip install '.[tiers]'"),
        ("sqlalchemy", "sqlite:///a.db", "pip install '.[tiers]'"),
        ("psycopg", "postgresql://127.0.0.1/a", "pip install '.[postgres]'"),
        ("s3fs", "s3://bucket/a", "pip install '.[s3]'"),
    ],
)
def test_a_missing_package(package: str, url: str, said: str, tmp_path: Path) -> None:
    """Where a package is missing, the message says what to install."""
    code = (
        "import sys; from headwater.tiers import open_tier\n"
        f"sys.modules[{package!r}] = None\n"
        f"open_tier({url!r})"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=False,
        timeout=180,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    last = done.stderr.strip().splitlines()[-1]
    assert last.startswith("headwater.errors.ConfigError"), done.stderr
    assert said in last


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("{here}/files", "{here}/files"),
        ("files", "{here}/files"),
        ("file://./files", "{here}/files"),
        ("file:files", "{here}/files"),
        ("file://{here}/files", "file://{here}/files"),
        ("sqlite:///values.db?table=a", "sqlite:///{here}/values.db?table=a"),
        ("memory:shared", "memory:shared"),
        ("memory:", ""),
    ],
)
def test_the_address_opens_the_tier_from_anywhere(
    url: str, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever directory the other process runs in."""
    monkeypatch.chdir(tmp_path)
    with open_tier(url.format(here=tmp_path)) as tier:
        assert tier.address == address.format(here=tmp_path)


def test_an_address_with_credentials_is_not_given_away() -> None:
    """It would be readable in Kafka."""
    assert shareable("postgresql://user:hidden@host/name") == ""
    assert shareable("s3://bucket/a?token=hidden") == ""
    assert shareable("s3://bucket/agents") == "s3://bucket/agents"


@pytest.mark.parametrize(
    ("form", "kind"),
    [
        ("postgres://me:hidden@{}/db", Unavailable),
        ("postgresql://{}/db?user=me&password=hidden", Unavailable),
        ("postgresql://me@{}/db?sslpassword=hidden&call_timeout=1m&table=t", Unavailable),
        ("postgresql://me@corp:hidden@{}/db", Unavailable),
        ("postgresql://me:hidden@{}/db?typo=1", ConfigError),
        ("postgresql://me:hidden@{}/db?sslmode=typo", ConfigError),
        ("postgresql://me:hidden@{}x/db", ConfigError),
        ("postgresql://me:hidden@{}/db?call_timeout=0", ConfigError),
        ("nonsense://me:hidden?hidden@hidden@{}/a?sig=hidden", ConfigError),
    ],
)
def test_no_password_in_a_traceback(form, kind):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = form.format(f"127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(kind) as raised:
            open_tier(url)
    shown = [*traceback.format_exception(raised.value), without_password(url), shareable(url)]
    assert "hidden" not in "".join(shown)
