"""The command ``feed``."""

from __future__ import annotations

import click

from headwater.cli import apps
from headwater.cli.connection import load_config
from headwater.cli.output import emit_json
from headwater.errors import ConfigError


@click.command()
@click.option("--to", metavar="TOPIC", help="The topic to keep. Default: the prefix and `states`.")
@click.option(
    "--fields",
    multiple=True,
    metavar="NAME,...",
    help="The fields of the state that rows have. Default: all but tool_contexts.",
)
@click.option(
    "--plaintext",
    is_flag=True,
    help="With encryption: write the rows unencrypted.",
)
@click.option("--schema", is_flag=True, help="Print the JSON Schema of a row, and exit.")
def feed(to: str | None, fields: tuple[str, ...], plaintext: bool, schema: bool) -> None:
    """Keep each agent's newest state on a JSON topic.

    The topic is compacted, and has one row for each agent, with its id as the key. A deletion
    writes a tombstone. It needs the compactor, and creates its topic if that is missing. Any
    number of instances with the same options share the partitions. A topic keeps the fields
    with which it was first written. If you delete it, the feed writes all rows again, and you must
    reset its consumers.
    """
    try:
        chosen = apps.feed_rows.as_fields(fields)
    except ConfigError as error:
        raise click.BadParameter(str(error), param_hint="--fields") from None
    if schema:
        emit_json(apps.feed_rows.row_schema(chosen))
    else:
        apps.feed_app.run(load_config(), to=to, fields=chosen, plaintext=plaintext)
