"""What the console and the HTTP routes share to admit a client."""

from __future__ import annotations

import hmac

SHORTEST_TOKEN = 16


def same_secret(given: str, expected: str) -> bool:
    """Compares in constant time."""
    return hmac.compare_digest(_encoded(given.strip()), _encoded(expected))


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
