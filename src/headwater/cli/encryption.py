"""The ``encryption`` commands."""

from __future__ import annotations

import click

from headwater.cli.output import emit_exactly


@click.group()
def encryption() -> None:
    """Make and rotate the keys that encrypt content."""


@encryption.command("new-key")
def new_key() -> None:
    """Print a new master key, for a key file or HEADWATER_ENCRYPTION_KEY.

    Keep a copy in a safe place: what it encrypts cannot be read without it.
    """
    from headwater.encryption import new_key as generate

    emit_exactly(generate())
