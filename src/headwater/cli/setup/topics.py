"""The commands ``topics plan``, for Kafka's administrators, and ``topics accept``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import load_config, record_in_audit, silence_client_logs
from headwater.cli.options import json_option, reason_option, yes_option
from headwater.cli.output import (
    confirm,
    echo,
    emit_exactly,
    emit_json,
    emit_table,
    record_json,
    say,
)
from headwater.cli.setup.kafka_tools import KafkaTools

if TYPE_CHECKING:
    from confluent_kafka.admin import NewTopic

    from headwater.config import Config
    from headwater.kafka.topics.acls import AccessRight, Role
    from headwater.kafka.topics.setup import TopicProblem

_REPLICATION = 3


class RoleType(click.ParamType):
    """The name of a role."""

    name = "role"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Role:
        """The role itself."""
        from headwater.kafka.topics.acls import ROLES

        found = value if not isinstance(value, str) else ROLES.get(value)
        if found is None:
            self.fail(f"{value!r} is not one of {', '.join(ROLES)}", param, ctx)
        role: Role = found
        return role


ROLE = RoleType()


@click.group()
def topics() -> None:
    """Plan topics and rights, and accept replicated topics."""


@topics.command()
@reason_option
@yes_option
def accept(reason: str, yes: bool) -> None:
    """Accept copied or recreated topics, if the records have kept their offsets.

    For replication that preserves offsets, and for a topic that was created again. Stop the
    replication and all processes first. Creates missing topics, reads all events and the index, and
    refuses a copy with other offsets. Changes that the topics lack stay lost.
    """
    from headwater.kafka.topics.setup import accept_topics

    silence_client_logs()
    config = load_config()
    where = f"topics {config.prefix}* at {config.bootstrap_servers}"
    confirm(f"check and accept {where}", yes=yes, final=True)
    if not accept_topics(config):
        say("the data is bound to these topics already")
        return
    record_in_audit(config, "topics.accepted", "fleet", f"accepted {where}", reason)
    say("accepted; next: `headwater verify`, and a backup to a new location")


@topics.command()
@click.argument("roles", type=ROLE, nargs=-1, metavar="[ROLE]...")
@click.option(
    "--principal",
    default="User:headwater-{role}",
    help="Kafka principal of a role's processes.",
)
@click.option(
    "--source",
    "intake",
    multiple=True,
    metavar="TOPIC",
    help="A topic that nodes read as a kind's source; may be repeated.",
)
@click.option(
    "--output",
    "outputs",
    multiple=True,
    metavar="TOPIC",
    help="A topic that transactions write to with tx.send; may be repeated.",
)
@click.option(
    "--feed",
    "feeds",
    multiple=True,
    metavar="TOPIC",
    help="A topic that `headwater feed` keeps, such as headwater.states; may be repeated.",
)
@click.option("--commands", is_flag=True, help="Print commands of Kafka's tools, ready to run.")
@click.option(
    "--command-config",
    metavar="FILE",
    help="For --commands: a file with the administrator's credentials.",
)
@json_option
def plan(
    roles: tuple[Role, ...],
    principal: str,
    intake: tuple[str, ...],
    outputs: tuple[str, ...],
    feeds: tuple[str, ...],
    commands: bool,
    command_config: str | None,
    as_json: bool,
) -> None:
    """Print the topics to create, and the rights that each ROLE needs.

    For a Kafka where Headwater may not create topics, or that checks rights. Connects to no broker.
    The number of partitions and replicas are those of the settings, else 12 and 3.
    """
    from headwater.kafka.topics.acls import ROLES
    from headwater.kafka.topics.feeds import default_feed, feed_spec, unprefixed
    from headwater.kafka.topics.setup import ALL, FLEET, key_topics, new_topics
    from headwater.recovery.derive import source_topics

    config = load_config()
    specs = ALL + FLEET + key_topics(config)
    replication = config.replication or _REPLICATION
    wanted = new_topics(config, specs, replication)
    # The feed is optional, so its default topic is listed only for a plan that names its role.
    feed_topics = feeds or (default_feed(config),)
    if feeds or ROLES["feed"] in roles:
        feed_specs = [feed_spec(config, topic) for topic in feed_topics]
        wanted += new_topics(unprefixed(config), feed_specs, replication)
    sources = source_topics()
    rights = [
        (
            role,
            principal.replace("{role}", role.name),
            role.rights(config, sources, intake, outputs, feed_topics),
        )
        for role in roles or ROLES.values()
    ]
    if as_json:
        emit_json(
            {
                "topics": [_topic_json(each) for each in wanted],
                "roles": [
                    {
                        "role": role.name,
                        "about": role.about,
                        "principal": name,
                        "rights": [record_json(each) for each in needed],
                    }
                    for role, name, needed in rights
                ],
            }
        )
    elif commands:
        tools = KafkaTools(
            bootstrap_servers=config.bootstrap_servers, command_config=command_config
        )
        for topic in wanted:
            emit_exactly(tools.create(topic))
        for role, name, needed in rights:
            emit_exactly(f"# {role.name}: {role.about}")
            for right in needed:
                emit_exactly(tools.allow(name, right))
    else:
        _print_topics(wanted)
        for role, name, needed in rights:
            echo()
            _print_rights(role, name, needed)


def _topic_json(topic: NewTopic) -> dict[str, Any]:
    return {
        "name": topic.topic,
        "partitions": topic.num_partitions,
        "replication": topic.replication_factor,
        "settings": topic.config,
    }


def _print_topics(wanted: list[NewTopic]) -> None:
    rows = [
        [
            topic.topic,
            topic.num_partitions,
            topic.replication_factor,
            " ".join(f"{key}={value}" for key, value in (topic.config or {}).items()),
        ]
        for topic in wanted
    ]
    emit_table(["TOPIC", "PARTITIONS", "REPLICAS", "SETTINGS"], rows, "PARTITIONS REPLICAS")


def _print_rights(role: Role, principal: str, rights: list[AccessRight]) -> None:
    echo(f" ({role.about}), as {principal}", lead=role.name, bold=True)
    rows = [
        [
            ", ".join(right.operations),
            right.resource,
            " ".join(f"{name}*" if right.prefixed else name for name in right.names),
        ]
        for right in rights
    ]
    emit_table(["OPERATIONS", "ON", "NAMES"], rows)


def fix_settings(config: Config, problems: list[TopicProblem]) -> None:
    """Correct the settings of topics, and say what was changed and what was refused."""
    from headwater.kafka.topics.setup import correct_settings

    topics: dict[str, list[str]] = {}
    for problem, refusal in correct_settings(config, problems).items():
        outcome = "Set" if refusal is None else "The brokers refuse"
        topics.setdefault(f"{outcome} {problem.setting}={problem.needed}", []).append(problem.topic)
    for outcome, names in topics.items():
        say(f"{outcome} for {', '.join(names)}.")
