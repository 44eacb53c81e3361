# promtool test rules compose/prometheus/rules.test.yml
# Each input is healthy for ten minutes, bad for ten, and then healthy again.
rule_files: [rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'headwater_kafka_reachable{instance="a"}', values: 1x9 0x9 1x30}
      - {series: 'headwater_kafka_reachable{instance="b"}', values: 0x50}
    alert_rule_test:
      - {alertname: HeadwaterBrokersUnreachable, eval_time: 9m}
      - alertname: HeadwaterBrokersUnreachable
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No process can write to Kafka.
              runbook: docs/monitoring.md#brokersunreachable
      - {alertname: HeadwaterBrokersUnreachable, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_kafka_round_trip_seconds{instance="a"}', values: 0.01x9 0.25x9 0.01x30}
      - {series: 'headwater_kafka_round_trip_seconds{instance="b"}', values: 0.01x9 0.25x9 0.01x30}
      - {series: 'headwater_kafka_round_trip_seconds{instance="c"}', values: 0.9x50}
    alert_rule_test:
      - {alertname: HeadwaterBrokersSlow, eval_time: 9m}
      - alertname: HeadwaterBrokersSlow
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: Kafka is slow, with a round trip of 250ms.
              runbook: docs/monitoring.md#brokersslow
      - {alertname: HeadwaterBrokersSlow, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_kafka_round_trip_seconds{instance="a"}', values: 0.01x50}
      - {series: 'headwater_kafka_slowest_broker_seconds{instance="a",broker="2"}', values: 0.01x9 0.25x9 0.01x30}
      - {series: 'headwater_kafka_slowest_broker_seconds{instance="b",broker="2"}', values: 0.01x9 0.25x9 0.01x30}
      - {series: 'headwater_kafka_slowest_broker_seconds{instance="c",broker="1"}', values: 0.9x50}
    alert_rule_test:
      - {alertname: HeadwaterBrokersSlow, eval_time: 9m}
      - alertname: HeadwaterBrokersSlow
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: Kafka is slow, with a round trip of 250ms.
              runbook: docs/monitoring.md#brokersslow
      - {alertname: HeadwaterBrokersSlow, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_compactor_lag_seconds{partition="3"}', values: 1x9 90x9 1x30}
    alert_rule_test:
      - {alertname: HeadwaterCompactorLag, eval_time: 9m}
      - alertname: HeadwaterCompactorLag
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: Events wait for the compactor for more than a minute.
              runbook: docs/monitoring.md#compactorlag
      - {alertname: HeadwaterCompactorLag, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_compactor_parked{partition="3"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterPartitionParked, eval_time: 9m}
      - alertname: HeadwaterPartitionParked
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high, partition: "3"}
            exp_annotations:
              summary: A partition of events is parked.
              runbook: docs/monitoring.md#partitionparked
      - {alertname: HeadwaterPartitionParked, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_compactor_reconciler_failing', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterReconcilerFailing, eval_time: 9m}
      - alertname: HeadwaterReconcilerFailing
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: The compactor cannot complete an agent's start, stop or deletion.
              runbook: docs/monitoring.md#reconcilerfailing
      - {alertname: HeadwaterReconcilerFailing, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_backup_failed_passes', values: 1x9 2+6x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterBackupFailing, eval_time: 9m}
      - alertname: HeadwaterBackupFailing
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: The backup cannot copy, or its location is gone.
              runbook: docs/monitoring.md#backupfailing
      - {alertname: HeadwaterBackupFailing, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="BackupExpiring"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterBackupExpiring, eval_time: 9m}
      - alertname: HeadwaterBackupExpiring
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: A rule of its bucket deletes or archives the backup.
              runbook: docs/monitoring.md#backupexpiring
      - {alertname: HeadwaterBackupExpiring, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_backup_complete_timestamp_seconds', values: -85800x19 1200x30}
    alert_rule_test:
      - {alertname: HeadwaterBackupStale, eval_time: 9m}
      - alertname: HeadwaterBackupStale
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: The backup has not been complete for a day.
              runbook: docs/monitoring.md#backupstale
      - {alertname: HeadwaterBackupStale, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_expiry_overdue_seconds{instance="a"}', values: 3000+60x19 0x30}
      - {series: 'headwater_expiry_overdue_seconds{instance="b"}', values: 0x50}
    alert_rule_test:
      - {alertname: HeadwaterExpiryOverdue, eval_time: 9m}
      - alertname: HeadwaterExpiryOverdue
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Expiry is more than an hour behind, or has stopped.
              runbook: docs/monitoring.md#expiryoverdue
      - {alertname: HeadwaterExpiryOverdue, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_expiry_overdue_seconds{instance="a"}', values: 0x5}
      - {series: 'headwater_expiry_overdue_seconds{instance="b"}', values: 0x20 _x70 0x20}
    alert_rule_test:
      - {alertname: HeadwaterExpiryOverdue, eval_time: 75m}
      - alertname: HeadwaterExpiryOverdue
        eval_time: 85m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Expiry is more than an hour behind, or has stopped.
              runbook: docs/monitoring.md#expiryoverdue
      - {alertname: HeadwaterExpiryOverdue, eval_time: 100m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="ExpiryOverdue"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterExpiryOverdue, eval_time: 9m}
      - alertname: HeadwaterExpiryOverdue
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Expiry is more than an hour behind, or has stopped.
              runbook: docs/monitoring.md#expiryoverdue
      - {alertname: HeadwaterExpiryOverdue, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="AuditOverdue"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterAuditOverdue, eval_time: 9m}
      - alertname: HeadwaterAuditOverdue
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: The audit has not reached all agents for a day.
              runbook: docs/monitoring.md#auditoverdue
      - {alertname: HeadwaterAuditOverdue, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="AgentFailing"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterAgentFailing, eval_time: 9m}
      - alertname: HeadwaterAgentFailing
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: The steps of an agent keep failing.
              runbook: docs/monitoring.md#agentfailing
      - {alertname: HeadwaterAgentFailing, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="AgentPaused"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterAgentPaused, eval_time: 9m}
      - alertname: HeadwaterAgentPaused
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: A node has paused an agent.
              runbook: docs/monitoring.md#agentpaused
      - {alertname: HeadwaterAgentPaused, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="MessageSetAside"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterMessageSetAside, eval_time: 9m}
      - alertname: HeadwaterMessageSetAside
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: A message is set aside, and its agent may wait for it.
              runbook: docs/monitoring.md#messagesetaside
      - {alertname: HeadwaterMessageSetAside, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="StateTooNew"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterStateTooNew, eval_time: 9m}
      - alertname: HeadwaterStateTooNew
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: An agent waits for a node with newer code.
              runbook: docs/monitoring.md#statetoonew
      - {alertname: HeadwaterStateTooNew, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="NoNodeForKind"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterNoNodeForKind, eval_time: 9m}
      - alertname: HeadwaterNoNodeForKind
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Agents wait, and no running node has their kind.
              runbook: docs/monitoring.md#nonodeforkind
      - {alertname: HeadwaterNoNodeForKind, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="NodesFull"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterNodesFull, eval_time: 9m}
      - alertname: HeadwaterNodesFull
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Agents wait, and all nodes with their kind are full.
              runbook: docs/monitoring.md#nodesfull
      - {alertname: HeadwaterNodesFull, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="FeedLag"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterFeedLag, eval_time: 9m}
      - alertname: HeadwaterFeedLag
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: A feed of states is stopped or behind.
              runbook: docs/monitoring.md#feedlag
      - {alertname: HeadwaterFeedLag, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="SourceUnread"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterSourceUnread, eval_time: 9m}
      - alertname: HeadwaterSourceUnread
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Records of a source wait, and no node reads them.
              runbook: docs/monitoring.md#sourceunread
      - {alertname: HeadwaterSourceUnread, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="QueueStalled"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterQueueStalled, eval_time: 9m}
      - alertname: HeadwaterQueueStalled
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: Agents wait for a place or a permit, and their queue does not move.
              runbook: docs/monitoring.md#queuestalled
      - {alertname: HeadwaterQueueStalled, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="ScheduleBlocked"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterScheduleBlocked, eval_time: 9m}
      - alertname: HeadwaterScheduleBlocked
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: A schedule waits for a run that does not finish.
              runbook: docs/monitoring.md#scheduleblocked
      - {alertname: HeadwaterScheduleBlocked, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="TopicLost"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterTopicLost, eval_time: 9m}
      - alertname: HeadwaterTopicLost
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: A topic on which the states depend no longer exists.
              runbook: docs/monitoring.md#topiclost
      - {alertname: HeadwaterTopicLost, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="AgentsNotClaimed"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterAgentsNotClaimed, eval_time: 9m}
      - alertname: HeadwaterAgentsNotClaimed
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Agents have no node, although nodes with their kind have room.
              runbook: docs/monitoring.md#agentsnotclaimed
      - {alertname: HeadwaterAgentsNotClaimed, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="AgentsNotWoken"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterAgentsNotWoken, eval_time: 9m}
      - alertname: HeadwaterAgentsNotWoken
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Agents are due, and no compactor wakes them.
              runbook: docs/monitoring.md#agentsnotwoken
      - {alertname: HeadwaterAgentsNotWoken, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="SourceDeadLetters"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterSourceDeadLetters, eval_time: 9m}
      - alertname: HeadwaterSourceDeadLetters
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: Records of a source have become dead letters.
              runbook: docs/monitoring.md#sourcedeadletters
      - {alertname: HeadwaterSourceDeadLetters, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="DrillFailed"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterDrillFailed, eval_time: 9m}
      - alertname: HeadwaterDrillFailed
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: The last drill of a kind has failed.
              runbook: docs/monitoring.md#drillfailed
      - {alertname: HeadwaterDrillFailed, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="DrillOverdue"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterDrillOverdue, eval_time: 9m}
      - alertname: HeadwaterDrillOverdue
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: A scheduled drill has not run in time.
              runbook: docs/monitoring.md#drilloverdue
      - {alertname: HeadwaterDrillOverdue, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="SourceRewound"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterSourceRewound, eval_time: 9m}
      - alertname: HeadwaterSourceRewound
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium}
            exp_annotations:
              summary: The topic of a source has lost records, and reuses their offsets.
              runbook: docs/monitoring.md#sourcerewound
      - {alertname: HeadwaterSourceRewound, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="SourceBlocked"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterSourceBlocked, eval_time: 9m}
      - alertname: HeadwaterSourceBlocked
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Records of a source cannot be read or delivered.
              runbook: docs/monitoring.md#sourceblocked
      - {alertname: HeadwaterSourceBlocked, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="EffectUnknown"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterEffectUnknown, eval_time: 9m}
      - alertname: HeadwaterEffectUnknown
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: An agent waits for a decision on an effect.
              runbook: docs/monitoring.md#effectunknown
      - {alertname: HeadwaterEffectUnknown, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'up{job="headwater",service="compactor",instance="c"}', values: 1x9 0x9 1x30}
      - {series: 'up{job="headwater",service="compactor",instance="d"}', values: 0x50}
    alert_rule_test:
      - {alertname: HeadwaterServiceDown, eval_time: 9m}
      - alertname: HeadwaterServiceDown
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high, service: "compactor"}
            exp_annotations:
              summary: No instance of a service answers.
              runbook: docs/monitoring.md#servicedown
      - {alertname: HeadwaterServiceDown, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="headwater",service="compactor",instance="c"}', values: 0x5 360x3 600+60x9 1200x30}
    alert_rule_test:
      - {alertname: HeadwaterServiceCrashLooping, eval_time: 9m}
      - alertname: HeadwaterServiceCrashLooping
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high, service: "compactor"}
            exp_annotations:
              summary: A process restarted three times in five minutes.
              runbook: docs/monitoring.md#servicecrashlooping
      - {alertname: HeadwaterServiceCrashLooping, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_ready{instance="c"}', values: 1x9 0x9 1x30}
      - {series: 'headwater_kafka_reachable{instance="c"}', values: 1x50}
    alert_rule_test:
      - {alertname: HeadwaterServiceStalled, eval_time: 9m}
      - alertname: HeadwaterServiceStalled
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high, instance: "c"}
            exp_annotations:
              summary: A process reaches Kafka, but does no work.
              runbook: docs/monitoring.md#servicestalled
      - {alertname: HeadwaterServiceStalled, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="Escalation"}', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterEscalation, eval_time: 9m}
      - alertname: HeadwaterEscalation
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: A failure needs a person.
              runbook: docs/monitoring.md#escalation
      - {alertname: HeadwaterEscalation, eval_time: 30m}
  # A drill provokes an alert, and five minutes later there is a real one, too.
  - interval: 1m
    input_series:
      - {series: 'headwater_alerts{alert="Escalation"}', values: 0x14 1x4 0x30}
      - {series: 'headwater_alerts{alert="Escalation",drill="true"}', values: _x10 1x9 stale}
    alert_rule_test:
      - alertname: HeadwaterEscalation
        eval_time: 12m
        exp_alerts:
          - &provoked
            exp_labels: {severity: high, drill: "true"}
            exp_annotations: &escalation
              summary: A failure needs a person.
              runbook: docs/monitoring.md#escalation
      - alertname: HeadwaterEscalation
        eval_time: 19m
        exp_alerts:
          - *provoked
          - {exp_labels: {severity: high}, exp_annotations: *escalation}
      - {alertname: HeadwaterEscalation, eval_time: 21m}
  - interval: 1m
    input_series:
      - {series: 'headwater_notifications_waiting', values: 0x9 1x9 0x30}
    alert_rule_test:
      - {alertname: HeadwaterNotificationsFailing, eval_time: 9m}
      - alertname: HeadwaterNotificationsFailing
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Alerts do not reach a webhook or command.
              runbook: docs/monitoring.md#notificationsfailing
      - {alertname: HeadwaterNotificationsFailing, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'headwater_agents_failed_total{kind="Chat",node="a"}', values: 0x9 1+1x9 10x30}
      - {series: 'headwater_agents_failed_total{kind="FirstScrape",node="b"}', values: _x15 1x35}
      - {series: 'headwater_agents_failed_total{kind="Healthy",node="a"}', values: 0x50}
    alert_rule_test:
      - {alertname: HeadwaterAgentFailed, eval_time: 9m}
      - alertname: HeadwaterAgentFailed
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: medium, kind: Chat}
            exp_annotations: &failed
              summary: An agent has failed in the last ten minutes.
              runbook: docs/monitoring.md#agentfailed
          - exp_labels: {severity: medium, kind: FirstScrape}
            exp_annotations: *failed
      - {alertname: HeadwaterAgentFailed, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'up{job="headwater",service="compactor",instance="c"}', values: 1x9 stale _x9 1x30}
      - {series: 'up{job="headwater",service="node",instance="replaced"}', values: 1x9 stale}
      - {series: 'up{job="headwater",service="node",instance="n"}', values: 1x50}
    alert_rule_test:
      - {alertname: HeadwaterServiceMissing, eval_time: 9m}
      - alertname: HeadwaterServiceMissing
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high, service: compactor}
            exp_annotations: &missing
              summary: A service, or all of Headwater, has no target.
              runbook: docs/monitoring.md#servicemissing
      - {alertname: HeadwaterServiceMissing, eval_time: 30m}
  - interval: 1m
    input_series:
      - {series: 'up{job="another"}', values: 1x50}
    alert_rule_test:
      - alertname: HeadwaterServiceMissing
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high, job: headwater}
            exp_annotations: *missing
  - interval: 1m
    input_series:
      - {series: 'up{job="headwater",service="strategies",instance="s"}', values: 1x50}
      - {series: 'up{job="headwater",service="node",instance="n"}', values: 1x9 stale}
      - {series: 'headwater_alerts{alert="NoNodeForKind"}', values: 0x14 1x30}
    alert_rule_test:
      - {alertname: HeadwaterServiceMissing, eval_time: 19m}
      - alertname: HeadwaterNoNodeForKind
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: high}
            exp_annotations:
              summary: Agents wait, and no running node has their kind.
              runbook: docs/monitoring.md#nonodeforkind
