"""Connections to Kafka for commands: settings from the global options, errors that say what to do,
and the audit log.
"""

from __future__ import annotations

import getpass
import logging
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.errors import NoTopics
from headwater.cli.output import say
from headwater.config import Config
from headwater.config.sources import EMPTY
from headwater.errors import (
    AuthenticationFailed,
    ConfigError,
    HeadwaterError,
    KeyUnavailable,
    RetryableError,
    TopicMismatch,
    Unavailable,
)

if TYPE_CHECKING:
    from headwater.client import Client
    from headwater.recovery import Recovery

_CLIENT_LOGS = ("headwater.kafka", "headwater.recovery")
_DIAGNOSIS_S = 2.0

NO_SERVER = "localhost:1"
"""An address for settings whose Kafka is never used."""


VARIABLES = "headwater.variables"
"""The key, in the context's ``meta``, of variables that a command's options stand for."""
_CHECKED = "headwater.checked"
"""The key of the result of :func:`fleet_config`, with its number of partitions."""


def environment(ctx: click.Context | None = None) -> dict[str, str]:
    """The environment, with the global options as ``HEADWATER_...`` variables: for
    :meth:`Config.load` and for child processes.
    """
    root = (ctx or click.get_current_context()).find_root()
    options, environ = root.params, {**os.environ, **root.meta.get(VARIABLES, {})}
    for name in ("bootstrap_servers", "config", "profile", "prefix"):
        if options.get(name) is not None:
            environ[f"HEADWATER_{name.upper()}"] = options[name] or EMPTY
    return environ


def load_config(ctx: click.Context | None = None, **settings: Any) -> Config:
    """Settings from ``settings``, else the global options, the environment and the file."""
    return Config.load(environment(ctx), **settings)


def child_command(*arguments: str) -> list[str]:
    """The command line of a ``headwater`` child process, as verbose as this one."""
    from headwater.process.supervise import headwater_command

    verbose = click.get_current_context().find_root().params.get("verbose", 0)
    return headwater_command(*["-v"] * verbose, *arguments)


def config_without_kafka() -> Config:
    """Settings; without a configured Kafka, with an address that is never used."""
    try:
        return load_config()
    except ConfigError:
        return load_config(bootstrap_servers=NO_SERVER)


def silence_client_logs(*others: str) -> None:
    """Keep the client's logs, and ``others``, off stderr unless -v is given: the command reports
    errors itself.
    """
    ctx = click.get_current_context(silent=True)
    if ctx is None or not ctx.find_root().params.get("verbose"):
        for name in (*_CLIENT_LOGS, *others):
            logging.getLogger(name).setLevel(logging.CRITICAL)


def check_topics(config: Config) -> int:
    """Check the topics without creating any, and return the number of agent partitions.

    Raises :class:`NoTopics` if the cluster has no Headwater topics.
    """
    from headwater.kafka.topics.setup import connect_topics

    with _connecting(config) as existing:
        return connect_topics(existing)


@contextmanager
def _connecting(config: Config) -> Iterator[Config]:
    """Settings that create no topics. The errors of the block get their causes."""
    from headwater.kafka.topics.setup import ALL, FLEET, TopicsMissing

    silence_client_logs()
    try:
        yield config.with_(create_topics=False)
    except Unavailable as error:
        raise explained(config, error) from error
    except TopicsMissing as error:
        if error.has_any(config, ALL + FLEET):
            raise
        raise NoTopics(
            f"{config.bootstrap_servers} has no topics {config.prefix}*: no agent has run there "
            "yet; `headwater up` or `headwater doctor --fix` creates the topics"
        ) from error


def fleet_config(ctx: click.Context | None = None, **settings: Any) -> Config:
    """Settings for a cluster with nodes: checks the topics of nodes, failures and commands too.

    Raises :class:`NoTopics` if no node, detector or strategy ever ran there.
    """
    from headwater.kafka.topics.setup import FLEET, TopicsMissing, connect_fleet

    config = load_config(ctx, **settings)
    try:
        with _connecting(config) as existing:
            _command_meta()[_CHECKED] = config, connect_fleet(existing)
    except TopicsMissing as error:
        check_topics(config)
        if error.has_any(config, FLEET):
            raise
        raise NoTopics(
            f"{config.bootstrap_servers} has no node topics {config.prefix}*: no node has run "
            "there yet; `headwater node run` creates them"
        ) from error
    return config


