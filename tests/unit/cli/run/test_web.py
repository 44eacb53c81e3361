"""What `headwater web` finds in an application, and what it refuses."""

import socket
import sys

import pytest
from click.testing import CliRunner

from headwater.cli import cli
from headwater.cli.run.web import TOKEN_VARIABLE, declarations
from headwater.config.access import listen_at

APP = """
import headwater
from headwater.web import Exposed

class Order(headwater.HostedAgent): ...
class Lazy:
    __class__ = property(lambda _: 1 / 0)

lazy, one = Lazy(), Exposed(Order)
many = [one, "other", Exposed("Refund")]
more = (Exposed("Chat"),)
"""


@pytest.fixture(autouse=True)
def application(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("HEADWATER_WEB_LISTEN", "nowhere")
    (tmp_path / "served.py").write_text(APP)
    (tmp_path / "twice.py").write_text(APP + "again = Exposed(Order)")
    yield
    for name in ("served", "twice"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("specs", "names"),
    [
        ("served.py served", "Order Refund Chat"),
        ("twice.py:many", "Order Refund"),
        ("served:Order twice:more", "Order Chat"),
    ],
)
def test_declarations_are_found_once(specs, names):
    assert [each.name for each in declarations(specs.split())] == names.split()


@pytest.mark.parametrize(
    ("specs", "token", "message"),
    [
        ("json", "", "json exposes no agents"),
        ("served served:typo", "", "served:typo exposes no agents"),
        ("twice.py", "", "`headwater web twice.py:again`"),
        ("served", "", f"set {TOKEN_VARIABLE}"),
        ("served", "secret", f"set {TOKEN_VARIABLE}"),
        ("served", "secret" * 3, "'nowhere' is not an address"),
    ],
)
def test_mistakes_are_usage_errors(specs, token, message):
    words = ["--bootstrap-servers=unused.invalid:1", "web", *specs.split()]
    result = CliRunner().invoke(cli, words, env={TOKEN_VARIABLE: token})
    assert result.exit_code == 2 and message in result.output and "secret" not in result.output


def test_it_names_the_missing_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert "[web]" in CliRunner().invoke(cli, ["web", "served"]).output


def test_connections_send_without_delay():
    with (
        listen_at("0", "test") as listening,
        socket.create_connection(listening.getsockname()),
        listening.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
