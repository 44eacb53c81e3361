# docs/monitoring.md says what to do about each. Targets need the job "headwater" and the label "service".
# An alert that a drill provokes has the label drill="true". No other alert has that label.
groups:
  - name: headwater
    rules:
      - alert: HeadwaterBrokersUnreachable
        expr: max(headwater_kafka_reachable) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No process can write to Kafka.
          runbook: docs/monitoring.md#brokersunreachable
      - alert: HeadwaterBrokersSlow
        # Medians over the processes: one with a slow link or a busy CPU is not a slow Kafka.
        expr: >-
          max(
            quantile(0.5, quantile_over_time(0.5, headwater_kafka_round_trip_seconds[1m]))
            or quantile by (broker) (0.5, headwater_kafka_slowest_broker_seconds)
              and count by (broker) (headwater_kafka_slowest_broker_seconds) > 1
          ) >= 0.1
        for: 2m
        labels: {severity: medium}
        annotations:
          summary: Kafka is slow, with a round trip of {{ $value | humanizeDuration }}.
          runbook: docs/monitoring.md#brokersslow
      - alert: HeadwaterTopicLost
        expr: max by (drill) (headwater_alerts{alert="TopicLost"}) > 0
        labels: {severity: critical}
        annotations:
          summary: A topic on which the states depend no longer exists.
          runbook: docs/monitoring.md#topiclost
      - alert: HeadwaterCompactorLag
        expr: max(headwater_compactor_lag_seconds unless headwater_compactor_parked == 1) > 60
        for: 1m
        labels: {severity: medium}
        annotations:
          summary: Events wait for the compactor for more than a minute.
          runbook: docs/monitoring.md#compactorlag
      - alert: HeadwaterPartitionParked
        expr: max by (partition) (headwater_compactor_parked) == 1
        for: 30s
        labels: {severity: high}
        annotations:
          summary: A partition of events is parked.
          runbook: docs/monitoring.md#partitionparked
      - alert: HeadwaterReconcilerFailing
        expr: max(headwater_compactor_reconciler_failing) == 1
        for: 30s
        labels: {severity: high}
        annotations:
          summary: The compactor cannot complete an agent's start, stop or deletion.
          runbook: docs/monitoring.md#reconcilerfailing
      - alert: HeadwaterBackupFailing
        expr: max(headwater_backup_failed_passes) > 1
        for: 30s
        labels: {severity: high}
        annotations:
          summary: The backup cannot copy, or its location is gone.
          runbook: docs/monitoring.md#backupfailing
      - alert: HeadwaterBackupExpiring
        expr: max by (drill) (headwater_alerts{alert="BackupExpiring"}) > 0
        labels: {severity: high}
        annotations:
          summary: A rule of its bucket deletes or archives the backup.
          runbook: docs/monitoring.md#backupexpiring
      - alert: HeadwaterBackupStale
        expr: time() - max(headwater_backup_complete_timestamp_seconds) > 86400
        for: 1m
        labels: {severity: high}
        annotations:
          summary: The backup has not been complete for a day.
          runbook: docs/monitoring.md#backupstale
      - alert: HeadwaterExpiryOverdue
        # Only retention knows the keep times, so its silence counts, too.
        # The alert also fires if no instance has reported the metric for an hour, but one did within the last day.
        # If you ended expiry on purpose, silence the alert for a day.
        expr: >-
          max(headwater_expiry_overdue_seconds) > 3600
          or max(headwater_alerts{alert="ExpiryOverdue"}) > 0
          or (count(last_over_time(headwater_expiry_overdue_seconds[1d])) and absent_over_time(headwater_expiry_overdue_seconds[1h]))
        for: 1m
        labels: {severity: high}
        annotations:
          summary: Expiry is more than an hour behind, or has stopped.
          runbook: docs/monitoring.md#expiryoverdue
      - alert: HeadwaterAuditOverdue
        expr: max by (drill) (headwater_alerts{alert="AuditOverdue"}) > 0
        for: 1m
        labels: {severity: medium}
        annotations:
          summary: The audit has not reached all agents for a day.
          runbook: docs/monitoring.md#auditoverdue
      - alert: HeadwaterAgentFailing
        expr: max by (drill) (headwater_alerts{alert="AgentFailing"}) > 0
        for: 1m
        labels: {severity: medium}
        annotations:
          summary: The steps of an agent keep failing.
          runbook: docs/monitoring.md#agentfailing
      - alert: HeadwaterAgentPaused
        expr: max by (drill) (headwater_alerts{alert="AgentPaused"}) > 0
        labels: {severity: high}
        annotations:
          summary: A node has paused an agent.
          runbook: docs/monitoring.md#agentpaused
      - alert: HeadwaterAgentFailed
        # The second term is for failures before a node's first scrape, which increase() misses.
        expr: >-
          count by (kind) (
            increase(headwater_agents_failed_total[10m]) > 0
            or (headwater_agents_failed_total > 0 unless last_over_time(headwater_agents_failed_total[1h] offset 10m))
          )
        labels: {severity: medium}
        annotations:
          summary: An agent has failed in the last ten minutes.
          runbook: docs/monitoring.md#agentfailed
      - alert: HeadwaterMessageSetAside
        expr: max by (drill) (headwater_alerts{alert="MessageSetAside"}) > 0
        labels: {severity: high}
        annotations:
          summary: A message is set aside, and its agent may wait for it.
          runbook: docs/monitoring.md#messagesetaside
      - alert: HeadwaterStateTooNew
        expr: max by (drill) (headwater_alerts{alert="StateTooNew"}) > 0
        labels: {severity: high}
        annotations:
          summary: An agent waits for a node with newer code.
          runbook: docs/monitoring.md#statetoonew
      - alert: HeadwaterNoNodeForKind
        expr: max by (drill) (headwater_alerts{alert="NoNodeForKind"}) > 0
        labels: {severity: high}
        annotations:
          summary: Agents wait, and no running node has their kind.
          runbook: docs/monitoring.md#nonodeforkind
      - alert: HeadwaterNodesFull
        expr: max by (drill) (headwater_alerts{alert="NodesFull"}) > 0
        labels: {severity: high}
        annotations:
          summary: Agents wait, and all nodes with their kind are full.
          runbook: docs/monitoring.md#nodesfull
      - alert: HeadwaterFeedLag
        expr: max by (drill) (headwater_alerts{alert="FeedLag"}) > 0
        labels: {severity: medium}
        annotations:
          summary: A feed of states is stopped or behind.
          runbook: docs/monitoring.md#feedlag
      - alert: HeadwaterSourceUnread
        expr: max by (drill) (headwater_alerts{alert="SourceUnread"}) > 0
        labels: {severity: high}
        annotations:
          summary: Records of a source wait, and no node reads them.
          runbook: docs/monitoring.md#sourceunread
      - alert: HeadwaterQueueStalled
        expr: max by (drill) (headwater_alerts{alert="QueueStalled"}) > 0
        labels: {severity: medium}
        annotations:
          summary: Agents wait for a place or a permit, and their queue does not move.
          runbook: docs/monitoring.md#queuestalled
      - alert: HeadwaterScheduleBlocked
        expr: max by (drill) (headwater_alerts{alert="ScheduleBlocked"}) > 0
        labels: {severity: medium}
        annotations:
          summary: A schedule waits for a run that does not finish.
          runbook: docs/monitoring.md#scheduleblocked
      - alert: HeadwaterAgentsNotClaimed
        expr: max by (drill) (headwater_alerts{alert="AgentsNotClaimed"}) > 0
        labels: {severity: high}
        annotations:
          summary: Agents have no node, although nodes with their kind have room.
          runbook: docs/monitoring.md#agentsnotclaimed
      - alert: HeadwaterAgentsNotWoken
        expr: max by (drill) (headwater_alerts{alert="AgentsNotWoken"}) > 0
        labels: {severity: high}
        annotations:
          summary: Agents are due, and no compactor wakes them.
          runbook: docs/monitoring.md#agentsnotwoken
      - alert: HeadwaterSourceDeadLetters
        expr: max by (drill) (headwater_alerts{alert="SourceDeadLetters"}) > 0
        labels: {severity: medium}
        annotations:
          summary: Records of a source have become dead letters.
          runbook: docs/monitoring.md#sourcedeadletters
      - alert: HeadwaterDrillFailed
        expr: max by (drill) (headwater_alerts{alert="DrillFailed"}) > 0
        labels: {severity: high}
        annotations:
          summary: The last drill of a kind has failed.
          runbook: docs/monitoring.md#drillfailed
      - alert: HeadwaterDrillOverdue
        expr: max by (drill) (headwater_alerts{alert="DrillOverdue"}) > 0
        labels: {severity: medium}
        annotations:
          summary: A scheduled drill has not run in time.
          runbook: docs/monitoring.md#drilloverdue
      - alert: HeadwaterSourceRewound
        expr: max by (drill) (headwater_alerts{alert="SourceRewound"}) > 0
        labels: {severity: medium}
        annotations:
          summary: The topic of a source has lost records, and reuses their offsets.
          runbook: docs/monitoring.md#sourcerewound
      - alert: HeadwaterSourceBlocked
        expr: max by (drill) (headwater_alerts{alert="SourceBlocked"}) > 0
        labels: {severity: high}
        annotations:
          summary: Records of a source cannot be read or delivered.
          runbook: docs/monitoring.md#sourceblocked
      - alert: HeadwaterEffectUnknown
        expr: max by (drill) (headwater_alerts{alert="EffectUnknown"}) > 0
        labels: {severity: high}
        annotations:
          summary: An agent waits for a decision on an effect.
          runbook: docs/monitoring.md#effectunknown
      - alert: HeadwaterServiceDown
        expr: max by (service) (up{job="headwater"}) == 0
        for: 30s
        labels: {severity: high}
        annotations:
          summary: No instance of a service answers.
          runbook: docs/monitoring.md#servicedown
      - alert: HeadwaterServiceMissing
        # A target that service discovery drops has no `up` at all. Nodes may be scaled to zero.
        # The alert fires after two minutes, for a service that Prometheus saw within the last day, or for the whole job.
        expr: >-
          (count by (service) (last_over_time(up{job="headwater",service!="node"}[1d])) unless on (service) up{job="headwater"})
          or absent(up{job="headwater"})
        for: 2m
        labels: {severity: high}
        annotations:
          summary: A service, or all of Headwater, has no target.
          runbook: docs/monitoring.md#servicemissing
      - alert: HeadwaterServiceCrashLooping
        expr: max by (service) (changes(process_start_time_seconds{job="headwater"}[5m])) >= 3
        labels: {severity: high}
        annotations:
          summary: A process restarted three times in five minutes.
          runbook: docs/monitoring.md#servicecrashlooping
      - alert: HeadwaterServiceStalled
        expr: max by (instance) (headwater_ready == 0 and on (instance) headwater_kafka_reachable == 1)
        for: 2m
        labels: {severity: high}
        annotations:
          summary: A process reaches Kafka, but does no work.
          runbook: docs/monitoring.md#servicestalled
      - alert: HeadwaterEscalation
        expr: max by (drill) (headwater_alerts{alert="Escalation"}) > 0
        labels: {severity: high}
        annotations:
          summary: A failure needs a person.
          runbook: docs/monitoring.md#escalation
      - alert: HeadwaterNotificationsFailing
        expr: sum(headwater_notifications_waiting) > 0
        for: 5m
        labels: {severity: high}
        annotations:
          summary: Alerts do not reach a webhook or command.
          runbook: docs/monitoring.md#notificationsfailing
