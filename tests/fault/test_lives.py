"""Whole lives under kills of every process, and then in a cluster restored from the backup."""

import os
import random
import time
from contextlib import ExitStack, contextmanager

import pytest

import headwater
from tests.support import ordering
from tests.support.clusters import fresh_config
from tests.support.fleet import Fleet
from tests.support.ordering import ACCOUNTS, OPENING, balances, check_orders, open_accounts
from tests.support.processes import count_down, eventually, programs
from tests.support.restoring import restored

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.long]

ORDERS = 100
"""With their payments, 300 agents."""
PATIENCE_S = 300


class Installation:
    """Two nodes, the services and a sender, each of which is replaced when it is killed."""

    def __init__(self, started, chance):
        self._started, self._chance, self._births = started, chance, 0
        self.progress = started.directory / "progress"
        node = ["node", "run", ordering.__name__, "--no-supervise", "--node-id"]
        self._words = {
            "n1": [*node, "n1"],
            "n2": [*node, "n2"],
            "compact": ["compact"],
            "detect": ["detect"],
            "heal": ["heal"],
            "retain": ["retain", "--interval", "5s"],
        }
        self.running = {name: self.start(name) for name in (*self._words, "sender")}

    def start(self, name, *words):
        self._births += 1
        log, home = f"{name}-{self._births}", str(self._started.directory)
        if name == "sender":
            return self._started.start(log, ordering.__name__, [str(ORDERS), str(self.progress)])
        words = ["-v", *(words or self._words[name])]
        return self._started.start(log, "headwater", words, XDG_DATA_HOME=home)

    def kill(self, name):
        self.running[name].kill()
        time.sleep(self._chance.uniform(0, 2))
        if name in ("n1", "n2") and self._chance.random() < 0.5:
            self._words[name][-1] = f"{name}-{self._births}"
        self.running[name] = self.start(name)

    def sent(self):
        return int(self.progress.read_text() or 0) if self.progress.exists() else 0

    def check(self, hw):
        count_down(lambda: ORDERS - self.sent(), PATIENCE_S, "all is sent", step_s=1)
        check_orders(hw, ORDERS, PATIENCE_S)


@contextmanager
def installation(config, directory, chance):
    directory.mkdir()
    with programs(config, directory) as started:
        yield Installation(started, chance), Fleet(config, started, config.partitions)


@pytest.mark.timeout(1200)
def test_accounts_are_exact_after_kills_and_after_a_restore(cluster, whole_again, tmp_path):
    seed = int(os.environ.get("HEADWATER_SEED") or random.randrange(2**32))
    chance, backup = random.Random(seed), str(tmp_path / "backup")
    settings = {"profile": "default", "lease": "5s", "partitions": 2, "snapshots_keep": "10s"}
    config = fresh_config(cluster, **settings)
    with ExitStack() as stack:
        hw = stack.enter_context(headwater.connect(config))
        open_accounts(hw)
        running, fleet = stack.enter_context(installation(config, tmp_path / "first", chance))
        copier = running.start("backup", "backup", "run", "--to", backup, "--interval", "2s")
        victims = [
            *running.running,
            "n1",
            "n2",
            "sender",
            "compact",
            *chance.sample(cluster.nodes, 2),
        ]
        chance.shuffle(victims)
        last_backup = chance.randrange(len(victims) // 2, len(victims))
        for number, victim in enumerate(victims):
            due = (number + 1) * ORDERS // (len(victims) + 1)
            eventually(lambda n=due: running.sent() >= n, PATIENCE_S, "it sends", step_s=0.1)
            print(f"after {running.sent()} orders: SIGKILL of {victim}")
            if number == last_backup:
                copier.kill()
            if victim in running.running:
                running.kill(victim)
            else:
                cluster.kill(victim)
                time.sleep(chance.uniform(0, 5))
                cluster.start_node(victim)
                fleet.await_in_sync()
        running.check(hw)

    restored(config := fresh_config(cluster, **settings), backup)
    with headwater.connect(config) as hw:
        assert sum(balances(hw).values()) == OPENING * len(ACCOUNTS)
        begun = [name for name in hw.agents() if name.startswith("order-")]
        print(f"the backup has {len(begun)} orders and payments")
        assert begun
        with installation(config, tmp_path / "second", chance) as (running, _):
            running.check(hw)
