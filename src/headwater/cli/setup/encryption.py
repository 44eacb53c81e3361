"""The ``encryption`` commands."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import click

from headwater.cli.connection import check_topics, load_config, record_in_audit, silence_client_logs
from headwater.cli.options import dry_run_option, reason_option, yes_option
from headwater.cli.output import confirm, counted, emit_exactly, say
from headwater.cli.setup.encryption_status import status
from headwater.diagnostics.text import suggested
from headwater.errors import KeyUnavailable

if TYPE_CHECKING:
    from headwater.config import Config


@click.group()
def encryption() -> None:
    """Make and rotate the keys that encrypt content."""


encryption.add_command(status)


@encryption.command("new-key")
def new_key() -> None:
    """Print a new master key, for a key file or HEADWATER_ENCRYPTION_KEY.

    Keep a copy in a safe place: what it encrypts cannot be read without it.
    """
    from headwater.encryption import new_key as generate

    emit_exactly(generate())


@encryption.command()
@dry_run_option
@yes_option
@reason_option
def rotate(yes: bool, dry_run: bool, reason: str) -> None:
    """Wrap all data keys under the first master key, and begin a new data key.

    Needs no stop, and changes no other record. Every process must be able to get that master key
    before. After an interruption, run it again. Turns encryption on if it is not on yet, which
    cannot be undone.
    """
    from headwater.kafka.encryption.data_keys import data_keys, read_keys, rotate_keys
    from headwater.kafka.topics.identity import topic_id
    from headwater.kafka.topics.setup import connect_topics

    silence_client_logs()
    config = load_config()
    master = data_keys(config).keyring.master_ids()[0]
    what = f"encrypt {config.prefix}* at {config.bootstrap_servers} under master key {master}"
    is_on = topic_id(config, "keys") is not None and read_keys(config) is not None
    if not confirm(what, yes=yes, dry_run=dry_run, final=not is_on):
        return
    connect_topics(config)
    keys = rotate_keys(config)
    if others := sorted({each.key.master for each in keys} - {master}):
        raise click.ClickException(
            f"another rotation has used master key {', '.join(others)} meanwhile; keep all master "
            "keys, and run this again"
        )
    message = f"{counted(len(keys), 'data key')} under master key {master}"
    record_in_audit(config, "encryption.rotated", f"topics:{config.prefix}", message, reason)
    say(f"{message}; running processes write under the new one, {keys[-1].key.id.hex()}, in 1 min")
    say(f"keep a former master key while {suggested('encryption status')} names it")


@encryption.command("discard-key")
@click.argument("key_id")
@dry_run_option
@yes_option
@reason_option
def discard_key(key_id: str, yes: bool, dry_run: bool, reason: str) -> None:
    """Declare a data key lost, and give up the records that need it.

    Such a record blocks its partition, because its key may only be late. It may have been copied
    from another installation. After this, it counts as damaged, and becomes a dead letter.
    """
    from headwater.kafka.encryption.data_keys import discard_key as discard

    if not re.fullmatch("[0-9a-fA-F]{16}", key_id):
        raise click.BadParameter("expected 16 hex digits, as in the error", param_hint="KEY_ID")
    config = load_config()
    check_topics(config)
    what = f"count all records under data key {key_id} as damaged"
    if confirm(what, yes=yes, dry_run=dry_run, final=True):
        discard(config, bytes.fromhex(key_id))
        record_in_audit(
            config, "encryption.key_discarded", f"topics:{config.prefix}", key_id, reason
        )
        say(f"data key {key_id} is discarded")


def describe_keys(config: Config) -> str:
    """For ``doctor``: whether content is encrypted, and under which keys. Raises
    :class:`KeyUnavailable` for a key that is missing or wrong.
    """
    from headwater.kafka.encryption.data_keys import check_keys, data_keys
    from headwater.kafka.topics.layout import check_format

    if config.encryption_key is None:
        check_format(config, {config.topic("layout"): 1})
        return "off"
    if (keys := check_keys(config)) is None:
        raise KeyUnavailable("encryption_key is set, but the topics have no data key yet")
    masters = ", ".join(sorted({each.key.master for each in keys}))
    mode = "on" if data_keys(config).keyring.encrypts else "this process would write plain text"
    return f"{mode}; {counted(len(keys), 'data key')} under master key {masters}"
