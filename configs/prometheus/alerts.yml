# Alert rules. Validate with: promtool check rules configs/prometheus/alerts.yml
#
# Severity "page": users are affected now or within minutes. Severity "ticket": act within days.
# Leader-only series are aggregated over all nodes, so the rules keep working after an election.
# A rule that reads `hold` fires for what `shardctl cluster check` prints.
#
# The rules with subqueries outlast a lull, a missed scrape and an election, which would reset `for`.
# Such a rule fires once its fault was seen in over 60 of the last 80 steps: with [20m:15s], in 15 of
# the last 20 minutes. It ends when the fault has been absent for the range of `last_over_time`. If you
# rename one, also rename it in its `ALERTS` selector. tests/metrics/rule_text.py generates them.
#
# A rate stays high for its whole window after a fault. So that a repaired fault fires nothing, `for`
# is longer than the window, or the rule also needs an error in the last minute. (`irate` stands in
# for that minute where Prometheus scrapes only once in it.)
#
# The labels `job` and `cluster` identify a cluster: give each its own job, or its own `cluster`
# target label. A target counts as a node for a day after it last served a node's metrics, and always
# if its job name ends in "shard-coordinator".

groups:
  - name: shard-coordinator nodes
    rules:
      - alert: ShardCoordinatorNoLeader
        expr: (group by (job, cluster) (last_over_time(shard_coordinator_raft_is_leader[1d])) unless max by (job, cluster) (shard_coordinator_raft_is_leader) == 1) or absent_over_time(shard_coordinator_raft_is_leader[1d])
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The cluster has no leader. Executors stop their shards when their leases expire."
          runbook: docs/runbook.md#shardcoordinatornoleader
      - alert: ShardCoordinatorNodeDown
        expr: up{job=~".*shard-coordinator"} == 0 or (up == 0 and on (job, cluster, instance) last_over_time(shard_coordinator_build_info[1d]))
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/runbook.md#shardcoordinatornodedown
      - alert: ShardCoordinatorQuorumAtRisk
        expr: count by (job, cluster) (shard_coordinator_raft_has_quorum == 1) <= floor(max by (job, cluster) (shard_coordinator_raft_members) / 2) + 1 < max by (job, cluster) (shard_coordinator_raft_members)
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "One more node failure will stop the cluster."
          runbook: docs/runbook.md#shardcoordinatorquorumatrisk
      - alert: ShardCoordinatorLeaderFlapping
        expr: sum by (job, cluster) (increase(shard_coordinator_raft_leader_changes_total[15m])) > 3
        labels: { severity: ticket }
        annotations:
          summary: "The leader changed {{ $value | humanize }} times in 15 minutes."
          runbook: docs/runbook.md#shardcoordinatorleaderflapping
      - alert: ShardCoordinatorPeerUnlinked
        # Waits 5 min.
        expr: |-
          (shard_coordinator_raft_peers_connected < shard_coordinator_raft_members - 1)
            and (count_over_time((shard_coordinator_raft_peers_connected < shard_coordinator_raft_members - 1)[400s:5s]) > 60)
          or last_over_time((shard_coordinator_raft_peers_connected < shard_coordinator_raft_members - 1)[5m:5s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorPeerUnlinked",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is disconnected from another node."
          runbook: docs/runbook.md#shardcoordinatorpeerunlinked
      - alert: ShardCoordinatorNodeBehind
        # Waits 1 min.
        expr: |-
          (shard_coordinator_raft_leader_contact_seconds > 10)
            and (count_over_time((shard_coordinator_raft_leader_contact_seconds > 10)[80s:1s]) > 60)
          or last_over_time((shard_coordinator_raft_leader_contact_seconds > 10)[5m:5s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorNodeBehind",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has had no contact with the leader for {{ $value | humanizeDuration }}. Its local reads are stale."
          runbook: docs/runbook.md#shardcoordinatornodebehind
      - alert: ShardCoordinatorQuarantined
        # Waits 2 min.
        expr: |-
          (shard_coordinator_raft_is_quarantined == 1)
            and (count_over_time((shard_coordinator_raft_is_quarantined == 1)[160s:2s]) > 60)
          or last_over_time((shard_coordinator_raft_is_quarantined == 1)[5m:5s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorQuarantined",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} restarted without its state and has not rejoined."
          runbook: docs/runbook.md#shardcoordinatorquarantined
      - alert: ShardCoordinatorDiskFault
        # Waits 1 min.
        expr: |-
          (shard_coordinator_raft_disk_fault == 1)
            and (count_over_time((shard_coordinator_raft_disk_fault == 1)[80s:1s]) > 60)
          or last_over_time((shard_coordinator_raft_disk_fault == 1)[90s:1s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorDiskFault",alertstate="firing"}
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot write its journal, or the journal is missing."
          runbook: docs/runbook.md#shardcoordinatordiskfault
      - alert: ShardCoordinatorDiverged
        # Waits 1 min.
        expr: |-
          ((shard_coordinator_state_has_diverged == 1 or shard_coordinator_state_is_outvoted == 1) * 1)
            and (count_over_time(((shard_coordinator_state_has_diverged == 1 or shard_coordinator_state_is_outvoted == 1) * 1)[80s:1s]) > 60)
          or last_over_time(((shard_coordinator_state_has_diverged == 1 or shard_coordinator_state_is_outvoted == 1) * 1)[90s:1s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorDiverged",alertstate="firing"}
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} and another node have different states. They may name different owners."
          runbook: docs/runbook.md#shardcoordinatordiverged
      - alert: ShardCoordinatorCertificateEnds
        # Waits 10 min.
        expr: |-
          ((shard_coordinator_raft_certificate_left_seconds < 7 * 86400 or shard_coordinator_api_certificate_left_seconds < 7 * 86400) * 1)
            and (count_over_time(((shard_coordinator_raft_certificate_left_seconds < 7 * 86400 or shard_coordinator_api_certificate_left_seconds < 7 * 86400) * 1)[800s:10s]) > 60)
          or last_over_time(((shard_coordinator_raft_certificate_left_seconds < 7 * 86400 or shard_coordinator_api_certificate_left_seconds < 7 * 86400) * 1)[5m:5s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorCertificateEnds",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/runbook.md#shardcoordinatorcertificateends
      - alert: ShardCoordinatorLoopLate
        expr: histogram_quantile(0.99, rate(shard_coordinator_loop_lag_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Event loop lag on {{ $labels.instance }} is {{ $value | humanizeDuration }} (p99). A 0.5 s stall can cause an election."
          runbook: docs/runbook.md#shardcoordinatorlooplate
      - alert: ShardCoordinatorCpuHeadroomLow
        # Any node can become the leader, so the lowest limit counts.
        expr: >-
          max by (job, cluster) (rate(process_cpu_seconds_total[5m]) and on (job, cluster, instance) last_over_time(shard_coordinator_cpu_limit_cores[2m]))
          / min by (job, cluster) (last_over_time(shard_coordinator_cpu_limit_cores[2m])) > 0.7
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The busiest node needs {{ $value | humanizePercentage }} of a node's CPU limit. Losing the leader could end every lease."
          runbook: docs/runbook.md#shardcoordinatorcpuheadroomlow
      - alert: ShardCoordinatorDiskSlow
        expr: histogram_quantile(0.99, rate(shard_coordinator_raft_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync the journal (p99)."
          runbook: docs/runbook.md#shardcoordinatordiskslow
      - alert: ShardCoordinatorCommitsSlow
        expr: histogram_quantile(0.99, rate(shard_coordinator_raft_commit_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }} (p99)."
          runbook: docs/runbook.md#shardcoordinatorcommitsslow
      - alert: ShardCoordinatorNearLimit
        # Waits 5 min.
        expr: |-
          (shard_coordinator_watch_waiters / shard_coordinator_watch_waiters_max > 0.8 or shard_coordinator_http_connections / shard_coordinator_http_connections_max > 0.8 or (process_open_fds / process_max_fds > 0.8 and on (job, cluster, instance) shard_coordinator_build_info))
            and (count_over_time((shard_coordinator_watch_waiters / shard_coordinator_watch_waiters_max > 0.8 or shard_coordinator_http_connections / shard_coordinator_http_connections_max > 0.8 or (process_open_fds / process_max_fds > 0.8 and on (job, cluster, instance) shard_coordinator_build_info))[400s:5s]) > 60)
          or last_over_time((shard_coordinator_watch_waiters / shard_coordinator_watch_waiters_max > 0.8 or shard_coordinator_http_connections / shard_coordinator_http_connections_max > 0.8 or (process_open_fds / process_max_fds > 0.8 and on (job, cluster, instance) shard_coordinator_build_info))[5m:5s])
            and on (job, cluster, instance) ALERTS{alertname="ShardCoordinatorNearLimit",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is at {{ $value | humanizePercentage }} of its connection, long poll or open file limit."
          runbook: docs/runbook.md#shardcoordinatornearlimit
      - alert: ShardCoordinatorRequestsFailing
        # A 503 is an ordinary response to a load balancer's check, and for a shard without an owner.
        expr: >-
          sum by (job, cluster, instance) (
            rate(shard_coordinator_http_requests_total{code=~"5..",route!~"/leader|/readyz"}[5m])
            unless last_over_time(shard_coordinator_http_requests_total{code="503",route=~".*/owner"}[5m])
          ) / sum by (job, cluster, instance) (rate(shard_coordinator_http_requests_total{route!~"/leader|/readyz"}[5m])) > 0.02
          and sum by (job, cluster, instance) (
            (
              rate(shard_coordinator_http_requests_total{code=~"5..",route!~"/leader|/readyz"}[1m])
              or irate(shard_coordinator_http_requests_total{code=~"5..",route!~"/leader|/readyz"}[2m])
            ) unless last_over_time(shard_coordinator_http_requests_total{code="503",route=~".*/owner"}[5m])
          ) > 0
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.instance }} return 5xx."
          runbook: docs/runbook.md#shardcoordinatorrequestsfailing
      - alert: ShardCoordinatorHeartbeatsRefused
        expr: sum by (job, cluster) (rate(shard_coordinator_heartbeats_total{outcome!="ok"}[5m])) / sum by (job, cluster) (rate(shard_coordinator_heartbeats_total[5m])) > 0.05
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of heartbeats are rejected."
          runbook: docs/runbook.md#shardcoordinatorheartbeatsrefused
      - alert: ShardCoordinatorTurnedAway
        expr: sum by (job, cluster, reason) (rate(shard_coordinator_http_turned_away_total[5m])) > 0.5
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} requests per second are rejected: {{ $labels.reason }}."
          runbook: docs/runbook.md#shardcoordinatorturnedaway
      - alert: ShardCoordinatorErrorsLogged
        expr: sum by (job, cluster, instance) (increase(shard_coordinator_log_lines_total{level=~"error|critical"}[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} logged {{ $value | humanize }} errors in 15 minutes."
          runbook: docs/runbook.md#shardcoordinatorerrorslogged
      - alert: ShardCoordinatorVersionsMixed
        expr: count by (job, cluster) (count by (job, cluster, version) (last_over_time(shard_coordinator_build_info[2m]))) > 1
        for: 2h
        labels: { severity: ticket }
        annotations:
          summary: "Nodes have run different versions for 2 hours. Finish or roll back the upgrade."
          runbook: docs/runbook.md#shardcoordinatorversionsmixed
      - alert: ShardCoordinatorSeriesLeftOut
        # Waits 15 min.
        expr: |-
          (max by (job, cluster) (shard_coordinator_namespaces_unlisted) > 0 or max by (job, cluster, namespace) (shard_coordinator_executors_unlisted) > 0)
            and (count_over_time((max by (job, cluster) (shard_coordinator_namespaces_unlisted) > 0 or max by (job, cluster, namespace) (shard_coordinator_executors_unlisted) > 0)[20m:15s]) > 60)
          or last_over_time((max by (job, cluster) (shard_coordinator_namespaces_unlisted) > 0 or max by (job, cluster, namespace) (shard_coordinator_executors_unlisted) > 0)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorSeriesLeftOut",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} namespaces or executors exceed the series limit and have no metrics."
          runbook: docs/runbook.md#shardcoordinatorseriesleftout

  - name: shard-coordinator shards
    rules:
      - alert: ShardCoordinatorDoubleOwned
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_shards_double_owned) > 0)[90s:1s])
        labels: { severity: page }
        annotations:
          summary: "Two live executors in {{ $labels.namespace }} report holding the same shard."
          runbook: docs/runbook.md#shardcoordinatordoubleowned
      - alert: ShardCoordinatorStopFailed
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="stop_failed"}) == 1 or sum by (job, cluster, namespace) (increase(shard_coordinator_stops_failed_total[15m])) > 0)[90s:1s])
        labels: { severity: page }
        annotations:
          summary: "Shards in {{ $labels.namespace }} stopped without a complete save, so state may be lost."
          runbook: docs/runbook.md#shardcoordinatorstopfailed
      - alert: ShardCoordinatorHeldAstray
        # Waits 2 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="stray"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="stray"}) == 1)[160s:2s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="stray"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorHeldAstray",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "An executor in {{ $labels.namespace }} is running a shard that it does not own."
          runbook: docs/runbook.md#shardcoordinatorheldastray
      - alert: ShardCoordinatorUnassigned
        # Waits 1 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="unassigned"} unless shard_coordinator_hold_affects_few == 1) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="unassigned"}) == 1)[80s:1s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="unassigned"} unless shard_coordinator_hold_affects_few == 1) == 1)[90s:1s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorUnassigned",alertstate="firing"}
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="unassigned"} unless shard_coordinator_hold_affects_few == 1) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorUnassigned",alertstate="firing"}
            and on (job, cluster) changes(shard_coordinator_raft_term[5m]) > 0
        labels: { severity: page }
        annotations:
          summary: "Shards in {{ $labels.namespace }} have no owner. `shardctl cluster check` says why."
          runbook: docs/runbook.md#shardcoordinatorunassigned
      - alert: ShardCoordinatorImportUnmatched
        # Waits 1 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="import_unmatched"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="import_unmatched"}) == 1)[80s:1s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="import_unmatched"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorImportUnmatched",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Executors in {{ $labels.namespace }} may have wrong names: they have no imported shard, while imported shards wait for other names."
          runbook: docs/runbook.md#shardcoordinatorimportunmatched
      - alert: ShardCoordinatorShardsFailing
        # Waits 1 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="failing"} unless shard_coordinator_hold_affects_few == 1) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="failing"}) == 1)[80s:1s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="failing"} unless shard_coordinator_hold_affects_few == 1) == 1)[90s:1s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorShardsFailing",alertstate="firing"}
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="failing"} unless shard_coordinator_hold_affects_few == 1) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorShardsFailing",alertstate="firing"}
            and on (job, cluster) changes(shard_coordinator_raft_term[5m]) > 0
        labels: { severity: page }
        annotations:
          summary: "Tasks or jobs in {{ $labels.namespace }} keep failing. `shardctl -n {{ $labels.namespace }} shard list --health failing` shows their errors."
          runbook: docs/runbook.md#shardcoordinatorshardsfailing
      - alert: ShardCoordinatorJobsFailing
        # Waits 5 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="jobs_failing"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="jobs_failing"}) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="jobs_failing"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorJobsFailing",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "A scheduled job in {{ $labels.namespace }} keeps failing for a few shards. `shardctl cluster check` names it."
          runbook: docs/runbook.md#shardcoordinatorjobsfailing
      - alert: ShardCoordinatorWorkRunsLong
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="long_job"}) == 1)[5m:5s])
        labels: { severity: ticket }
        annotations:
          summary: "A job or a block in {{ $labels.namespace }} has run for over 15 minutes, and may hang."
          runbook: docs/runbook.md#shardcoordinatorworkrunslong
      - alert: ShardCoordinatorStartSlow
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="slow_start"}) == 1)[5m:5s])
        labels: { severity: ticket }
        annotations:
          summary: "A shard in {{ $labels.namespace }} has been starting for over 5 minutes."
          runbook: docs/runbook.md#shardcoordinatorstartslow
      - alert: ShardCoordinatorJobsLate
        # Waits 5 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="jobs_late"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="jobs_late"}) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="jobs_late"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorJobsLate",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Scheduled jobs in {{ $labels.namespace }} are over 5 minutes late."
          runbook: docs/runbook.md#shardcoordinatorjobslate
      - alert: ShardCoordinatorWakesLate
        # Waits 5 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="wakes_late"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="wakes_late"}) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="wakes_late"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorWakesLate",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Sleeping keys in {{ $labels.namespace }} are over 5 minutes late."
          runbook: docs/runbook.md#shardcoordinatorwakeslate
      - alert: ShardCoordinatorMessagesOverdue
        # Waits 5 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="messages_overdue"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="messages_overdue"}) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="messages_overdue"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorMessagesOverdue",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Messages or timers of {{ $labels.namespace }} are over 5 minutes late."
          runbook: docs/runbook.md#shardcoordinatormessagesoverdue
      - alert: ShardCoordinatorMessagesDead
        # Waits 1 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="messages_dead"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="messages_dead"}) == 1)[80s:1s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="messages_dead"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorMessagesDead",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Messages or timers of {{ $labels.namespace }} have failed for good."
          runbook: docs/runbook.md#shardcoordinatormessagesdead
      - alert: ShardCoordinatorExecutorWarning
        # Waits 5 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="executor_warning"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="executor_warning"}) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="executor_warning"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorExecutorWarning",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "An executor in {{ $labels.namespace }} reports a problem. `shardctl cluster check` quotes it."
          runbook: docs/runbook.md#shardcoordinatorexecutorwarning
      - alert: ShardCoordinatorMassFailure
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_mass_failure) == 1)[90s:1s])
        labels: { severity: page }
        annotations:
          summary: "Many executors in {{ $labels.namespace }} are unresponsive, and failover is held. Run `shardctl cluster check`."
          runbook: docs/runbook.md#shardcoordinatormassfailure
      - alert: ShardCoordinatorExecutorsLost
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="executors_lost"}) == 1)[5m:5s])
        labels: { severity: ticket }
        annotations:
          summary: "Executors in {{ $labels.namespace }} keep crashing or losing their leases. `shardctl cluster check` names them."
          runbook: docs/runbook.md#shardcoordinatorexecutorslost
      - alert: ShardCoordinatorHeartbeatsLate
        # Waits 2 min.
        expr: |-
          (min by (job, cluster, namespace) (shard_coordinator_lease_left_min_ratio) < 0.4)
            and (count_over_time((min by (job, cluster, namespace) (shard_coordinator_lease_left_min_ratio) < 0.4)[160s:2s]) > 60)
          or last_over_time((min by (job, cluster, namespace) (shard_coordinator_lease_left_min_ratio) < 0.4)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorHeartbeatsLate",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "An executor in {{ $labels.namespace }} has less than 40% of its lease left."
          runbook: docs/runbook.md#shardcoordinatorheartbeatslate
      - alert: ShardCoordinatorHandoffStuck
        expr: |-
          last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="handoff_stuck"}) == 1)[5m:5s])
        labels: { severity: ticket }
        annotations:
          summary: "A handoff in {{ $labels.namespace }} is stuck. `shardctl -n {{ $labels.namespace }} shard list --state releasing` shows it."
          runbook: docs/runbook.md#shardcoordinatorhandoffstuck
      - alert: ShardCoordinatorPoison
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="parked"}) == 1 or max by (job, cluster, namespace) (shard_coordinator_hold_affects_few) == 1)
            and (max by (job, cluster, namespace) (shard_coordinator_hold{kind="parked"}) == 1 or count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold_affects_few) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="parked"}) == 1 or max by (job, cluster, namespace) (shard_coordinator_hold_affects_few) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorPoison",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Some shards in {{ $labels.namespace }} keep failing while others work, and are retried. `shardctl -n {{ $labels.namespace }} shard list --health failing` shows their errors."
          runbook: docs/runbook.md#shardcoordinatorpoison
      - alert: ShardCoordinatorDrainLeftOver
        expr: max by (job, cluster, namespace) (last_over_time(shard_coordinator_drains[2m])) > 0
        for: 24h
        labels: { severity: ticket }
        annotations:
          summary: "A drain in {{ $labels.namespace }} has been in effect for 24 hours."
          runbook: docs/runbook.md#shardcoordinatordrainleftover

  - name: shard-coordinator web workers
    rules:
      - alert: ShardCoordinatorWorkersUnreachable
        expr: |-
          last_over_time((max by (job, cluster, namespace, host, addresses, from_hosts) (shard_coordinator_workers_unreachable) > 0)[90s:1s])
        labels: { severity: page }
        annotations:
          summary: "Workers of {{ $labels.namespace }} on {{ $labels.from_hosts }} cannot connect to {{ $labels.host }} at {{ $labels.addresses }}, although its workers are running. Allow TCP to these addresses in the firewalls at both ends, inbound and outbound, and check the routes. Workers that were cut off return by themselves."
          runbook: docs/runbook.md#shardcoordinatorworkersunreachable
      - alert: ShardCoordinatorWorkerRequestsFailing
        expr: >-
          sum by (job, cluster, namespace, cause) (rate(shard_coordinator_worker_errors_total{cause!~"invalid_key|not_found"}[5m]))
          / ignoring (cause) group_left sum by (job, cluster, namespace) (rate(shard_coordinator_worker_requests_total[5m])) > 0.01
          and sum by (job, cluster, namespace, cause) (
            rate(shard_coordinator_worker_errors_total[1m]) or irate(shard_coordinator_worker_errors_total[2m])
          ) > 0
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of keyed requests in {{ $labels.namespace }} fail in the middleware: {{ $labels.cause }}. `shardctl -n {{ $labels.namespace }} executor list -o wide` shows the workers."
          runbook: docs/runbook.md#shardcoordinatorworkerrequestsfailing
      - alert: ShardCoordinatorStoreFailing
        # Waits 1 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="store_failing"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="store_failing"}) == 1)[80s:1s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="store_failing"}) == 1)[90s:1s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorStoreFailing",alertstate="firing"}
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="store_failing"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorStoreFailing",alertstate="firing"}
            and on (job, cluster) changes(shard_coordinator_raft_term[5m]) > 0
        labels: { severity: page }
        annotations:
          summary: "Workers in {{ $labels.namespace }} cannot use their database. `shardctl cluster check` names them and the error."
          runbook: docs/runbook.md#shardcoordinatorstorefailing
      - alert: ShardCoordinatorExecutorUnhealthy
        # Waits 1 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="unhealthy"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="unhealthy"}) == 1)[80s:1s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="unhealthy"}) == 1)[90s:1s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorExecutorUnhealthy",alertstate="firing"}
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="unhealthy"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorExecutorUnhealthy",alertstate="firing"}
            and on (job, cluster) changes(shard_coordinator_raft_term[5m]) > 0
        labels: { severity: page }
        annotations:
          # The name and the error are not labels of the alert, or each change would page again.
          summary: >-
            Executors in {{ $labels.namespace }} fail their own health check
            {{- with printf "shard_coordinator_unhealthy_longest_seconds{job=%q,cluster=%q,namespace=%q}" $labels.job $labels.cluster $labels.namespace | query }}
            {{- with first . }}, such as {{ .Labels.executor }} ({{ .Labels.error }}){{ end }}{{ end }}.
            `shardctl executor list` shows each one's error.
          runbook: docs/runbook.md#shardcoordinatorexecutorunhealthy
      - alert: ShardCoordinatorChangesUnsaved
        expr: |-
          last_over_time((max by (job, cluster, namespace, executor) (shard_coordinator_worker_unsaved_seconds) >= 60)[90s:1s])
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.executor }} in {{ $labels.namespace }} has had an unsaved change for {{ $value | humanizeDuration }}. Repair its database. Do not restart it first, or the change is lost."
          runbook: docs/runbook.md#shardcoordinatorchangesunsaved

  - name: shard-coordinator balance
    rules:
      - alert: ShardCoordinatorStartsFailing
        # Waits 5 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="starts_failing"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="starts_failing"}) == 1)[400s:5s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="starts_failing"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorStartsFailing",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Shards in {{ $labels.namespace }} fail to start, and balancing is stopped."
          runbook: docs/runbook.md#shardcoordinatorstartsfailing
      - alert: ShardCoordinatorExecutorBackedOff
        # Waits 10 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="backed_off"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="backed_off"}) == 1)[800s:10s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="backed_off"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorExecutorBackedOff",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "An executor in {{ $labels.namespace }} receives no shards after failed starts, failing tasks or crashes."
          runbook: docs/runbook.md#shardcoordinatorexecutorbackedoff
      - alert: ShardCoordinatorShardsWaiting
        # Waits 2 min.
        expr: |-
          (max by (job, cluster, namespace, reason) (shard_coordinator_shards_waiting) > 0)
            and (count_over_time((max by (job, cluster, namespace, reason) (shard_coordinator_shards_waiting) > 0)[160s:2s]) > 60)
          or last_over_time((max by (job, cluster, namespace, reason) (shard_coordinator_shards_waiting) > 0)[5m:5s])
            and on (job, cluster, namespace, reason) ALERTS{alertname="ShardCoordinatorShardsWaiting",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} shards in {{ $labels.namespace }} fit on no executor ({{ $labels.reason }})."
          runbook: docs/runbook.md#shardcoordinatorshardswaiting
      - alert: ShardCoordinatorShardsMisplaced
        # Waits 15 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="misplaced"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="misplaced"}) == 1)[20m:15s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="misplaced"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorShardsMisplaced",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Shards in {{ $labels.namespace }} run outside their pool or above a ceiling."
          runbook: docs/runbook.md#shardcoordinatorshardsmisplaced
      - alert: ShardCoordinatorBalanceSkipped
        # Waits 15 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="skipped"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="skipped"}) == 1)[20m:15s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="skipped"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorBalanceSkipped",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Balancing of {{ $labels.namespace }} has been skipped for 15 minutes."
          runbook: docs/runbook.md#shardcoordinatorbalanceskipped
      - alert: ShardCoordinatorBlockedByFloor
        # Waits 15 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_balance_blocked{reason="floor"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_balance_blocked{reason="floor"}) == 1)[20m:15s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_balance_blocked{reason="floor"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorBlockedByFloor",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "The hottest executor in {{ $labels.namespace }} has a shard that would make any other executor as hot. More executors of the same size will not relieve it."
          runbook: docs/runbook.md#shardcoordinatorblockedbyfloor
      - alert: ShardCoordinatorBlocked
        # Waits 30 min.
        expr: |-
          (max by (job, cluster, namespace, reason) (shard_coordinator_balance_blocked{reason=~"pinned|no_target|stale_data|ceiling"}) == 1)
            and (count_over_time((max by (job, cluster, namespace, reason) (shard_coordinator_balance_blocked{reason=~"pinned|no_target|stale_data|ceiling"}) == 1)[40m:30s]) > 60)
          or last_over_time((max by (job, cluster, namespace, reason) (shard_coordinator_balance_blocked{reason=~"pinned|no_target|stale_data|ceiling"}) == 1)[5m:5s])
            and on (job, cluster, namespace, reason) ALERTS{alertname="ShardCoordinatorBlocked",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "No move can relieve the hottest executor in {{ $labels.namespace }}: {{ $labels.reason }}."
          runbook: docs/runbook.md#shardcoordinatorblocked
      - alert: ShardCoordinatorCapacityShort
        # Waits 15 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="capacity"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="capacity"}) == 1)[20m:15s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="capacity"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorCapacityShort",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.namespace }} needs more executors to stay under its high mark and ceilings. `shardctl -n {{ $labels.namespace }} balance capacity` says how many."
          runbook: docs/runbook.md#shardcoordinatorcapacityshort
      - alert: ShardCoordinatorExecutorsSaturated
        # Waits 15 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_hold{kind="saturated"}) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="saturated"}) == 1)[20m:15s]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_hold{kind="saturated"}) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorExecutorsSaturated",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "Executors in {{ $labels.namespace }} are saturated. Demand may exceed the reported load."
          runbook: docs/runbook.md#shardcoordinatorexecutorssaturated
      - alert: ShardCoordinatorUneven
        # Waits 120 min.
        expr: |-
          (max by (job, cluster, namespace) (shard_coordinator_fleet_spread_gap_ratio) > 0.3 unless max by (job, cluster, namespace) (shard_coordinator_balance_paused) == 1)
            and (count_over_time((max by (job, cluster, namespace) (shard_coordinator_fleet_spread_gap_ratio) > 0.3 unless max by (job, cluster, namespace) (shard_coordinator_balance_paused) == 1)[160m:2m]) > 60)
          or last_over_time((max by (job, cluster, namespace) (shard_coordinator_fleet_spread_gap_ratio) > 0.3 unless max by (job, cluster, namespace) (shard_coordinator_balance_paused) == 1)[5m:5s])
            and on (job, cluster, namespace) ALERTS{alertname="ShardCoordinatorUneven",alertstate="firing"}
        labels: { severity: ticket }
        annotations:
          summary: "The load spread in {{ $labels.namespace }} exceeds the best possible by {{ $value | humanizePercentage }} of the mean load."
          runbook: docs/runbook.md#shardcoordinatoruneven
      - alert: ShardCoordinatorPauseLeftOver
        expr: max by (job, cluster, namespace) (last_over_time(shard_coordinator_balance_paused[2m])) == 1
        for: 8h
        labels: { severity: ticket }
        annotations:
          summary: "Balancing of {{ $labels.namespace }} has been paused for 8 hours."
          runbook: docs/runbook.md#shardcoordinatorpauseleftover
      - alert: ShardCoordinatorPlanOverrun
        expr: histogram_quantile(0.95, sum by (job, cluster, namespace, le) (rate(shard_coordinator_plan_seconds_bucket[15m]))) > 5
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Balancing passes in {{ $labels.namespace }} take over 5 s (p95)."
          runbook: docs/runbook.md#shardcoordinatorplanoverrun
