"""An ordinary HTTP client for the suppliers, whose API has no idempotency keys."""

import os
import time
from dataclasses import asdict, dataclass
from typing import Any
from uuid import UUID

import httpx

http = httpx.AsyncClient(timeout=60, trust_env=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    """What to search for."""

    item: str
    city: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """What a search has found."""

    item: str
    city: str
    euros: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Receipt(Offer):
    """A booking, or its refund."""

    reference: str


class SoldOut(Exception):
    """The supplier has refused to book this item."""


async def find_offer(query: Query) -> Offer:
    """The supplier's best offer."""
    return Offer(**await _post("search", **asdict(query)))


async def book(reference: UUID, offer: Offer) -> Receipt:
    """Book an offer. A second call would book it again."""
    return Receipt(**await _post("book", reference=str(reference), **asdict(offer)))


async def refund(booking: Receipt) -> Receipt:
    """Refund a booking. A second call would pay again."""
    return Receipt(**await _post("refund", **asdict(booking)))


async def find_booking(reference: UUID, offer: Offer) -> Receipt | None:
    """The result of `book`, or None if it was not made and can no longer take effect."""
    found = await _post("lookup", action="book", reference=str(reference))
    return Receipt(**found) if found else None


async def find_refund(booking: Receipt) -> Receipt | None:
    """The same for `refund`."""
    found = await _post("lookup", action="refund", reference=booking.reference)
    return Receipt(**found) if found else None


async def _post(path: str, **body: object) -> Any:
    url = f"{os.environ['SUPPLIERS_URL']}/{path}"
    response = await http.post(url, json=body, headers={"Sent-At": str(time.time_ns())})
    if response.status_code == httpx.codes.CONFLICT:
        raise SoldOut(body["item"])
    return response.raise_for_status().json()
