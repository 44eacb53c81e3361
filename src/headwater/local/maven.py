"""The Maven repository that jars come from: Maven Central, or a company's mirror."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self
from urllib.parse import unquote_to_bytes, urlsplit

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import header_wait_s
from headwater.errors import LocalKafkaError

MIRROR = "HEADWATER_MAVEN_MIRROR"

_CENTRAL = "https://repo.maven.apache.org/maven2"
_TIMEOUT_S = 30
_PASSING = frozenset({408, 429, *range(500, 600)})


class RepositoryBusy(OSError):
    """A status that may pass. ``wait_s`` is how long the repository asks to wait, or 0."""

    def __init__(self, message: str, wait_s: float) -> None:
        super().__init__(message)
        self.wait_s = wait_s


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class MavenRepository:
    """Messages show only its ``name``: some mirrors have a token in the path of their ``url``."""

    name: str
    url: str
    login: tuple[str, str] | None = None

    @classmethod
    def from_environment(cls) -> Self:
        """The mirror that the environment names, else Maven Central."""
        if not (text := os.environ.get(MIRROR, "").strip().strip("\"'")):
            return cls(name="Maven Central", url=_CENTRAL)
        with suppress(ValueError):
            parts = urlsplit(text)
            # After an unescaped "/", "?" or "#" in a password, its beginning is taken for the host.
            is_whole = not ("@" in parts.path or parts.query or parts.fragment) and parts.port != 0
            if parts.scheme in ("http", "https") and parts.hostname and is_whole:
                login, _, host = parts.netloc.rpartition("@")
                # requests sends a login as Latin-1, which keeps these bytes.
                user, _, password = unquote_to_bytes(login).decode("latin-1").partition(":")
                return cls(
                    name=f"the Maven mirror {parts.scheme}://{host}",
                    url=f"{parts.scheme}://{host}{parts.path.rstrip('/')}",
                    login=(user, password) if login else None,
                )
        raise LocalKafkaError(
            f"{MIRROR} is not a URL like https://USER:PASSWORD@HOST/PATH; the login is optional, "
            "and its special characters must be percent-encoded"
        )

    @property
    def is_mirror(self) -> bool:
        """Whether it is another repository than Maven Central."""
        return self.url != _CENTRAL

    def download(self, artifact: Any) -> Path:
        """Save an artifact of jgo in its cache. Like jgo, raises :class:`OSError` for what may
        pass, and :class:`RuntimeError` for what will not.
        """
        content = self._get(f"{artifact.component.path_prefix.as_posix()}/{artifact.filename}")
        path = Path(artifact.cached_path)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        return path

    def _get(self, path: str) -> bytes:
        import requests  # as jgo does: with its proxies, certificates and ~/.netrc

        try:
            response = requests.get(f"{self.url}/{path}", auth=self.login, timeout=_TIMEOUT_S)
        except (OSError, ValueError) as error:
            # urllib3 wraps what happened in what it was trying, which includes the URL.
            reason = getattr(error.args[0], "reason", None) if error.args else None
            raise ConnectionError(str(reason or error).replace(self.url, "")) from None
        if (status := response.status_code) == HTTPStatus.OK:
            return bytes(response.content)
        if status in _PASSING:
            wait_s = header_wait_s(response.headers, wall_ms()) or 0.0
            raise RepositoryBusy(f"status {status}, unavailable for now", wait_s)
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise RuntimeError(f"status {status}, access denied")
        raise RuntimeError(f"status {status}" + (", not found" if status == 404 else ""))
