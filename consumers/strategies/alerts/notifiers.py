"""Notifies people by the log, by a command, or by a webhook for Alertmanager or Slack.

Logs and the audit show only the scheme, host and port of a URL. Alertmanager gets alerts at
``/api/v2/alerts`` if the URL has no path, and again every minute, because it forgets them in a
restart. The label ``cluster`` holds ``bootstrap_servers``, so give all instances the same
addresses. For escalated failures, including dead services and unknown effects, ``alertname`` is
``HeadwaterEscalation``; the annotation ``alert`` always has the manual's name. Slack gets at most
one message a second, and ``--webhook`` also uses its format for a URL on Slack's host. A command
gets the escalation as JSON, with ``alert``, ``advice``, ``command``, ``prefix`` and ``cluster``.
The suggested command includes ``--prefix`` unless that is the default.

Notes:
- An alert for Alertmanager has the labels ``alertname``, ``failure_id``, ``type``, ``severity``,
  ``component``, ``prefix`` and ``cluster``. Except for escalated failures, ``alertname`` is the
  alert's name with a prefix, such as ``HeadwaterAgentPaused``.
- An alert about a drill's own agents or nodes also has the label ``drill="true"``. A command gets
  ``"drill": true``, and Slack a line that says so.
"""

from __future__ import annotations

import html
import json
import logging
import re
import subprocess
import urllib.request
from base64 import b64encode
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.client import HTTPException
from string import punctuation
from typing import Any, Protocol
from urllib.error import HTTPError
from urllib.parse import SplitResult, quote, unquote, urlsplit, urlunsplit

from msgspec import structs

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.diagnostics.text import Content, clean_text, header_wait_s, printable, shell_line
from headwater.errors import ConfigError, Unavailable
from headwater.fleet.failures.alerts import DRILL_LABEL, Alert, condition_name
from headwater.fleet.failures.reports import shown_type
from headwater.fleet.records import Escalation, EscalationStatus

log = logging.getLogger("headwater.strategies")

_TIMEOUT_S = 10.0
_SLACK_HOSTS = ("hooks.slack.com", "hooks.slack-gov.com")
_URL = re.compile(r"(\w+://)(?:\S*@)?([^/?#\s]*)\S*")
"""Matches a URL. The two groups are what may be shown: the scheme, and the host with its port."""
_ALERTS = "/api/v2/alerts"
# Alertmanager ends an alert after this time, unless it is repeated.
_LASTS = timedelta(hours=1)
_SLACK_SPACING_S = 1.0
_WITHHELD = "text left out (encryption or alert_texts); see `headwater doctor` or the console"
# The pause after a rate limit: its bounds, and its length if the receiver names none.
_SHORTEST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 3600.0
_USUAL_PAUSE_S = 10.0


class RateLimited(Unavailable):
    """A receiver takes no notification at all for ``pause_s`` seconds."""

    def __init__(self, message: str, pause_s: float) -> None:
        super().__init__(message)
        self.pause_s = pause_s


class Notifier(Protocol):
    """Notifies a person of an escalation, and of its end when the status is RESOLVED.

    May be called repeatedly for the same escalation. Raises Headwater's errors if the notification
    fails. An attribute ``spacing_s``, if it has one, is the least time between two calls.
    """

    @property
    def name(self) -> str:
        """The notifier's name in the audit."""
        ...

    @property
    def repeats(self) -> bool:
        """Whether the notifier's alerts expire unless they are repeated."""
        ...

    def notify(self, escalation: Escalation) -> None:
        """Send the present state of an escalation."""
        ...


class LogNotifier:
    """Writes to this process's log."""

    name = "log"
    repeats = False

    def __init__(self, config: Config | None = None) -> None:
        self._config = config

    def notify(self, escalation: Escalation) -> None:
        """Log an error while the escalation is open, and an info message when it is resolved."""
        escalation = outgoing(escalation, self._config)
        is_over = escalation.status is EscalationStatus.RESOLVED
        named = _alert_with_command(escalation, self._config)
        log.log(
            logging.INFO if is_over else logging.ERROR,
            "escalation %s: %s (%s): %s [%s]",
            escalation.status, summary(escalation), escalation.severity,
            Content(escalation.message), named.command,
        )  # fmt: skip


