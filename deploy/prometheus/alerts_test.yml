# promtool test rules alerts_test.yml
rule_files:
  - alerts.yml
evaluation_interval: 30s
tests:
  - interval: 15s
    input_series:
      - series: 'up{job="raftd", instance="n1"}'
        values: 1x20 0x20
      - series: 'etcd_server_has_leader{job="raftd", cluster="c", instance="n1"}'
        values: 1x20 0x20
      - series: 'etcd_server_has_leader{job="raftd", cluster="c", instance="n2"}'
        values: 1x40
      - series: 'raftd_peer_up{instance="n2", peer="n1"}'
        values: 1x20 0x20
      - series: 'raftd_nospace{instance="n1"}'
        values: 0x20 1x20
      - series: 'raftd_corrupt{instance="n3"}'
        values: 0x20 1x20
      - series: 'proxyd_has_leader{instance="p1"}'
        values: 1x20 0x20
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftdNoSpace, exp_alerts: []}
      - eval_time: 6m
        alertname: RaftdNoSpace
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#mvcc-database-space-exceeded
              summary: "n1 is out of space: either it is not serving clients, or the cluster is rejecting new data."
      - {eval_time: 5m, alertname: RaftdCorrupt, exp_alerts: []}
      - eval_time: 6m
        alertname: RaftdCorrupt
        exp_alerts:
          - exp_labels: {severity: critical, instance: n3}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-corrupt-cluster
              summary: "The data of n3 differs from that of the other members."
      - {eval_time: 5m, alertname: RaftdDown, exp_alerts: []}
      - eval_time: 7m
        alertname: RaftdDown
        exp_alerts:
          - exp_labels: {severity: critical, job: raftd, instance: n1}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#main-process-exited
              summary: "n1 cannot be scraped: the node or its machine is down."
      # n2 still knows a leader, so the cluster works.
      - {eval_time: 9m, alertname: RaftdNoLeader, exp_alerts: []}
      - eval_time: 7m
        alertname: RaftdNodeWithoutLeader
        exp_alerts:
          - exp_labels: {job: raftd, severity: warning, cluster: c, instance: n1}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
              summary: "n1 has no leader: it cannot reach a majority of the nodes."
      - eval_time: 8m
        alertname: RaftdPeerDown
        exp_alerts:
          - exp_labels: {severity: warning, instance: n2, peer: n1}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
              summary: "n2 has lost its peer connection with n1."
      - eval_time: 6m
        alertname: ProxydNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, instance: p1}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
              summary: "p1 cannot reach a node that has a leader."
  - interval: 15s
    input_series:
      - series: 'etcd_server_has_leader{job="raftd", cluster="c", instance="n1"}'
        values: 1x4 0x10
      - series: 'etcd_server_has_leader{job="raftd", cluster="c", instance="n2"}'
        values: 1x4 0x10
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftdNoLeader, exp_alerts: []}
      - eval_time: 2m
        alertname: RaftdNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
              summary: "No node has a leader: all requests fail except serializable reads."
  - interval: 1h
    input_series:
      # Expires after 5 days and 2 hours.
      - series: 'raftd_certificate_expires_seconds{instance="n1", certificate="peer_certificate"}'
        values: 439200x4
    alert_rule_test:
      - {eval_time: 1h, alertname: RaftdCertificateExpires, exp_alerts: []}
      - eval_time: 3h
        alertname: RaftdCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, certificate: peer_certificate}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#certificate-has-expired
              summary: "Certificate peer_certificate of n1 expires in 4d 23h 0m 0s."
  - interval: 1m
    input_series:
      # 20 GB free and none lost; 20 GB free and 1 GB lost each hour.
      - series: 'raftd_data_free_bytes{instance="n1"}'
        values: 2e10x480
      - series: 'raftd_data_free_bytes{instance="n2"}'
        values: 2e10-16666666x480
      # 2 ms; 400 ms.
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd", instance="n1", le="0.002"}'
        values: 0+6000x480
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd", instance="n1", le="0.512"}'
        values: 0+6000x480
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd", instance="n1", le="+Inf"}'
        values: 0+6000x480
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd", instance="n2", le="0.256"}'
        values: 0+0x480
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd", instance="n2", le="0.512"}'
        values: 0+100x480
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd", instance="n2", le="+Inf"}'
        values: 0+100x480
      - series: 'etcd_server_leader_changes_seen_total{job="raftd", instance="n1"}'
        values: 1x480
      - series: 'etcd_server_leader_changes_seen_total{job="raftd", instance="n2"}'
        values: 0+1x480
    alert_rule_test:
      - eval_time: 7h
        alertname: RaftdDiskFilling
        exp_alerts:
          - exp_labels: {severity: critical, instance: n2}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#mvcc-database-space-exceeded
              summary: "The disk of n2 will be full within a day, and the cluster will then reject new data."
      - eval_time: 1h
        alertname: RaftdSlowDisk
        exp_alerts:
          - exp_labels: {job: raftd, severity: warning, instance: n2}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
              summary: "The 99th percentile of the sync time on n2 is 509.4ms."
      - eval_time: 1h
        alertname: RaftdLeaderChanges
        exp_alerts:
          - exp_labels: {job: raftd, severity: warning, instance: n2}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
              summary: "n2 saw 15 leader changes in 15 minutes."
  # One uploader ends after ten minutes, the other one after an hour.
  - interval: 1m
    input_series:
      - series: 'raftd_backup_complete_timestamp_seconds{instance="a"}'
        values: 0+60x10
      - series: 'raftd_backup_complete_timestamp_seconds{instance="b"}'
        values: 0+60x60
      - series: 'raftd_backup_verified_timestamp_seconds{instance="b"}'
        values: 60x60
    alert_rule_test:
      - eval_time: 1h
        alertname: RaftdBackupOld
      - eval_time: 80m
        alertname: RaftdBackupOld
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#the-backup-is-old-or-unverified
              summary: "The backup is 20m 0s behind."
      - eval_time: 3h
        alertname: RaftdBackupUnverified
      - eval_time: 4h
        alertname: RaftdBackupUnverified
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#the-backup-is-old-or-unverified
              summary: "The backup has not been verified for more than three hours."
  # Both members have a full disk, but only one can stand aside.
  - interval: 1m
    input_series:
      - series: 'raftd_member_sick{instance="n1", ailment="full_disk"}'
        values: 1x10
      - series: 'raftd_member_sick{instance="n1", ailment="slow_disk"}'
        values: 0x10
      - series: 'raftd_member_standing_aside{instance="n1"}'
        values: 1x10
      - series: 'raftd_member_sick{instance="n2", ailment="full_disk"}'
        values: 1x10
      - series: 'raftd_member_standing_aside{instance="n2"}'
        values: 0x10
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftdMemberStandsAside
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, ailment: full_disk}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#this-member-stands-aside
              summary: "n1 is sick (full_disk) and is leaving the work to the other members."
  - interval: 1m
    input_series:
      # A first import of 500 MB.
      - series: 'raftd_data_free_bytes{instance="n1"}'
        values: 19e9x2 19e9-1e8x5 18.5e9x60
      - series: 'up{job="raftd", cluster="lost", instance="n1"}'
        values: 1x60
      - series: 'up{job="proxyd", cluster="lost", instance="p1"}'
        values: 1x10
      - series: 'up{job="raftd", cluster="without proxies", instance="n1"}'
        values: 1x60
      - series: 'up{job="proxyd", cluster="taken down", instance="p1"}'
        values: 1x10
    alert_rule_test:
      - {eval_time: 22m, alertname: RaftdDiskFilling, exp_alerts: []}
      - {eval_time: 10m, alertname: ProxydAbsent, exp_alerts: []}
      - eval_time: 20m
        alertname: ProxydAbsent
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lost}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#connection-refused
              summary: "All proxies have stopped reporting: if their machines are down, no client can connect."
  # Series that just end. The clusters have the same names for their machines.
  - interval: 1m
    input_series:
      - {series: 'up{job="raftd", cluster="one lost", instance="n1"}', values: 1x60}
      - {series: 'etcd_server_has_leader{job="raftd", cluster="one lost", instance="n1"}', values: 1x60}
      - {series: 'up{job="raftd", cluster="one lost", instance="n3"}', values: 1x10}
      - {series: 'raftd_peer_up{job="raftd", cluster="one lost", instance="n1", peer="n3"}', values: 1x10 0x49}
      - {series: 'up{job="proxyd", cluster="one lost", instance="p1/proxyd@0"}', values: 1x60}
      - {series: 'up{job="proxyd", cluster="one lost", instance="p1/proxyd@1"}', values: 1x10}
      - {series: 'up{job="proxyd", cluster="one lost", instance="p2/proxyd@0"}', values: 1x10}
      - {series: 'up{job="raftd", cluster="all lost", instance="n1"}', values: 1x10}
      - {series: 'up{job="raftd", cluster="all lost", instance="n3"}', values: 1x10}
      - {series: 'raftd_peer_up{job="raftd", cluster="all lost", instance="n1", peer="n3"}', values: 1x10}
      - {series: 'raftd_backup_complete_timestamp_seconds{job="raftd-backup", cluster="all lost", instance="p1"}', values: 0+60x10}
      - {series: 'up{job="raftd", cluster="shrunk", instance="n1"}', values: 1x60}
      - {series: 'etcd_server_has_leader{job="raftd", cluster="shrunk", instance="n1"}', values: 1x60}
      - {series: 'raftd_peer_up{job="raftd", cluster="shrunk", instance="n2", peer="n3"}', values: 1x10}
      - {series: 'up{job="raftd", cluster="shrunk", instance="n3"}', values: 1x10}
      - {series: 'raftd_peer_up{job="raftd", cluster="shrunk", instance="n1", peer="n3"}', values: 1x10}
      - {series: 'raftd_backup_complete_timestamp_seconds{job="raftd-backup", cluster="shrunk", instance="p1"}', values: 0+60x60}
      - {series: 'up{job="proxyd", cluster="shrunk", namespace="default", instance="pod-a"}', values: 1x10}
      - {series: 'up{job="proxyd", cluster="shrunk", namespace="default", instance="pod-b"}', values: _x9 1x50}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{severity="critical", alertstate="firing"}', exp_samples: []}
      - eval_time: 40m
        expr: count by (alertname, cluster, instance, machine) (ALERTS{alertname!="RaftdPeerDown", alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="RaftdSilent", cluster="one lost", instance="n3"}', value: 1}
          - {labels: '{alertname="ProxydSilent", cluster="one lost", machine="p2"}', value: 1}
          - {labels: '{alertname="RaftdSilent", cluster="all lost", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftdSilent", cluster="all lost", instance="n3"}', value: 1}
          - {labels: '{alertname="RaftdBackupOld", cluster="all lost"}', value: 1}
  # The label `cluster` changes.
  - interval: 1m
    input_series:
      - {series: 'up{job="raftd", cluster="before", instance="n1"}', values: 1x30}
      - {series: 'up{job="raftd", cluster="after", instance="n1"}', values: _x31 1x300}
      - {series: 'up{job="proxyd", cluster="before", instance="p1"}', values: 1x30}
      - {series: 'up{job="proxyd", cluster="after", instance="p1"}', values: _x31 1x300}
      - {series: 'raftd_backup_complete_timestamp_seconds{job="raftd-backup", cluster="before", instance="p1"}', values: 0+60x30}
      - {series: 'raftd_backup_complete_timestamp_seconds{job="raftd-backup", cluster="after", instance="p1"}', values: _x31 1860+60x300}
      - {series: 'raftd_backup_verified_timestamp_seconds{job="raftd-backup", cluster="before", instance="p1"}', values: 0+60x30}
      - {series: 'raftd_backup_verified_timestamp_seconds{job="raftd-backup", cluster="after", instance="p1"}', values: _x31 1860+60x300}
    promql_expr_test:
      - {eval_time: 300m, expr: 'count_over_time(ALERTS{alertstate="firing"}[5h])', exp_samples: []}
  - name: failing calls
    interval: 1m
    input_series:
      # A quarter of the calls fail, although the node and the proxy each see only a part of them.
      - series: 'grpc_server_handled_total{cluster="failing", job="raftd", instance="n1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}'
        values: 0+180x30
      - series: 'grpc_server_handled_total{cluster="failing", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unavailable"}'
        values: 0+30x30
      - series: 'grpc_server_handled_total{cluster="failing", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="DeadlineExceeded"}'
        values: 0+30x30
      # No write is even sent, because no session can be registered.
      - series: 'grpc_server_handled_total{cluster="sessions", job="proxyd", instance="p1", grpc_type="unary", grpc_service="raftd.session.Session", grpc_method="Register", grpc_code="Unavailable"}'
        values: 0+60x30
      # The clients' own mistakes, and watches that are cut off.
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}'
        values: 0+60x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="NotFound"}'
        values: 0+600x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="InvalidArgument"}'
        values: 0+600x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="PermissionDenied"}'
        values: 0+600x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="FailedPrecondition"}'
        values: 0+600x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OutOfRange"}'
        values: 0+600x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Canceled"}'
        values: 0+600x30
      - series: 'grpc_server_handled_total{cluster="mistakes", job="proxyd", instance="p1", grpc_type="bidi_stream", grpc_service="etcdserverpb.Watch", grpc_method="Watch", grpc_code="Unavailable"}'
        values: 0+600x30
      # One burst of failures.
      - series: 'grpc_server_handled_total{cluster="failover", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}'
        values: 0+60x30
      - series: 'grpc_server_handled_total{cluster="failover", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unavailable"}'
        values: 0x9 600x20
      # A sick member sends its clients to the others.
      - series: 'grpc_server_handled_total{cluster="aside", job="raftd", instance="n1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}'
        values: 0+60x30
      - series: 'grpc_server_handled_total{cluster="aside", job="raftd", instance="n2", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unavailable"}'
        values: 0+60x30
      - series: 'raftd_member_standing_aside{cluster="aside", job="raftd", instance="n2"}'
        values: 1x30
      # An etcd that the same Prometheus scrapes.
      - series: 'grpc_server_handled_total{cluster="etcd", job="etcd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unavailable"}'
        values: 0+60x30
      # Overload.
      - series: 'grpc_server_handled_total{cluster="flooded", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}'
        values: 0+60x30
      - series: 'grpc_server_handled_total{cluster="flooded", job="proxyd", instance="p1", grpc_type="unary", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="ResourceExhausted"}'
        values: 0+60x30
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftdCallsFailing
        exp_alerts: []
      - eval_time: 13m30s  # the burst is about to leave the rate's window
        alertname: RaftdCallsFailing
        exp_alerts:
          - exp_labels: {severity: critical, cluster: failing}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#calls-are-failing
              summary: "25% of client calls are failing or timing out."
          - exp_labels: {severity: critical, cluster: sessions}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#calls-are-failing
              summary: "100% of client calls are failing or timing out."
      - eval_time: 20m
        alertname: RaftdCallsOverLimit
        exp_alerts:
          - exp_labels: {severity: warning, cluster: flooded}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#calls-are-failing
              summary: "50% of client calls are being rejected because of overload, a limit or lack of space."
  - name: slow writes
    interval: 1m
    input_series:
      - series: 'raftd_write_duration_seconds_bucket{job="raftd", instance="n1", le="0.5"}'
        values: 0+60x30
      - series: 'raftd_write_duration_seconds_bucket{job="raftd", instance="n1", le="1.0"}'
        values: 0+60x30
      - series: 'raftd_write_duration_seconds_bucket{job="raftd", instance="n1", le="+Inf"}'
        values: 0+60x30
      - series: 'raftd_write_duration_seconds_bucket{job="raftd", instance="n2", le="0.5"}'
        values: 0x30
      - series: 'raftd_write_duration_seconds_bucket{job="raftd", instance="n2", le="1.0"}'
        values: 0+60x30
      - series: 'raftd_write_duration_seconds_bucket{job="raftd", instance="n2", le="+Inf"}'
        values: 0+60x30
      - series: 'proxyd_write_duration_seconds_bucket{job="proxyd", instance="p1", le="0.5"}'
        values: 0x30
      - series: 'proxyd_write_duration_seconds_bucket{job="proxyd", instance="p1", le="1.0"}'
        values: 0+60x30
      - series: 'proxyd_write_duration_seconds_bucket{job="proxyd", instance="p1", le="+Inf"}'
        values: 0+60x30
    alert_rule_test:
      - eval_time: 9m
        alertname: RaftdSlowWrites
        exp_alerts: []
      - eval_time: 20m
        alertname: RaftdSlowWrites
        exp_alerts:
          - exp_labels: {severity: warning, job: raftd, instance: n2}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#writes-are-slow
              summary: "The 99th percentile of the write latency at n2 is 995ms."
          - exp_labels: {severity: warning, job: proxyd, instance: p1}
            exp_annotations:
              runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#writes-are-slow
              summary: "The 99th percentile of the write latency at p1 is 995ms."
