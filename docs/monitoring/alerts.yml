# Rules for Prometheus. Include them with `rule_files: [alerts.yml]`; docs/metrics.md says what each metric means.
groups:
  - name: gossiper
    rules:
      - alert: MemberDown
        expr: max(gossiper_members{liveness="down"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} members are down"
          description: "nodetool status names them, and nodetool why HOST:PORT says why and what to do."
      - alert: NodeIsCutOff
        expr: sum by (instance) (gossiper_members{liveness="alive"}) < 0.5 * sum by (instance) (gossiper_members)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} sees less than half of the cluster"
          description: "Most likely its network is broken: compare nodetool status there and on another node."
      - alert: NodeStandsStill
        expr: increase(gossiper_local_pauses_total[10m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} stood still again and again"
          description: "Its machine has too little CPU or memory; then members look down that are not."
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
          summary: "{{ $labels.instance }} cannot write its data directory"
          description: "Make room on the disk, or it cannot come back after the next restart."
      - alert: InternalError
        expr: increase(gossiper_internal_errors_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} met a defect in gossiper"
          description: "It goes on. Please report the traceback in its log."
      - alert: TlsIsOptional
        expr: gossiper_tls_optional > 0 or antientropy_tls_optional > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} accepts peers and clients without a certificate"
          description: "Finish the migration to TLS: remove tls_optional and restart. nodetool status lists the nodes."
  - name: sharding
    rules:
      - alert: HandoffIsBlocked
        expr: antientropy_handoff_blocked > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The handoff of {{ $labels.instance }} cannot finish"
          description: "nodetool netstats on that node shows what it is waiting for."
      - alert: PartitionsAreLost
        expr: max(antientropy_partitions_lost) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have no replica left"
          description: "Restore a store that has them, or accept the loss with nodetool recreate."
  - name: kvstore
    rules:
      - alert: RepairIsLate
        expr: antientropy_ranges_stalled > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ranges of {{ $labels.instance }} were not repaired in time"
          description: "nodetool repair_admin schedule says why. Deleted rows are kept until then."
      - alert: DiskRefusesWrites
        expr: increase(kvstore_commit_failures_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} refuses writes"
          description: "Look for a full or broken disk."