class CommandNotifier:
    """Runs a command with the escalation as JSON on its standard input."""

    repeats = False

    def __init__(self, command: Sequence[str], config: Config | None = None) -> None:
        if not command:
            raise ConfigError("a command to notify is empty")
        self.name = f"command {command[0]}"
        self._command = list(command)
        self._config = config

    def notify(self, escalation: Escalation) -> None:
        """Run the command for ten seconds at most. Raises :class:`Unavailable` if it fails."""
        escalation = outgoing(escalation, self._config)
        try:
            process = subprocess.run(
                self._command,
                input=json.dumps(escalation_json(escalation, self._config)).encode(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:  # its text would reveal the command's arguments
            raise Unavailable(f"{self.name} did not end in {_TIMEOUT_S:g} s") from None
        except OSError as error:
            raise Unavailable(f"{self.name}: {error}") from error
        if process.returncode:
            stderr = process.stderr.decode(errors="replace").strip()
            redacted = _URL.sub(r"\1\2", stderr)
            raise Unavailable(f"{self.name} ended with {process.returncode}: {redacted[-500:]}")


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Refuses redirects. urllib would follow one with a GET, which does not carry the alert."""

    def http_error_302(self, *_: Any, **__: Any) -> None:
        return None

    http_error_301 = http_error_303 = http_error_307 = http_error_308 = http_error_302


class WebhookNotifier:
    """Posts to Alertmanager's ``/api/v2/alerts``, or to any URL that accepts the same JSON array;
    with ``slack``, or to Slack's own host, a message in Slack's format.

    A URL without a path is that of an Alertmanager. Only its scheme, host and port are ever shown:
    the rest may be secret.
    """

    def __init__(self, url: str, *, slack: bool = False, config: Config | None = None) -> None:
        parts = _split_url(url.strip())
        self._slack = slack or parts.hostname in _SLACK_HOSTS
        self.repeats = not self._slack
        self.spacing_s = _SLACK_SPACING_S if self._slack else 0.0
        self._config = config
        _, _, host = parts.netloc.rpartition("@")  # without the credentials
        self.name = f"webhook {parts.scheme}://{host}"
        has_path = bool(parts.path.strip("/"))
        path = parts.path if has_path or self._slack else _ALERTS
        path = quote(path, safe=punctuation, errors="surrogateescape")
        query = quote(parts.query, safe=punctuation, errors="surrogateescape")
        self._url = urlunsplit(parts._replace(netloc=host, path=path, query=query))
        self._headers = {"Content-Type": "application/json"}
        if parts.username is not None:
            secret = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            self._headers["Authorization"] = f"Basic {b64encode(secret).decode()}"

    def notify(self, escalation: Escalation) -> None:
        """Post one alert. Raises :class:`Unavailable` unless the answer's status is 2xx."""
        config = self._config
        now = datetime.now(UTC)
        escalation = outgoing(escalation, config)
        body = (
            slack_message(escalation, config) if self._slack else [alert(escalation, now, config)]
        )
        request = urllib.request.Request(self._url, json.dumps(body).encode(), self._headers)
        try:
            with urllib.request.build_opener(_NoRedirects).open(request, timeout=_TIMEOUT_S):
                return
        # Errors never include the text of an answer, which may quote the URL.
        except HTTPError as error:
            error.close()
            if error.code == HTTPStatus.TOO_MANY_REQUESTS or error.headers.get("Retry-After"):
                asked_s = header_wait_s(error.headers, wall_ms()) or _USUAL_PAUSE_S
                pause_s = min(max(asked_s, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)
                raise RateLimited(f"{self.name}: status {error.code}", pause_s) from None
            problem = f"status {error.code}"
            if 300 <= error.code < 400:
                problem += ", a redirect: configure the final URL"
        except OSError as error:
            problem = str(getattr(error, "reason", error))
        except (HTTPException, ValueError) as error:
            problem = type(error).__name__
        raise Unavailable(f"{self.name}: {problem}")


def outgoing(escalation: Escalation, config: Config | None) -> Escalation:
    """The escalation as a notifier may receive it. If ``config`` withholds texts, this is a copy
    without any free text, since no part of such text is known to be harmless.
    """
    if config is None or _sends_texts(config):
        return escalation
    tried: list[dict[str, Any]] = [
        {"attempt": attempt.get("attempt"), "steps": []} for attempt in escalation.tried
    ]
    return structs.replace(escalation, message=_WITHHELD, note="", tried=tried)


def _sends_texts(config: Config) -> bool:
    """Whether alerts may have free text. By default they may, unless data is encrypted."""
    if config.alert_texts is None:
        return config.encryption_key is None
    return config.alert_texts


def _origin(config: Config | None) -> dict[str, str]:
    """The installation that an alert is from."""
    if config is None:
        return {}
    servers = sorted(config.bootstrap_servers.split(","))
    return {"prefix": config.prefix, "cluster": ",".join(servers)}


def _alert_with_command(escalation: Escalation, config: Config | None) -> Alert:
    """The escalation's alert, with a suggested command that names this installation's prefix."""
    named = Alert.of(escalation)
    if config is None or config.prefix == "headwater.":
        return named
    words = (f"--prefix={config.prefix}", *named.words)
    return replace(named, command=shell_line(["headwater", *words]), words=words)


def _split_url(url: str) -> SplitResult:
    with suppress(ValueError):  # its text would quote a part of the URL
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return parts
    raise ConfigError(
        "a webhook's address begins with http:// or https:// and a host; special characters in "
        "its password must be percent-encoded"
    )


def summary(escalation: Escalation) -> str:
    """What is wrong with which component, in a few words."""
    return f"{condition_name(escalation) or shown_type(escalation)} of {escalation.component}"


def slack_message(escalation: Escalation, config: Config | None = None) -> dict[str, Any]:
    """A message for an incoming webhook of Slack. Ids and errors stay text, and mention no one."""
    named = _alert_with_command(escalation, config)
    is_open = escalation.status is EscalationStatus.OPEN
    status = f"FIRING, {escalation.severity.lower()}" if is_open else escalation.status
    lines = [f"[{status}] {named.name}: {named.component}", clean_text(named.message)]
    if origin := _origin(config):
        lines.append(f"prefix {origin['prefix']!r} at {origin['cluster']}")
    if escalation.drill:
        lines.append("provoked by a drill")
    if is_open:
        lines += [named.advice, f"$ {named.command}"]
    elif escalation.by.startswith("user:"):
        lines.append(f"{escalation.by} {escalation.note}")
    text = html.escape("\n".join(map(printable, lines)), quote=False)
    return {"text": text, "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}


def alert(escalation: Escalation, now: datetime, config: Config | None = None) -> dict[str, Any]:
    """An alert for Alertmanager's API (v2). The labels identify the escalation."""
    is_over = escalation.status is EscalationStatus.RESOLVED
    named = _alert_with_command(escalation, config)
    opened = datetime.fromtimestamp(escalation.opened_at / 1000, UTC)
    return {
        "labels": {
            "alertname": f"Headwater{condition_name(escalation) or 'Escalation'}",
            "failure_id": escalation.failure_id,
            "type": shown_type(escalation),
            "severity": escalation.severity.value.lower(),
            "component": escalation.component,
            **_origin(config),
            **(DRILL_LABEL if escalation.drill else {}),
        },
        "annotations": {
            "summary": summary(escalation),
            "alert": named.name,
            "advice": named.advice,
            "description": escalation.message,
            "status": escalation.status.value,
            "attempts": str(len(escalation.tried)),
            "command": named.command,
        },
        "startsAt": opened.isoformat(),
        "endsAt": (now if is_over else now + _LASTS).isoformat(),
    }


def escalation_json(escalation: Escalation, config: Config | None = None) -> dict[str, Any]:
    """An escalation as JSON for commands, with ``tried`` as a list."""
    named = _alert_with_command(escalation, config)
    about = {"alert": named.name, "advice": named.advice, "command": named.command}
    about["type"] = shown_type(escalation)
    return {**escalation.to_record(), "tried": escalation.tried, **about, **_origin(config)}


def make_notifiers(
    webhooks: Sequence[str] = (),
    commands: Sequence[Sequence[str]] = (),
    slack: Sequence[str] = (),
    config: Config | None = None,
) -> list[Notifier]:
    """The log notifier, and one for each webhook and command. Alerts name ``config``'s cluster."""
    notifiers: list[WebhookNotifier | CommandNotifier] = [
        *(WebhookNotifier(url, config=config) for url in webhooks),
        *(WebhookNotifier(url, slack=True, config=config) for url in slack),
        *(CommandNotifier(command, config) for command in commands),
    ]
    names: Counter[str] = Counter()
    for notifier in notifiers:  # receipts and the audit tell them apart by name
        names[notifier.name] += 1
        if names[notifier.name] > 1:
            notifier.name += f" #{names[notifier.name]}"
    return [LogNotifier(config), *notifiers]
