# Prometheus alert rules for tinykv. The scrape job names must contain "tinykv".
# Clusters must differ in the label job, namespace or cluster. Every rule keeps these labels.
# The schedulers of one cluster must share them.
# Only the scheduler leader exports the cluster's metrics, so they end at each failover. Rules that
# wait for an hour or more use max_over_time, so that the gap does not restart the wait.
# See docs/operating/monitoring.md for how to respond to each alert.
groups:
  - name: tinykv
    rules:
      - alert: TinykvKeysUnavailable
        expr: max by (job, namespace, cluster) (tinykv_scheduler_regions_unavailable) > 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} regions cannot serve reads or writes" }
      - alert: TinykvProcessGone
        expr: up{job=~".*tinykv.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Cannot scrape {{ $labels.instance }}" }
      - alert: TinykvTargetsMissing
        # Service discovery drops a pod that has no address, so `up` ends instead of becoming 0.
        expr: max by (job, namespace, cluster) (max_over_time(up{job=~".*tinykv.*"}[1d])) unless on (job, namespace, cluster) up
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "The job {{ $labels.job }} has lost all its targets" }
      - alert: TinykvSchedulerMemberDown
        expr: max by (job, namespace, cluster, address, member) (tinykv_scheduler_member_last_contact_seconds) > 20
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Scheduler {{ $labels.member }} at {{ $labels.address }} does not respond to the leader" }
      - alert: TinykvSchedulerUnreachable
        expr: sum by (job, namespace, cluster) (tinykv_store_condition{condition="scheduler_unreachable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} stores cannot reach a scheduler leader" }
      - alert: TinykvStoreSilent
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_silence_seconds) > 60
        labels: { severity: critical }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has sent no heartbeat for over a minute" }
      - alert: TinykvStoreDown
        expr: max by (job, namespace, cluster) (pd_cluster_status{type="store_down_count"}) > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} stores are down" }
      - alert: TinykvStoreDiskHung
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault="disk_hung"}) > 0
        labels: { severity: critical }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has an fsync that does not return" }
      - alert: TinykvStoreFull
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault="disk_full"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has no space for new data" }
      - alert: TinykvReplicasCorrupt
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault="corrupt"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has corrupt replicas that were not rebuilt" }
      - alert: TinykvReplicasRebuilt
        expr: increase(tinykv_store_rebuilt_replicas_total[1d]) > 0
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has rebuilt corrupt replicas, so its disk may be failing" }
      - alert: TinykvStoreSlow
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault="disk_slow"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has a much slower disk than other stores" }
      - alert: TinykvStoreLimitsWrites
        # Equal disks differ by less. A store drops its limit whenever its compactions catch up.
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_disk_speed_percent > 0) < 85 and max by (job, namespace, cluster, address, store) (max_over_time(tinykv_scheduler_store_limits_writes[2m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} limits writes: its flushes and compactions run at {{ $value }}% of the other replicas' speed" }
      - alert: TinykvStoreBacklogged
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault="backlogged"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} cannot keep up with writes" }
      - alert: TinykvLinkBroken
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault=~"scheduler_link|store_link"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} cannot reach another running node" }
      - alert: TinykvLeadersEvicted
        expr: max by (job, namespace, cluster, address, store) (max_over_time(tinykv_scheduler_store_fault{fault=~"evicted|evicted_manually"}[5m])) > 0
        for: 1h
        labels: { severity: warning }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has had its leaders evicted for an hour" }
      - alert: TinykvSchedulerDiskSlow
        expr: tinykv_scheduler_disk_delay_seconds > 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "A disk write of the scheduler {{ $labels.instance }} has taken {{ $value | humanizeDuration }}" }
      - alert: TinykvRequestsStall
        expr: max by (job, namespace, cluster, problem) (tinykv_scheduler_health_problem{problem=~"leaderless|stalled_.*|.*_probe"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} stores report the problem {{ $labels.problem }}" }
      - alert: TinykvClusterUnhealthy
        expr: min by (job, namespace, cluster) (tinykv_cluster_healthy) == 0
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "The cluster is not healthy" }
      - alert: TinykvStoreOverloaded
        # The heaviest client can change, which must not restart the wait.
        expr: tinykv_admission_shedding > 0 and on (job, namespace, cluster, instance) min_over_time(max by (job, namespace, cluster, instance) (tinykv_admission_shedding)[2m:15s]) > 0
        labels: { severity: warning }
        annotations: { summary: "The store {{ $labels.instance }} is overloaded, and its heaviest client is {{ $labels.client }}" }
      - alert: TinykvOldLocks
        expr: max by (job, namespace, cluster) (tinykv_scheduler_health_problem{problem="old_locks"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Old transactions hold locks on {{ $value }} stores" }
      - alert: TinykvNetworkSlow
        expr: max by (job, namespace, cluster, address, store) (tinykv_scheduler_store_fault{fault="network_slow"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} has a much slower network than other stores" }
      - alert: TinykvSchedulerDiskFull
        expr: tinykv_scheduler_disk_full > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The disk of the scheduler {{ $labels.instance }} is full" }
      - alert: TinykvTooManyConnections
        expr: tinykv_client_connections / tinykv_client_connections_limit > 0.9
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its client connection limit" }
      - alert: TinykvReplicasMissing
        expr: max by (job, namespace, cluster) (pd_regions_status{type=~"miss-peer-region-count|down-peer-region-count"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} regions are under-replicated" }
      - alert: TinykvRegionsExposed
        expr: max by (job, namespace, cluster) (tinykv_scheduler_regions_exposed{avoidable="true"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} regions would lose quorum if one zone or machine failed" }
      - alert: TinykvStoreDoesNotLeave
        expr: max by (job, namespace, cluster) (max_over_time(pd_cluster_status{type="store_offline_count"}[5m])) > 0
        for: 1d
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} stores are still being decommissioned after a day" }
      - alert: TinykvDiskAlmostFull
        expr: tikv_store_size_bytes{type="available"} / ignoring(type) tikv_store_size_bytes{type="capacity"} < 0.1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk space left" }
      - alert: TinykvDiskSlow
        expr: histogram_quantile(0.99, rate(tikv_raftstore_append_log_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The p99 Raft log write latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}" }
      - alert: TinykvCompactionsFallBehind
        # Writes at the disk's limit hold the debt near 1.
        expr: tinykv_engine_compaction_debt > 3
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Compactions on {{ $labels.instance }} fall behind although its writes are limited" }
      - alert: TinykvWritesStall
        expr: histogram_quantile(0.99, rate(tikv_raftstore_apply_log_duration_seconds_bucket[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The storage engine on {{ $labels.instance }} is stalling writes" }
      - alert: TinykvSchedulerHasNoLeader
        # During an upgrade, the leader may run a version without tinykv_scheduler_is_leader. Only a
        # leader exports pd_cluster_status, so that metric's presence suppresses the alert.
        expr: max by (job, namespace, cluster) (tinykv_scheduler_is_leader) == 0 unless on (job, namespace, cluster) pd_cluster_status
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Schedulers are running, but none is the leader" }
      - alert: TinykvGcStuck
        expr: max by (job, namespace, cluster, keyspace, problem) (tinykv_gc_problem{problem=~"failing|blocked|awaiting_tidb"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "GC is {{ $labels.problem }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}" }
      - alert: TinykvGcOff
        # A job with a long life time keeps the safe point old, but each of its rounds lowers the age.
        expr: max by (job, namespace, cluster, keyspace) (tinykv_gc_problem{problem="off"}) > 0 unless on (job, namespace, cluster, keyspace) resets(tinykv_gc_safe_point_age_seconds{type="gc"}[2d]) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "No collector removes old MVCC versions{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}" }
      - alert: TinykvBackupsStopped
        # The metric is 0 until the first backup. The 1h range covers gaps during scheduler failover.
        expr: time() - (max by (job, namespace, cluster) (max_over_time(tinykv_backup_last_success_timestamp_seconds[1h])) > 0) > 30 * 3600
        labels: { severity: warning }
        annotations: { summary: "The last backup completed {{ $value | humanizeDuration }} ago" }
      - alert: TinykvContinuousBackupLags
        # The metric is 0 without a continuous backup. It outlives the GC barrier of a dead backup.
        expr: time() - (max by (job, namespace, cluster) (max_over_time(tinykv_backup_checkpoint_timestamp_seconds[5m])) > 0) > 300
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The last checkpoint of a continuous backup is {{ $value | humanizeDuration }} old" }
      - alert: TinykvStandbyLags
        expr: time() - (max by (job, namespace, cluster) (tinykv_standby_checkpoint_timestamp_seconds) > 0) > 300
        labels: { severity: warning }
        annotations: { summary: "The standby is {{ $value | humanizeDuration }} behind its primary" }
      - alert: TinykvStandbyNotReady
        expr: max by (job, namespace, cluster) (max_over_time(tinykv_standby[5m])) == 1 and max by (job, namespace, cluster) (max_over_time(tinykv_standby_checkpoint_timestamp_seconds[5m])) == 0
        for: 6h
        labels: { severity: warning }
        annotations: { summary: "The standby has not finished restoring its base backup" }
      - alert: TinykvCertificateExpiresSoon
        expr: tinykv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations: { summary: "The {{ $labels.kind }} certificate {{ $labels.name }} on {{ $labels.instance }} expires in less than 30 days" }
      - alert: TinykvCertificateExpiryCritical
        expr: tinykv_certificate_expiry_timestamp_seconds{kind=~"node|intermediate|ca"} - time() < 7 * 86400
        labels: { severity: critical }
        annotations: { summary: "The {{ $labels.kind }} certificate {{ $labels.name }} on {{ $labels.instance }} has expired or expires in less than 7 days" }
