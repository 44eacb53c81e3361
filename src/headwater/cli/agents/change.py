"""Commands that change agents: ``restore``, ``delete``, ``fork`` and ``checkpoint``."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import (
    NO_SERVER,
    config_without_kafka,
    connected,
    load_config,
    reading,
    record_in_audit,
)
from headwater.cli.errors import Exit
from headwater.cli.options import (
    MOMENT,
    MomentCommand,
    agent_argument,
    change_options,
    count_given,
    dry_run_option,
    duration_option,
    json_option,
    reason_option,
    step_and_label_options,
    yes_option,
)
from headwater.cli.output import (
    confirm,
    echo,
    emit_columns,
    emit_fields,
    emit_json,
    emit_table,
    local_time,
    record_json,
    say,
    say_invalid,
    size,
)
from headwater.cli.values import parse_typed
from headwater.config.durations import format_duration
from headwater.config.files import read_limited
from headwater.errors import (
    AgentNotFound,
    AgentOwned,
    ConfigError,
    CorruptData,
    HeadwaterError,
    RetryableError,
)

if TYPE_CHECKING:
    from headwater.client import Client
    from headwater.config.checkpoint_policy import CheckpointPolicy
    from headwater.log.checkpoints import Checkpoint, CheckpointState
    from headwater.producer.sessions.session import Restored
    from headwater.recovery import Recovered, Recovery
    from headwater.state.compare import Difference


@click.command(cls=MomentCommand)
@agent_argument()
@click.argument("moment", type=MOMENT, required=False)
@step_and_label_options()
@click.option("--undo", is_flag=True, help="Undo the last restore.")
@click.option("--session", metavar="NAME", help="Session id of the change that restores it.")
@change_options
def restore(
    agent_id: str,
    moment: Any,
    step: int | None,
    label: str | None,
    undo: bool,
    session: str | None,
    reason: str,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Restore an agent to an earlier state.

    Appends one event: no history is lost, and --undo reverts the restore. MOMENT is a
    version (42), a time (2026-03-01T09:00, or "10m ago"), or the id of a checkpoint or snapshot.
    """
    if count_given(moment, step, label, undo or None) != 1:
        raise click.UsageError("pass either a MOMENT, --step, --label or --undo")
    with connected() as client:
        if undo:
            moment, reason = client.before_restore(agent_id).checkpoint_id, reason or "undo"
        elif moment is None:
            moment = _moment_of(client, agent_id, step, label)
        version, difference = _preview(client, agent_id, moment)
        what = (
            f"restore agent {agent_id!r} from version {difference.before} to the state of version "
            f"{version}: {difference.description}"
        )
        done: Restored | None = None
        if confirm(what, yes=yes, dry_run=dry_run):
            done = _restore(client, agent_id, moment, session=session, reason=reason)
            detail = {"before": done.before, "version": done.version, "restored_version": version}
            about = f"agent:{agent_id}"
            record_in_audit(
                client.config, "agent.restored", about, what, reason, detail, is_connected=True
            )
    if as_json:
        emit_json(
            {
                "agent_id": agent_id,
                "restored_version": version,
                "before": done.before if done else difference.before,
                "version": done.version if done else None,
                "changed": done.changed if done else False,
                "checkpoint_id": done.checkpoint_id if done else None,
                "size_bytes": done.size_bytes if done else None,
                "state_hash": done.target.state_hash.hex() if done else None,
                "invalid": _failed_check(done.target if done else None),
                "description": difference.description,
                "dry_run": dry_run,
            }
        )
    elif done is not None and done.changed:
        say(f"done: the agent is at version {done.version}")
        say(f"checkpoint {done.checkpoint_id} keeps version {done.before}; --undo restores it")
        say_invalid(done.target.invalid)
    elif done is not None:
        say("nothing to do: the agent already has that state")


