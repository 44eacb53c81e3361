"""The names of environment variables: those of service links, and misspellings of Headwater's."""

from __future__ import annotations

import re
from collections.abc import Collection
from difflib import get_close_matches
from functools import lru_cache

from headwater.config.checkpoint_policy import PolicySettings
from headwater.errors import ConfigError

_BRAND = "HEADWATER"
_OF_LINKS = re.compile(r"_SERVICE_HOST$|_PORT(_|$)|_ENV_|^HEADWATER_KAFKA_SERVICE_")
LOCAL_KAFKA = ("HEADWATER_KAFKA_HEAP_MB", "HEADWATER_KAFKA_ARCHIVE")
"""Variables of the local Kafka that look like properties of a client."""
_OTHERS = (
    *("CONFIG", "JAVA", "LOCAL_KAFKA_VERSION", "MAVEN_MIRROR", "WEB_LISTEN", "WEB_TOKEN"),
    *("CONSOLE_LISTEN", "CONSOLE_TOKEN", "CONSOLE_USER_HEADER", "CONSOLE_PROXIES"),
    *("KAFKA_SECURITY_PROTOCOL", "KAFKA_SASL_MECHANISM"),
    *("KAFKA_SASL_USERNAME", "KAFKA_SASL_PASSWORD"),
)
_REMOVED = ("HEADWATER_MAX_CHANGE_BYTES",)
"""Former variables without a successor. The name that each resembles has another meaning."""
_PROPERTY_TABLES = ("KAFKA", "TOPICS")
_QUALIFIERS = ("FILE", "PATH", "URL", "URI", "DIR", "LOCATION")
_ABOUT_THE_KEY = re.compile(r"CRYPT|^(ENC|MASTER|SECRET|DATA|AES)?KEYS?(FILE|PATH)?$")
"""Other words for the master key, without underscores. Ignoring one would store plain text."""
# Stricter for the prefix, because HEADER_TIMEOUT and HEADWAY_PREFIX belong to other programs.
_LIKE_BRAND, _LIKE_TABLE, _LIKE_NAME = 0.85, 0.8, 0.75


def is_of_link(variable: str, value: str) -> bool:
    """Whether Kubernetes or Docker sets it for a service or container named ``headwater...``."""
    is_container_name = variable.endswith("_NAME") and value.startswith("/")
    return is_container_name or bool(_OF_LINKS.search(variable))


def refuse_misspelling(variable: str, settings: Collection[str]) -> None:
    """Raise :class:`ConfigError` if a variable resembles one of Headwater's, but is none of them.
    One that resembles none may be the application's own.
    """
    if variable in _REMOVED:
        raise ConfigError(f"the variable {variable} was removed; unset it")
    if meant := _meant(variable, tuple(settings)):
        # A malformed line of an environment file leaves the value in the name.
        shown = ascii(re.sub(r"(?s)(?<=\w)[:\s]\s*\S.*", "...", variable))
        raise ConfigError(
            f"unknown variable {shown}; did you mean {_BRAND}_{meant}? Rename or unset it"
        )


@lru_cache(4096)
def _meant(variable: str, settings: tuple[str, ...]) -> str | None:
    """The name, without the prefix, of the other variable that this one resembles."""
    if not (words := _words_after_brand(variable)):
        return None
    known = _known(settings)
    if variable in {f"{_BRAND}_{name}" for name in known}:
        return None
    for name in known:
        if sorted(name.split("_")) == sorted(words):
            return name
    if _ABOUT_THE_KEY.search("".join(words)):
        return "ENCRYPTION_KEY"
    first, rest = words[0], "_".join(words[1:])
    if rest and (table := _closest(first, _PROPERTY_TABLES, _LIKE_TABLE)):
        return rest if rest in known else f"{table}_{rest}"
    if rest in _QUALIFIERS and first in known:
        return first
    return _closest("_".join(words), known, _LIKE_NAME)


def _words_after_brand(variable: str) -> list[str]:
    """The words after a prefix that resembles ``HEADWATER``; none if there is no such prefix."""
    if variable.startswith("_"):  # a private variable, or one that was switched off
        return []
    name = re.split(r"(?<=\w)[:\s]", variable.upper())[0]
    words = re.findall(r"[A-Z0-9]+", name)
    if words and (joined := re.fullmatch(f"{_BRAND}(.{{3,}})", words[0])):  # no underscore
        return [joined[1], *words[1:]]
    for count in (1, 2):
        if _closest("".join(words[:count]), [_BRAND], _LIKE_BRAND):
            return words[count:]
    return []


def _known(settings: Collection[str]) -> list[str]:
    from headwater.config.services import VARIABLES

    return sorted(
        {
            *(name.upper() for name in settings),
            *(f"CHECKPOINTS_{name.upper()}" for name in PolicySettings.__annotations__),
            *(each.removeprefix(f"{_BRAND}_") for each in (*VARIABLES, *LOCAL_KAFKA)),
            *_OTHERS,
        }
    )


def _closest(word: str, among: Collection[str], similarity: float) -> str | None:
    return next(iter(get_close_matches(word, among, 1, similarity)), None)
