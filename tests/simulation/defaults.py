"""Simulated processes with default settings, for the runs that count."""

import threading

import click

import headwater
from headwater.cli.run.services import default_options
from headwater.kafka.topics.settings_cache import checking_once
from headwater.node import node
from headwater.node.hosted import kind_of
from headwater.process.service_threads import hosting
from headwater.process.services import SERVICES

SERVERS = "simulated:9092"


def config(name):
    return headwater.Config(bootstrap_servers=SERVERS, node_id=name)


def run_services():
    """As `headwater services`, without insights: Faust cannot be simulated."""
    environment = {"HEADWATER_BOOTSTRAP_SERVERS": SERVERS, "HEADWATER_BACKUP": "memory:backup"}
    environment["HEADWATER_METRICS_LISTEN"] = "off"
    with click.Context(click.Command("services")):
        runs = {
            name: service.bind(environment | {"HEADWATER_NODE_ID": name}, default_options(name))
            for name, service in SERVICES.items()
            if name != "insights"
        }
    with checking_once(), hosting(runs):
        threading.Event().wait()


def run_node(name, *classes):
    kinds = {kind.__name__: kind_of(kind) for kind in classes}
    node.run(node.Node(config(name), kinds, node.NodeSettings()), threading.Event())
