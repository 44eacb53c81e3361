"""JSON requests to a peer on loopback."""

from __future__ import annotations

from typing import Any

import aiohttp


class JsonHttp:
    """Keeps its connections, and waits as long as an answer takes."""

    def __init__(self, port: int) -> None:
        timeout = aiohttp.ClientTimeout(total=None)
        self._session = aiohttp.ClientSession(f"http://127.0.0.1:{port}", timeout=timeout)

    async def request(self, method: str, path: str, body: Any = None) -> Any:
        """The decoded answer."""
        async with self._session.request(method, path, json=body) as response:
            if response.status >= 300:
                raise RuntimeError(f"{path}: {response.status} {await response.text()}")
            return await response.json(content_type=None)
