"""Notifications: retries, redirects, secrets, and Slack's format."""

import sys
import time
import traceback
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from consumers.strategies.alerts import delivery, notifiers
from consumers.strategies.alerts.delivery import DeliveryQueue
from consumers.strategies.alerts.escalation import Escalator
from consumers.strategies.alerts.notifiers import CommandNotifier, WebhookNotifier, make_notifiers
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import ConfigError, Unavailable
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import Alert, escalation_of, resolved
from tests.support.processes import eventually
from tests.support.receiver import receiving

PAUSED = Condition("AgentPaused", "agent:-a; b", "<!channel> & more")
OPEN = escalation_of(PAUSED, "", 1)
PATH = "/SECRET é?key=SECRET"


@pytest.fixture
def receiver():
    with receiving() as made:
        yield made


def is_discreet(raised):
    return "SECRET" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308, 404, 500])
def test_only_success_is_a_delivery_and_errors_keep_the_secret(receiver, status):
    receiver.status = status
    with pytest.raises(Unavailable, match=f"status {status}") as raised:
        WebhookNotifier(receiver.url + PATH).notify(OPEN)
    assert is_discreet(raised) and receiver.requests == 1


@pytest.mark.parametrize("url", ["http://me:SECRET/x@host", "http://[SECRET]/", "host/SECRET"])
def test_a_bad_url_is_not_quoted(url):
    with pytest.raises(ConfigError) as raised:
        WebhookNotifier(url)
    assert is_discreet(raised)


@pytest.mark.parametrize(("code", "limit_s"), [("time.sleep(60)", 0.1), ("exit(sys.argv[1])", 60)])
def test_a_commands_url_is_not_quoted(monkeypatch, code, limit_s):
    monkeypatch.setattr(notifiers, "_TIMEOUT_S", limit_s)
    command = [sys.executable, "-c", f"import sys, time; {code}", "https://host/SECRET"]
    with pytest.raises(Unavailable) as raised:
        CommandNotifier(command).notify(OPEN)
    assert is_discreet(raised)


def test_foreign_text_stays_text_in_slack_and_in_the_shell(receiver):
    WebhookNotifier(receiver.url, slack=True).notify(OPEN)
    assert "&lt;!channel&gt; &amp; more" in receiver.accepted[0]["text"]
    assert Alert.of(OPEN).command == "headwater resume -- '-a; b'"


def test_notifications_are_retried_and_arrive_once_in_order(receiver, monkeypatch):
    monkeypatch.setattr(delivery, "_FIRST_S", 0.01)
    queue, receiver.status = DeliveryQueue(WebhookNotifier(receiver.url)), 503
    for each in (OPEN, OPEN, resolved(OPEN, 2, "")):
        queue.put(each)
    eventually(lambda: receiver.requests >= 3, 60, "it is retried")
    receiver.status = 200
    eventually(lambda: not queue, 90, "all are delivered")
    assert receiver.statuses("AgentPaused") == ["OPEN", "RESOLVED"]
    assert len(receiver.accepted) == 2


def test_the_next_instance_delivers_only_what_has_no_receipt(receiver):
    keys = []

    def take_over(*escalations):
        sender = SimpleNamespace(send=lambda topic, key, _: keys.append(key))
        escalator = Escalator(sender, None, make_notifiers(slack=[receiver.url] * 2), "h")
        for key in tuple(keys):
            escalator.receipts.take(key)
        for each in escalations:
            escalator.notify_later(each, again=True)
        eventually(lambda: not escalator.undelivered, 60, "all are delivered")
        return len(receiver.accepted)

    then = wall_ms() - 60_000
    fired = escalation_of(PAUSED, "", then)
    over = resolved(fired, then + 1, "")
    assert [take_over(each) for each in (over, fired, fired, over, over)] == [0, 2, 2, 4, 4]