@click.command()
@agent_argument()
@click.option("--erase", is_flag=True, help="Remove its past from all storage.")
@duration_option("--timeout", "30s", "How long to wait for each owner.")
@change_options
def delete(
    agent_id: str,
    erase: bool,
    timeout: timedelta,
    reason: str,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Delete or erase an agent with its children.

    A hosted agent is stopped first. Without --erase, `headwater restore` can bring it back while
    retention keeps its past.
    """
    verb, action = ("erase", "agent.erased") if erase else ("delete", "agent.deleted")
    what = f"{verb} agent {agent_id!r} with its children, messages and labels"
    with connected() as client:
        if dry_run or not yes:
            client.checkpoints(agent_id)  # raises for an unknown id
        if done := confirm(what, yes=yes, dry_run=dry_run, final=erase):
            client.delete(agent_id, erase=erase, timeout=timeout)
            record_in_audit(
                client.config, action, f"agent:{agent_id}", what, reason, is_connected=True
            )
    if as_json:
        outcome = {"deleted": done, "erased": done and erase, "dry_run": dry_run}
        emit_json({"agent_id": agent_id, **outcome})
    elif done:
        say(f"done: the agent is {verb}d")


def _failed_check(found: Recovered | None) -> str | None:
    return found.invalid.check if found is not None and found.invalid is not None else None


def _restore(client: Client, agent_id: str, moment: Any, **options: Any) -> Restored:
    try:
        return client.restore(agent_id, moment, **options)
    except AgentOwned as error:
        raise AgentOwned(f"{error}; end its session, then try again", error.epoch) from error


def _moment_of(client: Client, agent_id: str, step: int | None, label: str | None) -> int | str:
    """The version or checkpoint that a step or label selects now, so that a command changes
    exactly what it has announced.
    """
    from headwater.recovery.history.time_travel import select

    return select(client._recovery, _checked(agent_id), step=step, label=label).moment


def _preview(client: Client, agent_id: str, moment: Any) -> tuple[int, Difference]:
    """The version at a moment, and how restoring it would change the agent."""
    from headwater.state.compare import compare
    from headwater.state.model import new_document

    target = client.at(agent_id, moment)
    try:
        now = client.recover(agent_id, upgrade=False)
    except AgentNotFound:  # deleted: restoring brings it back
        return target.version, compare(new_document(), target.agent.document, after=target.version)
    documents = now.agent.document, target.agent.document
    return target.version, compare(*documents, before=now.version, after=target.version)


_later_effects_option = click.option(
    "--later-effects/--no-later-effects",
    default=True,
    help="Use the records of the original's later effects (default), or make those calls again.",
)


@click.command(cls=MomentCommand)
@agent_argument()
@click.argument("new_id", metavar="NEW_ID")
@click.option(
    "--at", "moment", type=MOMENT, metavar="MOMENT", help="Copy this moment's state. Default: now."
)
@step_and_label_options()
@click.option("--session", metavar="NAME", help="Session id of the new agent's first change.")
@_later_effects_option
@dry_run_option
@yes_option
@json_option
def fork(
    agent_id: str,
    new_id: str,
    moment: Any,
    step: int | None,
    label: str | None,
    session: str | None,
    later_effects: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Create an agent from another one's state.

    The state and the agent's own conversation are copied, and the original stays as it is. MOMENT
    is a version (42), a time (2026-03-01T09:00, or "10m ago"), or the id of a checkpoint or
    snapshot.
    """
    if count_given(moment, step, label) > 1:
        raise click.UsageError("pass only one of --at, --step and --label")
    with connected() as client:
        if count_given(step, label):
            moment = _moment_of(client, agent_id, step, label)
        if moment is None:
            origin = client.recover(agent_id, upgrade=False)
        else:
            origin = client.at(agent_id, moment)
        version = origin.version
        client._history.check_unused(_checked(new_id))
        # Only so that the preview is refused too.
        client._history.plan_fork(origin, _checked(new_id), later_effects=later_effects)
        what = f"create agent {new_id!r} with the state of {agent_id!r} at version {version}"
        if not later_effects:
            what += ", and let it repeat the effects since then"
        made = None
        if confirm(what, yes=yes, dry_run=dry_run):
            made = client.fork(
                agent_id,
                version if moment is None else moment,
                new_id,
                session=session,
                later_effects=later_effects,
            )
    if as_json:
        emit_json(
            {
                "agent_id": new_id,
                "from": agent_id,
                "from_version": version,
                "version": made.version if made else None,
                "state_hash": made.state_hash.hex() if made else None,
                "invalid": _failed_check(made),
                "dry_run": dry_run,
            }
        )
    elif made:
        say(f"done: {new_id!r} is at version {made.version}")
        say_invalid(made.invalid)


@click.group()
def checkpoint() -> None:
    """Create, list, export and import checkpoints."""


_MAX_EXPORT_BYTES = 96 << 20
"""More than the largest state, and so than any exported checkpoint."""

_checkpoint_argument = click.argument("checkpoint_id", metavar="CHECKPOINT")


@checkpoint.command("list")
@agent_argument()
@json_option
def list_(agent_id: str, as_json: bool) -> None:
    """List an agent's checkpoints, newest first."""
    from headwater.recovery.history.checkpoints import list_checkpoints

    with reading() as recovery:
        found = list_checkpoints(recovery, _checked(agent_id))
    if as_json:
        emit_json([_checkpoint_json(each) for each in found])
    elif found:
        headings = ["CHECKPOINT", "TYPE", "VERSION", "TIME", "NODE", "LABEL"]
        rows = (
            [c.checkpoint_id, c.type, c.version, local_time(c.created_at), c.node_id, c.label]
            for c in found
        )
        emit_table(headings, rows, "VERSION")
    else:
        say("no checkpoints")


@checkpoint.command()
@agent_argument(required=False)
@click.option("--own", is_flag=True, help="Include the agent's own settings, read from Kafka.")
@json_option
def policy(agent_id: str | None, own: bool, as_json: bool) -> None:
    """Show when agents get checkpoints, and how long these are kept.

    Shows the configured policies by patterns of agent ids: the first one that matches applies. With
    an ID, shows the one that matches it. MANUAL names the limits that also apply to manual
    checkpoints and requested milestones, which otherwise stay until they are deleted.
    """
    policies = load_config(bootstrap_servers=NO_SERVER).checkpoints
    found = policies.all if agent_id is None else ((agent_id, policies.of(_checked(agent_id))),)
    if own:
        from headwater.recovery.history.checkpoints import policy_of

        if agent_id is None:
            raise click.UsageError("--own requires an agent's ID")
        with reading() as recovery:
            found = ((agent_id, policy_of(recovery, agent_id)),)
    elif agent_id is not None and not as_json:
        say("this is the configured policy; --own adds the agent's own settings")
    if as_json:
        emit_json([{"agents": agents} | _policy_json(each) for agents, each in found])
    else:
        columns = "AGENTS TRIGGER INTERVAL STEPS KEEP MAX MANUAL COMPRESS CODEC"
        emit_columns(columns, (_policy_cells(*each) for each in found), "STEPS MAX")


def _policy_json(policy: CheckpointPolicy) -> dict[str, Any]:
    durations = {f"{name}_s": name for name in ("interval", "keep", "compress_after")}
    return {
        **record_json(policy, "enabled trigger every_steps max_kept compression"),
        "limits_on_requested": list(policy.limits_on_requested),
        **{key: getattr(policy, name).total_seconds() for key, name in durations.items()},
    }


def _policy_cells(agents: str, policy: CheckpointPolicy) -> dict[str, object]:
    return {
        "AGENTS": agents,
        "TRIGGER": policy.trigger if policy.enabled else "off",
        "INTERVAL": format_duration(policy.interval),
        "STEPS": policy.every_steps,
        "KEEP": format_duration(policy.keep),
        "MAX": policy.max_kept,
        "MANUAL": ",".join(policy.limits_on_requested) or "unlimited",
        "COMPRESS": format_duration(policy.compress_after),
        "CODEC": policy.compression,
    }


@checkpoint.command()
@agent_argument()
@_checkpoint_argument
@json_option
def show(agent_id: str, checkpoint_id: str, as_json: bool) -> Exit:
    """Show a checkpoint, and check that its state can be recovered.

    Exits with 1 if it cannot.
    """
    from headwater.recovery.history.checkpoints import find_checkpoint

    with reading() as recovery:
        found, stored = find_checkpoint(recovery, _checked(agent_id), checkpoint_id)
        state_hash, error = _verify(recovery, found)
    if as_json:
        names = "offset codec created_at"
        sizes = {"size_bytes": "original_size", "stored_bytes": "compressed_size"}
        held = (
            None if stored is None else record_json(stored, names, bytes="original_size", **sizes)
        )
        emit_json({**_checkpoint_json(found), "state": state_hash, "error": error, "held": held})
    else:
        emit_fields(_checkpoint_fields(found, stored))
        emit_fields([("verified", state_hash or f"FAILED: {error}")])
    return Exit.OK if error is None else Exit.FAILED


def _verify(recovery: Recovery, found: Checkpoint) -> tuple[str | None, str | None]:
    """The hash of a checkpoint's state, or why it cannot be recovered."""
    from headwater.recovery.history.time_travel import at

    try:
        recovered = at(recovery, found.agent_id, found.checkpoint_id)
    except RetryableError:
        raise
    except HeadwaterError as error:
        return None, str(error)
    return recovered.state_hash.hex(), None


@checkpoint.command()
@agent_argument()
@click.option(
    "--type",
    "type_",
    type=click.Choice(["manual", "milestone", "emergency", "automatic"]),
    default="manual",
    help="The type of checkpoint.",
)
@click.option("--label", default="", show_default=False, metavar="TEXT", help="A label.")
@click.option("--metadata", default="{}", metavar="JSON", help="A JSON object to store with it.")
@click.option(
    "--self-contained",
    is_flag=True,
    help="Store the state with the checkpoint at retention's next pass, not after an hour.",
)
@json_option
def create(
    agent_id: str, type_: str, label: str, metadata: str, self_contained: bool, as_json: bool
) -> None:
    """Create a checkpoint of an agent's current state, and print its id.

    Works whether or not the agent is running or hangs.
    """
    details = _parse_metadata(metadata)
    with connected() as client:
        made = client.checkpoint(
            _checked(agent_id), type_, label, details, self_contained=self_contained
        )
    if as_json:
        emit_json(_checkpoint_json(made))
    else:
        say(f"created a checkpoint of agent {agent_id!r} at version {made.version}")
        echo(made.checkpoint_id)


def _parse_metadata(text: str) -> dict[str, Any]:
    value = parse_typed(text, "--metadata")
    if not isinstance(value, dict):
        raise click.UsageError("--metadata must be a JSON object")
    return value


@checkpoint.command("delete")
@agent_argument()
@_checkpoint_argument
@dry_run_option
@yes_option
@reason_option
def delete_checkpoint(
    agent_id: str, checkpoint_id: str, dry_run: bool, yes: bool, reason: str
) -> None:
    """Delete a checkpoint.

    Retention may then delete the events and snapshots that only this checkpoint needed. The agent
    is not changed.
    """
    from headwater.recovery.history.checkpoints import find_checkpoint

    config = load_config()
    with reading(config) as recovery:
        found, _ = find_checkpoint(recovery, _checked(agent_id), checkpoint_id)
    label = f", {found.label!r}" if found.label else ""
    what = (
        f"{found.type} checkpoint {checkpoint_id!r} of agent {agent_id!r} "
        f"(version {found.version}, {local_time(found.created_at)}{label})"
    )
    if not confirm(f"delete {what}", yes=yes, dry_run=dry_run, final=True):
        return
    with connected(config) as client:
        client.delete_checkpoint(agent_id, checkpoint_id, reason=reason)
    detail = {"checkpoint_id": checkpoint_id, "version": found.version}
    record_in_audit(config, "checkpoint.deleted", f"agent:{agent_id}", what, reason, detail)
    say("done")


@checkpoint.command()
@agent_argument()
@_checkpoint_argument
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--codec",
    type=click.Choice(["by-size", "adaptive", "none", "gzip", "lz4", "snappy"]),
    default="by-size",
    help="Compression of the state.",
)
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@json_option
def export(
    agent_id: str, checkpoint_id: str, file: Path, codec: str, force: bool, as_json: bool
) -> None:
    """Write a checkpoint to a self-contained file."""
    if file.exists() and not force:
        raise click.UsageError(f"{file} exists; pass --force to overwrite it")
    with connected() as client:
        data = client.export_checkpoint(_checked(agent_id), checkpoint_id, codec=codec)
    _write_atomically(file, data)
    if as_json:
        emit_json({"file": str(file), "size_bytes": len(data)})
    else:
        say(f"wrote {size(len(data))} to {file}")


