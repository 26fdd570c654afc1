# Alert rules for Prometheus. OPERATIONS.md, "Alerts", says what to do about each.
groups:
  - name: tinykv
    rules:
      - alert: TinykvKeysUnavailable
        expr: max(tinykv_scheduler_regions_unavailable) > 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "The keys of {{ $value }} regions can't be read or written" }
      - alert: TinykvProcessGone
        expr: up{job=~".*tinykv.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} does not answer" }
      - alert: TinykvStoreSilent
        expr: max by (address, store) (tinykv_scheduler_store_silence_seconds) > 60
        labels: { severity: critical }
        annotations: { summary: "Store {{ $labels.store }} at {{ $labels.address }} is silent" }
      - alert: TinykvStoreDown
        expr: max(pd_cluster_status{type="store_down_count"}) > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} stores count as down" }
      - alert: TinykvReplicasMissing
        expr: max(pd_regions_status{type=~"miss-peer-region-count|down-peer-region-count"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} regions lack a replica" }
      - alert: TinykvStoreDoesNotLeave
        expr: max(pd_cluster_status{type="store_offline_count"}) > 0
        for: 1d
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} stores have been on their way out for a day" }
      - alert: TinykvDiskAlmostFull
        expr: tikv_store_size_bytes{type="available"} / ignoring(type) tikv_store_size_bytes{type="capacity"} < 0.1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left" }
      - alert: TinykvDiskSlow
        expr: histogram_quantile(0.99, rate(tikv_raftstore_append_log_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Writes wait {{ $value | humanizeDuration }} for the disk of {{ $labels.instance }}" }
      - alert: TinykvWritesStall
        expr: histogram_quantile(0.99, rate(tikv_raftstore_apply_log_duration_seconds_bucket[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The engine of {{ $labels.instance }} holds up writes" }
      - alert: TinykvSchedulerHasNoLeader
        # Only a leader exports pd_cluster_status. During an upgrade, an older leader does not export the first metric.
        expr: max(tinykv_scheduler_is_leader) == 0 unless on() pd_cluster_status
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Schedulers are running, but none is the leader" }
      - alert: TinykvBackupsStopped
        # The metric is 0 until the first backup. The range bridges a change of the scheduler leader.
        expr: time() - (max(max_over_time(tinykv_backup_last_success_timestamp_seconds[1h])) > 0) > 30 * 3600
        labels: { severity: warning }
        annotations: { summary: "The last backup completed {{ $value | humanizeDuration }} ago" }
      - alert: TinykvCertificateExpiresSoon
        expr: tinykv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations: { summary: "The {{ $labels.kind }} certificate {{ $labels.name }} on {{ $labels.instance }} has less than 30 days left" }
      - alert: TinykvCertificateExpiryCritical
        expr: tinykv_certificate_expiry_timestamp_seconds{kind=~"node|intermediate|ca"} - time() < 7 * 86400
        labels: { severity: critical }
        annotations: { summary: "The {{ $labels.kind }} certificate {{ $labels.name }} on {{ $labels.instance }} has expired or has less than 7 days left" }
