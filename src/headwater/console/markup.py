"""The templates' environment: escaping, links, pages of lists, and commands for the shell."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.config.convert import as_count
from headwater.console.remedies import alert_remedies, clearing_call, remedies
from headwater.console.values import differing
from headwater.console.waits import wait_text
from headwater.diagnostics.text import (
    age,
    command_line,
    counted,
    duration,
    printable,
    shell_line,
    size,
    utc,
)
from headwater.fleet.failures.alerts import Alert
from headwater.fleet.failures.incidents import Incident
from headwater.fleet.failures.reports import REPORTED
from headwater.log.lifecycle.timeline import result_text
from headwater.log.lifecycle.waits import short_site
from headwater.state.values.previews import clipped, preview

_IN_LINE = re.compile(r"[^\t\r\n]+")
_TONES = {
    "good": "running owned resolved succeeded finished recovered healthy reading returned",
    "bad": "down silent fenced failing failed quarantined escalated unknown critical high "
    "failed_or_cancelled out_of_attempts blocked",
    "warn": "paused draining read_only owner_gone acknowledged recovering detected medium "
    "set_aside not_running moved cancelling not_read refused",
    "info": "waiting pending started done milestone unread",
}
_TONE_OF = {word: tone for tone, words in _TONES.items() for word in words.split()}

PAGE_ROWS = 50

PageData = dict[str, Any]


class Paging(NamedTuple):
    """Page ``number`` of ``last`` has the items from ``start`` to before ``stop`` of ``total``."""

    number: int
    last: int
    start: int
    stop: int
    total: int

    def of(self, items: Any) -> Any:
        """The items on this page."""
        return items[self.start : self.stop]


@dataclass(frozen=True, slots=True)
class PageAddress:
    """The path of a page, quoted, and its query."""

    path: str
    query: Mapping[str, str]

    def get(self, name: str, default: str = "") -> str:
        """A parameter."""
        return self.query.get(name) or default

    def changed(self, /, **query: object) -> str:
        """The URL with other parameters; None removes one."""
        return link(self.path, **{**self.query, **query})

    def paging(self, total: int, each: int = PAGE_ROWS, *, from_end: bool = False) -> Paging:
        """The requested page of a list, or the nearest one that exists."""
        last = max(1, -(-total // each))
        number = min(max(1, as_count(self.get("page", "1"), "page")), last)
        start, stop = (number - 1) * each, min(total, number * each)
        span = (total - stop, total - start) if from_end else (start, stop)
        return Paging(number, last, *span, total)


def link(base: str, /, **query: object) -> str:
    """A URL with those parameters that have a value."""
    given = {name: value for name, value in query.items() if value not in (None, "")}
    return f"{base}?{urlencode(given, errors='replace')}" if given else base


def agent_url(agent_id: str) -> str:
    """The path of an agent. Browsers resolve "." and "..", so those get a "!", as no id starts."""
    mark = "!" if agent_id in (".", "..") else ""
    return f"/agents/{mark}{quote(agent_id, safe='', errors='replace')}"


def _visible(value: object) -> object:
    """Writes out what could reorder or hide the text around it. Escaping follows."""
    if hasattr(value, "__html__") or (text := str(value)).isprintable():
        return value
    return _IN_LINE.sub(lambda found: printable(found[0]), text)


def _number(value: float | None) -> str:
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 2):.3g}"


def _ago(at: int) -> str:
    ms = wall_ms() - at
    if ms <= -3_600_000:  # "in 2d" would understate a wait that has just begun by a whole day
        return f"in {_span(-ms // 60_000 * 60_000)}"
    return f"in {age(-ms)}" if ms < -1000 else f"{age(ms)} ago"


def _shown_id(agent_id: str) -> str:
    """In quotes if a browser would hide some of its spaces."""
    return agent_id if agent_id == " ".join(agent_id.split()) else f"“{agent_id}”"


def _span(ms: int) -> str:
    """A duration in its two largest units. The clocks of two machines can make one negative."""
    ms = max(0, ms)
    for unit_ms in (86_400_000, 3_600_000, 60_000):
        if ms >= unit_ms:
            rest_ms = ms % unit_ms
            return f"{age(ms)} {age(rest_ms)}" if rest_ms >= 1000 else age(ms)
    return duration(ms) if ms % 1000 else age(ms)


def heading(incident: Incident) -> str:
    """The name of an incident on the pages. A user's report has its subject."""
    name = Alert.of(incident.escalation).name if incident.escalation else "Escalation"
    if incident.type == REPORTED:
        return incident.failure.subject if incident.failure else "Reported failure"
    return _words(incident.type if name == "Escalation" else name)


def _words(name: str) -> str:
    return re.sub("[_.]|(?<=[a-z])(?=[A-Z])", " ", name).capitalize()


def templates(config: Config, program: Sequence[str]) -> Environment:
    """The templates. ``program`` is how commands begin: `headwater` and its global options."""
    environment = Environment(
        loader=PackageLoader("headwater.console"),
        autoescape=True,
        finalize=_visible,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.globals.update(
        servers=config.bootstrap_servers,
        prefix=config.prefix,
        link=link,
        agent_url=agent_url,
        differing=differing,
        headwater=partial(command_line, program),
        alert_remedies=alert_remedies,
        clearing_call=clearing_call,
        remedies=remedies,
        command_of=lambda alert: shell_line([*program, *alert.words]),
    )
    environment.filters.update(
        ago=_ago,
        clipped=clipped,
        counted=counted,
        duration=duration,
        heading=heading,
        number=_number,
        points=lambda line: " ".join(f"{point.x},{point.y}" for point in line),
        preview=preview,
        result_text=result_text,
        short_site=short_site,
        shown_id=_shown_id,
        size=size,
        span=_span,
        steps=partial(json.dumps, separators=(",", ":"), ensure_ascii=False),
        tone=lambda word: _TONE_OF.get(word.lower().replace(" ", "_"), ""),
        utc=lambda at: (utc(at) or "").replace("T", " ").replace("Z", " UTC"),
        wait_text=wait_text,
        words=_words,
    )
    return environment
