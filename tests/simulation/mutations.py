"""Defects that are put back on purpose, to show that the simulator finds them."""

from __future__ import annotations

from tests.simulation.backlog_mutations import OF_BACKLOGS
from tests.simulation.clock_mutations import OF_CLOCKS
from tests.simulation.control_mutations import OF_CONTROLS
from tests.simulation.disaster_mutations import OF_DISASTERS
from tests.simulation.kafka_mutations import OF_KAFKA
from tests.simulation.loop_mutations import OF_LOOPS
from tests.simulation.mutation import Mutation
from tests.simulation.silence_mutations import OF_SILENCE

_ALL = (
    Mutation(
        name="missing-key-is-damage",
        # A record whose key is missing counts as undecodable, and readers pass over it.
        module="headwater.kafka.encryption.encrypted_clients",
        replace={
            "except KeyUnavailable as error:": "except ZeroDivisionError as error:",
            "except CorruptData as error:": "except (CorruptData, KeyUnavailable) as error:",
        },
        seeds=10,
        only=("keys", "readers"),
    ),
    Mutation(
        name="silence-before-position",
        # A claimer counts silence before its reader is positioned: heartbeats in between are lost.
        module="headwater.producer.ownership.heartbeats",
        replace={
            'self._ends = ends_of(readers, "heartbeats")\n        self.tracker.start()\n': (
                'self.tracker.start()\n        self._ends = ends_of(readers, "heartbeats")\n'
            )
        },
        seeds=30,
        found_by=18,
        only=("many", "failovers"),
        focus="heartbeats",
    ),
    Mutation(
        name="lease-unchecked",
        # An acknowledgement counts though the lease has expired and another process owns the agent.
        module="headwater.producer.ownership.lease",
        replace={"return self.clock.holds(generation)": "return True"},
        seeds=30,
        found_by=15,
        only=("pauses", "cuts"),
    ),
    Mutation(
        name="sent-and-withdrawn",
        # A signal's exception after produce() withdraws a record that was sent.
        module="headwater.producer.sessions.session",
        replace={"        except NOT_SENT:\n": "        except BaseException:\n"},
        seeds=30,
        found_by=2,
        only=("signals",),
    ),
    Mutation(
        name="unused-and-owned",
        # A process keeps agents that it owns and has no session for.
        module="headwater.producer.ownership.held_claims",
        replace={"        self._given_up.put((agent_id, unused))\n": ""},
        seeds=600,
        found_by=78,
        only=("signals", "cuts", "failovers"),
    ),
    Mutation(
        name="deleted-under-a-session",
        # A session that was quiet reports a change that was made as an error for good: it reads on
        # where events have been deleted meanwhile.
        module="headwater.recovery.followers.followed_agent",
        replace={"with suppress(Unprovable):  # the next": "with suppress():  # the next"},
        seeds=10,
        found_by=1,
        only=("retention",),
    ),
    Mutation(
        name="cancelled-and-running",
        # A call whose task was cancelled runs on in its thread, beside the next change.
        module="headwater.concurrency.threads",
        replace={"            stopped = error\n": "            raise error\n"},
        seeds=10,
        only=("async", "cancels"),
    ),
    Mutation(
        name="checkpoint-hidden",
        # The index refers to a checkpoint whose transaction is not yet committed in its partition.
        module="headwater.recovery.log_reader",
        replace={"end = self.undecided.topic(topic).range(partition)[1]\n": "end = None\n"},
        seeds=100,
        found_by=56,
        only=("checkpoints", "retention", "slow"),
    ),
    Mutation(
        name="backup-skips",
        # A backup that starts again continues at the end of the topics, not of its segments.
        module="consumers.backup.copier",
        replace={
            "        self._reach = self._seen = reach\n": (
                "        self._reach, self._seen = reach, self._source.ends(p)\n"
            )
        },
        seeds=20,
        found_by=3,
        only=("backup", "kills"),
    ),
    Mutation(
        name="intent-not-awaited",
        # A call with effects outside begins before the log has its intent.
        module="headwater.producer.effects.blocks",
        replace={"WEAK if self._idempotent and not needs_note else EVENTUAL": "WEAK"},
        seeds=90,
        found_by=8,
        only=("effects", "kills", "crashes"),
    ),
    Mutation(
        name="no-barrier",
        # A STRONG read returns what the process has, however old.
        module="headwater.client.reads",
        replace={
            "            newest = self._barriers.append(partition, deadline_s)\n": (
                "            return 0\n"
            )
        },
        seeds=10,
        found_by=2,
        only=("levels", "slow"),
    ),
    Mutation(
        name="epoch-unchecked",
        # A change from before the newest claim counts. Its ``prev`` would refuse it, too: the hash
        # of the chain covers the claim.
        module="headwater.log.fold",
        replace={
            "change.prev == head.hash and change.epoch == head.epoch"
            " and change.nonce == head.nonce": (
                "change.epoch < head.epoch or change.prev == head.hash"
            )
        },
        seeds=5,
        found_by=2,
        only=("levels", "pauses"),
    ),
    Mutation(
        name="past-unread",
        # Readers do not learn what a change depends on.
        module="headwater.kafka.consume.follower",
        replace={"value := headers.get(PAST_HEADER)": "value := None"},
        seeds=60,
        found_by=3,
        only=("levels", "slow"),
    ),
    Mutation(
        name="report-awaited",
        # A delivery report that an exception took away is waited for, on a whole core.
        module="headwater.producer.publish.publisher",
        replace={"and not self._flush():": "and self._flush() is None:"},
        seeds=60,
        found_by=9,
        only=("signals",),
    ),
    Mutation(
        name="half-committed",
        # A transaction commits though another change of one of its agents came first.
        module="headwater.producer.transactions.transaction",
        replace={"member is None or member._comes_first(pending)": "True"},
        seeds=30,
        only=("transactions", "unclaimed"),
    ),
    Mutation(
        name="client-abandoned",
        # No node continues the agents of a client that dies.
        module="consumers.strategies.node_failure",
        replace={
            "hosted = [agent for agent, origin in origins.items() if origin.kind]": (
                "hosted = list[str]()"
            )
        },
        seeds=2,
        only=("nodes",),
    ),
    Mutation(
        name="service-failed-for-good",
        # The failure of a service does not end when another instance does its work.
        module="consumers.detectors.node_failure",
        replace={
            "        others = self._table.instances(role, now_s) if role else ()\n": (
                "        others = ()\n"
            )
        },
        seeds=5,
        only=("nodes", "kills"),
    ),
    Mutation(
        name="reads-unvalidated",
        # A transaction commits though an agent that it has only read was changed meanwhile.
        module="headwater.producer.transactions.transaction",
        replace={"for member in self._unchanged:": "for member in ():"},
        seeds=5,
        found_by=2,
        only=("decisions",),
        machine="unowned",
    ),
    Mutation(
        name="resolver-skipped",
        # The result of a resolver counts as read by its writer, whose next write replaces it.
        module="headwater.shared.conflicts",
        replace={"            writer += _RESOLVED\n": ""},
        seeds=5,
        found_by=2,
        only=("decisions",),
        machine="shared",
    ),
    Mutation(
        name="token-trusted",
        # The offsets of a foreign token become part of the connection's causal past.
        module="headwater.client.reads",
        replace={
            "self._receive(after, partition, deadline_s)": (
                "self._causality.add(parse_token(after, suspended_clock()))"
            )
        },
        seeds=5,
        only=("decisions",),
        machine="unowned",
    ),
    Mutation(
        name="barrier-taken-for-lost",
        # A read that waited for another thread's barrier fails when that one is acknowledged.
        module="headwater.producer.consistency.barriers",
        replace={"        if too_early:\n": "            break\n        if too_early:\n"},
        seeds=5,
        only=("crowds",),
        machine="unowned",
    ),
    Mutation(
        name="input-unchecked",
        # A consumer commits a message of a partition that it has lost.
        module="headwater.producer.transactions.inputs",
        replace={
            "if refused := sorted(self._refused(positions)):": "if refused := []:",
            "self._offsets_by_partition(committed)\n": "dict.fromkeys(self.offsets, 0)\n",
        },
        seeds=5,
        found_by=2,
        only=("inputs",),
        machine="input",
    ),
    Mutation(
        name="no-turns",
        # Callers of one session do not wait for each other.
        module="headwater.producer.sessions.mutex",
        replace={
            "return queue[0] is ticket": "return True",
            "return self._queue[0]() is holder": "return ref(holder) in self._queue",
        },
        seeds=5,
        only=("crowds", "async"),
        machine="owned",
    ),
    Mutation(
        name="drop-unreported",
        # A change or a flush returns though a change was found to be dropped.
        module="headwater.producer.sessions.session",
        replace={"if report.settled.dropped or report.settled.dropped_checkpoints:": "if False:"},
        seeds=60,
        found_by=6,
        only=("crowds", "cuts", "failovers", "outages"),
    ),
    Mutation(
        name="falsely-dropped",
        # A change that is in the log is reported as dropped.
        module="headwater.producer.publish.in_doubt",
        replace={"number < applied, number >= applied": "False, True"},
        seeds=20,
        found_by=2,
        only=("crowds", "pauses"),
        machine="owned",
    ),
    Mutation(
        name="copy-trusted",
        # A change without a claim that changes nothing, or raises, does not read the log.
        module="headwater.producer.sessions.unclaimed",
        replace={"if self._refresh() and": "if False and"},
        seeds=5,
        only=("decisions",),
        machine="unowned",
    ),
    Mutation(
        name="attempts-equal",
        # Equal changes without a claim have equal bytes: each caller takes the first for its own.
        module="headwater.producer.publish.appender",
        replace={"secrets.token_bytes(": "bytes("},
        seeds=5,
        only=("decisions",),
    ),
    Mutation(
        name="key-runs-twice",
        # Callers of one key do not wait for each other.
        module="headwater.producer.effects.blocks",
        replace={"self._held = self._mutex()": "self._held = type(self._mutex)('')()"},
        seeds=10,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="anothers-result",
        # An effect returns the result that another one has recorded under its key.
        module="headwater.producer.effects.blocks",
        replace={"recorded.name != self._name or ": ""},
        seeds=10,
        found_by=2,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="keyless-stale",
        # After a restart, an effect without a key returns the result for other arguments.
        module="headwater.producer.effects.blocks",
        replace={"note.inputs is not None and": "False and"},
        seeds=10,
        found_by=2,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="restore-repeats",
        # After a restore, an effect without a key is made again.
        module="headwater.producer.effects.blocks",
        replace={"if forgotten:": "if False:"},
        seeds=10,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="stuck-after-lapse",
        # After a lease has expired, an effect fails instead of claiming the agent again.
        module="headwater.producer.effects.blocks",
        replace={"ensure_ownership()\n            try:": "check_ownership()\n            try:"},
        seeds=10,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="result-lost",
        # A call whose result cannot be stored is not recorded as made.
        module="headwater.producer.effects.blocks",
        replace={"except Exception as error:  # noqa": "except () as error:  # noqa"},
        seeds=10,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="step-reset",
        # After the step was reset, effects without a key are taken for earlier ones.
        module="headwater.state.runtime.ledger",
        replace={"self.enter_round(self.rounds.current + 1)": "pass"},
        seeds=10,
        only=("effects",),
        machine="effects",
    ),
    Mutation(
        name="send-not-read-back",
        # A send is acknowledged although a rival's record came first.
        module="headwater.producer.messages.inbox_writer",
        replace={"        return is_admitted\n": "        return True\n"},
        seeds=40,
        found_by=3,
        only=("messages", "slow"),
    ),
    Mutation(
        name="key-forgotten",
        # A key is forgotten once its message was taken.
        module="headwater.log.messages.inboxes",
        replace={"remembered[ID_FIELD] if remembered else ": ""},
        seeds=10,
        found_by=2,
        only=("messages",),
    ),
    Mutation(
        name="other-topics-skipped",
        # Taking a message also takes earlier ones of other topics.
        module="headwater.state.runtime.inbox",
        replace={"if self.last < message.id < last": "if False"},
        seeds=10,
        only=("messages",),
    ),
    Mutation(
        name="wake-up-lost",
        # Messages that were sent while no node ran the agent do not wake it. Without the prefetch,
        # which mostly has them before the agent is scheduled.
        module="headwater.producer.messages.inboxes",
        replace={"        self._notify()\n": "", "if behind:": "if False:"},
        seeds=30,
        found_by=5,
        only=("children", "kills"),
    ),
    Mutation(
        name="wait-forgotten",
        # A new owner ignores the stored wait.
        module="headwater.producer.steps.cycle",
        replace={"None if failure else wait_of(session._document)": "None"},
        seeds=10,
        only=("children", "kills"),
    ),
    Mutation(
        name="outcome-without-key",
        # A child that is repeated after its report sends it again.
        module="headwater.lifecycle.family.child_reports",
        replace={"key=report_key(self.child, round_),": ""},
        seeds=60,
        found_by=2,
        only=("children", "crashes", "pauses", "slow"),
    ),
)