def _write_atomically(file: Path, data: bytes) -> None:
    part = file.with_name(file.name + ".part")
    try:
        part.touch(mode=0o600)
        part.write_bytes(data)
        part.replace(file)
    except OSError as error:
        part.unlink(missing_ok=True)
        raise click.ClickException(f"cannot write {file}: {error}") from error


@checkpoint.command("import")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--as", "new_id", required=True, metavar="NEW_ID", help="The new agent's id.")
@_later_effects_option
@dry_run_option
@json_option
def import_(file: Path, new_id: str, later_effects: bool, dry_run: bool, as_json: bool) -> None:
    """Create an agent from an exported checkpoint.

    Verifies the file first; if it is damaged, nothing is written.
    """
    from headwater.encryption import keyring_of
    from headwater.encryption.exports import decrypt_export
    from headwater.state.model import state_hash
    from headwater.upgrade.exports import read_export

    try:
        with file.open("rb") as stream:
            data = bytes(read_limited(stream, _MAX_EXPORT_BYTES))
    except ConfigError:
        problem = (
            f"is larger than any exported checkpoint; the limit is {_MAX_EXPORT_BYTES:,} bytes"
        )
        raise CorruptData(f"{file} {problem}", "size") from None
    found, document = read_export(decrypt_export(keyring_of(config_without_kafka()), data))
    version, digest = 0, state_hash(_checked(new_id), document)
    recovered: Recovered | None = None
    if not dry_run:
        with connected() as client:
            recovered = client.import_checkpoint(data, new_id, later_effects=later_effects)
        version, digest = recovered.version, recovered.state_hash
    if as_json:
        imported = {"agent_id": new_id, "version": version, "state": digest.hex()}
        imported |= {"dry_run": dry_run, "invalid": _failed_check(recovered)}
        emit_json({**imported, "checkpoint": _checkpoint_json(found)})
    else:
        say(
            f"{'would create' if dry_run else 'created'} agent {new_id!r} from checkpoint "
            f"{found.checkpoint_id!r} of agent {found.agent_id!r}, version {found.version}"
        )
        say_invalid(recovered.invalid if recovered else None)


def _checked(agent_id: str) -> str:
    from headwater.log.records import check_agent_id

    return check_agent_id(agent_id)


def _checkpoint_json(found: Checkpoint) -> dict[str, Any]:
    from headwater.state.tagged import to_tagged

    names = "checkpoint_id agent_id type label version sequence hash state_hash"
    return {
        **record_json(found, f"{names} session_id request_id node_id created_at"),
        "metadata": to_tagged(found.details),
    }


def _checkpoint_fields(
    found: Checkpoint, stored: CheckpointState | None
) -> list[tuple[str, object]]:
    own = "-"
    if stored is not None:
        own = f"{size(stored.compressed_size)} of {size(stored.original_size)} in {stored.codec}"
    return [
        ("checkpoint", found.checkpoint_id),
        ("agent", found.agent_id),
        ("type", found.type),
        ("label", found.label or "-"),
        ("metadata", found.details or "-"),
        ("version", found.version),
        ("sequence", found.sequence),
        ("session", found.session_id or "-"),
        ("request", found.request_id or "-"),
        ("time", f"{local_time(found.created_at)} by {found.node_id}"),
        ("head", found.hash.hex()),
        ("own state", own),
    ]
