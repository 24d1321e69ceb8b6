# Prometheus alerting rules. Include them with `rule_files: [alerts.yml]`. docs/metrics.md describes each metric.
# The label `cluster` is optional. It separates several clusters in one Prometheus.
groups:
  - name: gossiper
    rules:
      - alert: MemberDown
        expr: max by (cluster) (gossiper_members{liveness="down"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} members are down"
          description: "Run nodetool status to list them, and nodetool why HOST:PORT to diagnose one."
      - alert: NoMemberReports
        # The other alerts resolve when the last member dies. With several clusters, use one absent() for each.
        expr: absent(gossiper_members)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No member reports metrics"
          description: "All members are down or drained, or Prometheus cannot reach them. Check its list of targets."
      - alert: NodeIsCutOff
        expr: sum by (cluster, instance) (gossiper_members{liveness="alive"}) < 0.5 * sum by (cluster, instance) (gossiper_members)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} considers fewer than half of the members alive"
          description: "It is probably partitioned. Compare the output of nodetool status on this node and on another."
      - alert: NodeIsStalling
        expr: increase(gossiper_local_pauses_total[10m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has stalled repeatedly"
          description: "Stalls can cause healthy members to be marked down. Check the machine's CPU and memory."
      - alert: NodeIsOverloaded
        expr: avg_over_time(gossiper_local_health_score[5m]) >= 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is overloaded"
          description: "Its timers fire late, so it gossips less and detects failures more slowly. Check its CPU load and limit."
      - alert: GenerationNotWritten
        expr: increase(gossiper_generations_not_persisted_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its data directory"
          description: "Free some disk space. Otherwise the node may fail to rejoin after its next restart."
      - alert: InternalError
        expr: increase(gossiper_internal_errors_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} encountered an internal error"
          description: "The node keeps running. Please report the traceback in its log as a bug."
  - name: jobs
    rules:
      - alert: GossiperJobOverdue
        # The retries of a period have started long before five minutes have passed.
        expr: max by (cluster, role) (gossiper_job_overdue_seconds) > 300
        # A member that has just started knows only old runs.
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The job {{ $labels.role }} is overdue by {{ $value | humanizeDuration }}"
          description: "Run nodetool jobs to see its leader and its last outcome, and then read that leader's log. If you have deleted the job, silence this alert for three days."
  - name: replicator
    rules:
      - alert: ReplicasStayApart
        # The second part covers members whose automatic repairs are off.
        expr: |
          max by (cluster, keyspace) (antientropy_replicator_repair_failing) > 0
          or sum by (cluster, keyspace) (increase(antientropy_missed_pushes_total[3m])) > 0
        # A repair that a rollout has interrupted is repeated within minutes.
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The stores of the keyspace {{ $labels.keyspace }} cannot be kept equal"
          description: "Run nodetool repair, which names the store or the rows that fail. If a crashed store will not return, run nodetool removenode."
      - alert: StoreCannotBeFilled
        # A restart resets the gauge, and would reset `for` too. This rule instead requires a failure now, one at least
        # 15 minutes ago, and two in between. Six minutes outlast the longest delay of Kubernetes before a restart.
        expr: |
          max_over_time((
            max by (cluster, keyspace) (antientropy_replicator_copy_failing) > 0
            and on (cluster, keyspace) max_over_time(antientropy_replicator_copy_failing[6m] offset 3m) > 0
            and on (cluster, keyspace) max_over_time(antientropy_replicator_copy_failing[6m] offset 9m) > 0
            and on (cluster, keyspace) max_over_time(antientropy_replicator_copy_failing[6m] offset 15m) > 0
          )[6m:15s])
        labels: { severity: warning }
        annotations:
          summary: "A store of the keyspace {{ $labels.keyspace }} has failed to copy the rows for 15 minutes"
          description: "Run nodetool status to find the store, and read its log. Keep the old stores running, because they may have the only copy of some rows."
  - name: repair
    rules:
      - alert: StrayRowsStay
        # The next hourly repair normally drops them.
        expr: antientropy_stray_rows > 0
        for: 90m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} rows of the keyspace {{ $labels.keyspace }} that it does not own"
          description: "Run nodetool repair, which names the owner that does not take the rows. A store without drop keeps them."
      - alert: RepairsArePaused
        # A pause outlasts restarts, so nothing else ends one that was forgotten.
        expr: max by (cluster) (antientropy_repairs_paused) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Automatic repairs have been paused for more than an hour"
          description: "Replicas that miss writes stay behind. Run nodetool repair_admin schedule resume, or silence this alert for the length of the pause."
  - name: sharding
    rules:
      - alert: QuorumIsLost
        expr: max by (cluster) (kvstore_partitions_unavailable) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have no quorum, so their requests fail"
          description: "Run nodetool status, and start or reconnect the nodes that it shows as down."
      - alert: PartitionsLackACopy
        # Some copy is missing throughout a rolling restart, so the first part times each node that is down separately.
        expr: |
          max by (cluster) (kvstore_partitions_underreplicated)
            * on (cluster) group_right() max by (cluster, endpoint, exported_endpoint) (kvstore_node_down) > 0
          or on (cluster) max by (cluster) (kvstore_partitions_underreplicated) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have fewer live copies than the replication factor"
          description: "Run nodetool status. Start or remove the nodes that are down, or follow the handoff with nodetool netstats."
      - alert: HandoffIsBlocked
        expr: kvstore_handoff_blocked > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The handoff of {{ $labels.instance }} cannot finish"
          description: "Run nodetool netstats on that node to see what it is waiting for. After a failure, this alert lasts until the next attempt has ended."
      - alert: PartitionsAreLost
        expr: max by (cluster) (kvstore_partitions_lost) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have no replica left"
          description: "Restore a store that has them, or accept the loss with nodetool recreate."
  - name: kvstore
    rules:
      - alert: KvstoreNodeIsDown
        # MemberDown ignores a node that has announced its stop, but that node still owns data.
        # The Prometheus Operator sets its own label endpoint, and ours then becomes exported_endpoint.
        expr: max by (cluster, endpoint, exported_endpoint) (kvstore_node_down) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The kvstore node {{ or $labels.exported_endpoint $labels.endpoint }} is stopped, drained or unreachable"
          description: "Restart it. If it will not return, run nodetool removenode."
      - alert: NoKvstoreNodeReports
        # A member without a store, such as gossiper run, keeps NoMemberReports silent.
        expr: |
          count by (cluster) (last_over_time(kvstore_partitions_owned[1d]))
          unless count by (cluster) (kvstore_partitions_owned)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No kvstore node reports metrics"
          description: "Restart the nodes. If you have retired the store, silence this alert for a day."
      - alert: RequestsFail
        # A node that is stopping sends its clients to another. A client may also end a scan on purpose.
        expr: |
          sum by (cluster, operation) (rate(kvstore_request_errors_total{operation!="scan", reason!~"invalid_request|stopping"}[2m]))
          > 0.05 * sum by (cluster, operation) (rate(kvstore_request_seconds_count[2m]))
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "More than 5% of the {{ $labels.operation }} requests fail"
          description: "The label reason of kvstore_request_errors_total has the cause. Run nodetool status."
      - alert: RepairIsLate
        expr: antientropy_ranges_stalled > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges of {{ $labels.instance }} were not repaired in time"
          description: "Run nodetool repair_admin schedule to see why. Tombstones are kept until the ranges are repaired."
      - alert: DiskWritesFail
        expr: increase(kvstore_commit_failures_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write rows to disk"
          description: "Check whether the disk is full or has failed."