_OF_LIVES = (
    # Only the caller completes an act.
    Mutation(
        name="spawn-left-to-caller",
        module="headwater.lifecycle.reconcile",
        replace={"if not (found.head.exists and set(life.owed) - {Duty.INBOX}):": "if True:"},
        seeds=100,
        found_by=8,
        only=("lives", "transactions", "crashes"),
    ),
    Mutation(
        name="deletion-left-to-caller",
        module="headwater.lifecycle.delete",
        replace={"not stopped.belongings and parent_of(session._document) is None:": "True:"},
        seeds=100,
        found_by=3,
        only=("lives", "erasures", "crashes"),
        focus="delete.",
    ),
    Mutation(
        name="inbox-left-to-caller",
        module="headwater.lifecycle.reconcile",
        replace={"if Duty.INBOX in life.owed and (": "if False and ("},
        seeds=100,
        found_by=9,
        only=("lives", "erasures", "crashes"),
        focus="session.before_inbox_deleted",
    ),
    Mutation(
        name="attached-not-erased",
        module="headwater.state.runtime.belongings",
        replace={"attached.items() if kept or not keep}": "attached.items() if False}"},
        seeds=100,
        only=("lives", "erasures", "attachments"),
    ),
    Mutation(
        name="stop-only-in-routes",
        module="headwater.fleet.routes.directory",
        replace={"{route.agent_id: route}, status_note(route))": "{route.agent_id: route})"},
        seeds=100,
        found_by=8,
        only=("lives", "stops", "routes"),
    ),
    Mutation(
        name="stop-undone-by-route",
        module="headwater.node.ownership.route_checks",
        replace={"return is_halted and max(": "return False and max("},
        seeds=100,
        found_by=27,
        only=("lives", "stops", "routes", "pauses"),
    ),
    # Several callers complete it, unfenced.
    Mutation(
        name="spawn-repeated",
        module="headwater.lifecycle.family.children",
        replace={"if not child.head.sequence:": "if True:"},
        seeds=100,
        only=("lives", "crowds", "erasures", "pauses"),
    ),
    Mutation(
        name="spawn-outlives-parent",
        module="headwater.lifecycle.delete",
        replace={"yield from self._prevent_creation(owner, belonging)": "pass"},
        seeds=100,
        found_by=5,
        only=("lives", "transactions", "erasures", "pauses"),
        focus="spawn.before",
    ),
    # A reference names an id, and not one life of it.
    Mutation(
        name="route-names-an-id",
        module="headwater.node.host",
        replace={"not (again or explicit)\n": "False\n"},
        seeds=100,
        found_by=8,
        only=("lives", "crowds", "erasures", "pauses"),
    ),
    Mutation(
        name="report-names-an-id",
        module="headwater.producer.messages.inbox_writer",
        replace={"if parcel.life is not None and": "if False and"},
        seeds=100,
        found_by=17,
        only=("lives", "erasures", "pauses"),
        focus="report.",
    ),
    Mutation(
        name="route-outlives-agent",
        module="headwater.lifecycle.reconcile",
        replace={
            "records = recorded.corrections(life, head)": (
                "records = recorded.corrections(life, head) if life.kind else {}"
            )
        },
        seeds=100,
        found_by=11,
        only=("lives", "erasures", "labels", "crashes"),
        focus="session.before_inbox_deleted",
    ),
    # Compaction keeps a late route of an older epoch.
    Mutation(
        name="late-route-kept",
        module="headwater.fleet.routes.derivation",
        replace={"self._shadowed.add(key)": "pass"},
        seeds=100,
        found_by=26,
        only=("lives", "stops", "pauses"),
    ),
    # A backup is several moments.
    Mutation(
        name="backup-of-several-moments",
        module="headwater.backup.view",
        replace={"view.names, view.is_limited = within, True": "pass"},
        seeds=100,
        found_by=3,
        only=("lives", "transactions", "backup"),
    ),
    # A restore rewinds part of a life.
    Mutation(
        name="restore-loses-reports",
        module="headwater.lifecycle.restore",
        replace={"if not (children := children_of(document) | children_of(past)):": "if True:"},
        seeds=100,
        found_by=2,
        only=("lives", "restores"),
    ),
    Mutation(
        name="undone-deletion-repeats-work",
        module="headwater.lifecycle.restore",
        replace={"_last_of_life(target, last).agent.document": "target.agent.document"},
        seeds=100,
        found_by=3,
        only=("lives", "restores", "deletions"),
    ),
    Mutation(
        name="undoing-loses-messages",
        module="headwater.lifecycle.restore",
        replace={"if returning.inbox is not None:": "if False:"},
        seeds=100,
        found_by=2,
        only=("lives", "restores", "deletions"),
    ),
    Mutation(
        name="undoing-loses-labels",
        module="headwater.lifecycle.undelete",
        replace={"if are_unknown or life.labels == implied:": "if True:"},
        seeds=100,
        found_by=14,
        only=("lives", "restores", "deletions", "labels"),
    ),
    Mutation(
        name="undoing-left-to-caller",
        module="headwater.lifecycle.reconcile",
        replace={"if Duty.UNDO in life.owed and": "if False and"},
        seeds=100,
        found_by=3,
        only=("lives", "restores", "deletions", "attachments", "crashes"),
        focus="undelete.",
    ),
    Mutation(
        name="seal-ignored",
        module="headwater.producer.messages.inbox_writer",
        replace={"if not self._may_unseal():": "if False:"},
        seeds=30,
        found_by=14,
        only=("lives", "expiries", "pauses"),
    ),
    Mutation(
        name="cancellation-left-to-caller",
        module="headwater.lifecycle.reconcile",
        replace={"if life.cancel is not None:": "if False:"},
        seeds=30,
        only=("lives", "cancellations", "crashes"),
        focus="life.",
    ),
)
"""The causes for which the log decides a life."""