@pytest.mark.parametrize(
    ("header", "pause_s"),
    [("30", 30), ("99999", 3600), ("0.001", 1)]
    + [(each, 10) for each in (None, "soon", "0", "-1", "nan", "Fri, 31 Dec 1999 23:59:59 GMT")],
)
def test_a_rate_limit_says_how_long_to_pause(receiver, header, pause_s):
    receiver.status, receiver.retry_after = 429, header
    with pytest.raises(notifiers.RateLimited, match="status 429") as raised:
        WebhookNotifier(receiver.url + PATH).notify(OPEN)
    assert raised.value.pause_s == pause_s and is_discreet(raised)


def test_a_pause_holds_back_all_alerts_but_no_recovery(receiver):
    receiver.status, receiver.retry_after = 429, "3000"
    queue = DeliveryQueue(WebhookNotifier(receiver.url))
    for mark in "abc":
        assert queue.put(escalation_of(PAUSED, mark, 1)).tried.wait(60)
    queue.close()
    assert (receiver.requests, len(queue)) == (1, 3)


def test_slack_gets_one_message_a_second(receiver):
    queue, began_s = DeliveryQueue(WebhookNotifier(receiver.url, slack=True)), time.monotonic()
    for mark in "ab":
        queue.put(escalation_of(PAUSED, mark, 1))
    eventually(lambda: not queue, 60, "both are delivered")
    assert len(receiver.accepted) == 2 and time.monotonic() - began_s >= 1


@pytest.mark.parametrize(
    ("setting", "key", "has_texts"),
    [
        ("", None, True),
        ("false", None, False),
        ("", "file:keys", False),
        ("", "vault:keys", False),
        ("", "decrypt-only:file:keys", False),
        ("true", "file:keys", True),
    ],
)
def test_every_notifier_can_leave_out_the_texts(
    receiver, tmp_path, caplog, setting, key, has_texts
):
    config = Config.load({"HEADWATER_ALERT_TEXTS": setting}, bootstrap_servers="a:1")
    config = config.with_(encryption_key=key)
    failed = replace(OPEN, message="SECRET", tried=[{"attempt": 1, "error": "SECRET"}])
    over = replace(resolved(failed, 2, "user:ada"), note="SECRET")
    command = ["sh", "-c", 'cat >> "$0"', str(tmp_path / "sent")]
    for each in make_notifiers([receiver.url], [command], [receiver.url], config):
        each.notify(failed)
        each.notify(over)
    sent = [*map(str, receiver.accepted), caplog.text, (tmp_path / "sent").read_text()]
    assert len(sent) == 6 and all("agent:-a; b" in each for each in sent)
    assert {"SECRET" in each for each in sent} == {has_texts}


def test_a_notifier_without_settings_gets_no_texts_of_an_encrypted_installation(receiver):
    config = Config(bootstrap_servers="a:1", encryption_key="file:keys")
    escalator = Escalator(Mock(), None, [WebhookNotifier(receiver.url)], "h", config)
    escalator.notify_later(replace(OPEN, message="SECRET"))
    eventually(lambda: receiver.accepted, 60, "it is delivered")
    escalator.stop()
    assert "SECRET" not in str(receiver.accepted)


def test_alerts_name_their_installation(receiver):
    config = Config(bootstrap_servers="b:1,a:1", prefix="shop.")
    for each in make_notifiers([receiver.url], slack=[receiver.url], config=config):
        each.notify(OPEN)
    (alert,), message = receiver.accepted
    command = "headwater --prefix=shop. resume -- '-a; b'"
    assert (alert["labels"]["prefix"], alert["labels"]["cluster"]) == ("shop.", "a:1,b:1")
    assert alert["annotations"]["command"] == command
    assert "prefix 'shop.' at a:1,b:1" in message["text"] and command in message["text"]


def test_alertmanager_gets_an_open_alert_again_within_minutes_and_the_audit_once(receiver):
    topics = []
    sender = SimpleNamespace(send=lambda topic, *_, **__: topics.append(topic))
    escalator = Escalator(sender, None, [WebhookNotifier(receiver.url)], "h")
    fired, written = escalation_of(PAUSED, "", wall_ms() - 60_000), []
    for _ in range(2):
        escalator.notify_later(fired, again=True)
        eventually(lambda: not escalator.undelivered, 60, "it is delivered")
        written.append(len(topics))
    assert len(receiver.accepted) == 2 and written[0] == written[1] > 0