def _command_meta() -> dict[str, Any]:
    ctx = click.get_current_context(silent=True)
    return {} if ctx is None else ctx.meta


@contextmanager
def reading(config: Config | None = None, *, follow_index: bool = False) -> Iterator[Recovery]:
    """A read-only connection. Raises :class:`NoTopics` as :func:`check_topics` does."""
    from headwater.recovery import Recovery

    config = config or load_config()
    checked, partitions = _command_meta().get(_CHECKED, (None, 0))
    if checked is not config:
        partitions = check_topics(config)
    recovery = Recovery(config, partitions, follow_index)
    try:
        recovery.connect()
        yield recovery
    finally:
        recovery.close()


@contextmanager
def connected(config: Config | None = None, types: Iterable[Any] = ()) -> Iterator[Client]:
    """A connection that can write, to existing topics. Raises as :func:`reading` does."""
    import headwater

    with _connecting(config or load_config()) as existing:
        client = headwater.connect(existing, types=types).open()
    with closing(client):
        yield client


def explained(config: Config, error: Unavailable) -> HeadwaterError:
    """``error`` with its cause: connects once more and collects the client's own errors."""
    from headwater.kafka.clients import admin
    from headwater.kafka.errors import is_refused_login

    if isinstance(error, KeyUnavailable):
        return error
    errors: list[Any] = []
    client = admin(config.with_(kafka={**config.kafka, "error_cb": errors.append}))
    deadline = time.monotonic() + _DIAGNOSIS_S
    while time.monotonic() < deadline and not any(map(is_refused_login, errors)):
        client.poll(0.1)
        if errors and time.monotonic() > deadline - _DIAGNOSIS_S / 2:
            break
    for each in filter(is_refused_login, errors):
        return AuthenticationFailed(
            f"{config.bootstrap_servers} rejects the connection: {each.str()}; check "
            "security.protocol, the credentials and the access rights"
        )
    causes = "; ".join(dict.fromkeys(each.str() for each in errors))
    return Unavailable(f"no Kafka answers at {config.bootstrap_servers}: {causes or error}")


def user(config: Config) -> str:
    """The current user as the audit log names them, with Kafka's principal if the settings name it.
    Some containers have no user names.
    """
    from headwater.kafka.properties import named_principal

    try:
        name = getpass.getuser()
    except KeyError, OSError:
        name = str(os.getuid())
    principal = named_principal(config.kafka)
    return f"user:{name} as {principal}" if principal else f"user:{name}"


def record_in_audit(
    config: Config,
    action: str,
    component: str,
    message: str,
    reason: str,
    detail: Mapping[str, Any] | None = None,
    failure_id: str = "",
    *,
    is_connected: bool = False,
) -> None:
    """Write an action of the current user to the audit log, and wait until it is stored.

    The action has taken place: if this fails, the command has succeeded nevertheless. A command
    that ``is_connected`` has checked the topics.
    """
    from headwater.fleet.clients import FleetProducer
    from headwater.fleet.failures.audit import audit
    from headwater.kafka.topics.setup import connect_topics

    if not is_connected:
        try:
            connect_topics(config)
        except TopicMismatch as error:  # a rebuild, say, comes before `doctor --fix` can run
            say(f"not recorded in the audit log: {error}")
            return
    sender = FleetProducer(config)
    try:
        sender.warm("audit")
        record = audit(
            sender, user(config), action, component,
            message=message, reason=reason, detail=detail, failure_id=failure_id,
        )  # fmt: skip
        sender.settle(record)
    except (RetryableError, AuthenticationFailed) as error:
        say(f"not recorded in the audit log: {error}")
    finally:
        sender.close()


def audit_request(client: Client, verb: str, agent_id: str, reason: str) -> None:
    """Write to the audit what the user has asked of an agent."""
    from headwater.fleet.components import agent_component
    from headwater.fleet.failures.audit import audit_record

    action, about = f"agent.{verb}_requested", agent_component(agent_id)
    client._publisher.audit(audit_record(user(client.config), action, about, reason=reason))