_OF_SCALE = (
    # A message arrives between a node's last look at the inbox and its note.
    Mutation(
        name="sleep-misses-a-message",
        module="headwater.log.snapshots.life_table",
        replace={"if inbox.version != sleep.inbox_version or self": "if self"},
        seeds=100,
        found_by=8,
        only=("lives", "sleep", "slow"),
    ),
    Mutation(
        name="run-request-not-owed",
        # The compactor does not reopen an agent whose sender died after its message.
        module="headwater.log.lifecycle.entry",
        replace={"if life.outcome or life.is_finished else life": "if False else life"},
        seeds=40,
        found_by=6,
        only=("lives", "reopening", "crashes"),
    ),
    Mutation(
        name="source-commits-what-it-has-read",
        module="headwater.kafka.groups.source_consumer",
        replace={"(self.position, self.unfinished, self.marks)": "(self.position, (), self.marks)"},
        seeds=20,
        only=("sources", "kills"),
    ),
    Mutation(
        name="due-time-forgotten",
        module="streams.snapshots.accumulator",
        replace={"self.lives.committed(batch.rows)": "pass"},
        seeds=10,
        only=("children", "sleep"),
    ),
    Mutation(
        name="live-holder-evicted",
        # A permit is taken back by the clock alone, though its holder sends heartbeats.
        module="headwater.producer.limits.permits",
        replace={
            "self._probes.has_expired(holder, tracker, not_before_s)": "began_s >= not_before_s"
        },
        seeds=5,
        only=("limits",),
    ),
    Mutation(
        name="deleted-run-started-again",
        module="headwater.node.schedules",
        replace={
            "(agent_id).head.epoch:": "(agent_id).head.owned:",
            "head.sequence:": "head.exists:",
        },
        seeds=30,
        found_by=7,
        only=("children", "schedules", "crashes"),
    ),
    Mutation(
        name="agent-forgotten-before-its-page",
        module="streams.snapshots.index.recent",
        replace={"if self.older.is_current:": "if True:"},
        seeds=10,
        only=("lives", "sleep"),
    ),
    Mutation(
        name="takeover-forgets-woken-agents",
        module="streams.snapshots.routes.reconciler",
        replace={"for prefix in (stage_prefix(LifeStage.ROUTED), OWING):": "for prefix in ():"},
        seeds=60,
        only=("lives", "sleep", "routes", "kills", "crashes"),
    ),
)

MUTATIONS = {
    mutation.name: mutation
    for group in (
        *(OF_KAFKA, _ALL, _OF_LIVES, _OF_SCALE),
        *(OF_BACKLOGS, OF_SILENCE, OF_DISASTERS, OF_CLOCKS, OF_CONTROLS, OF_LOOPS),
    )
    for mutation in group
}
"""By name."""
