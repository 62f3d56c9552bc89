# Each runbook_url names the installed runbook. If you publish the site of `make docs`, put its address there.
groups:
  - name: raftd
    rules:
      # The series that ended before another one of the same job and instance began, as when the label `cluster` has changed.
      - record: target:superseded
        expr: |
          max_over_time((timestamp(up{job=~"raftd|proxyd"}) or timestamp(raftd_backup_complete_timestamp_seconds))[7d:15m])
          < on (job, instance) group_left max by (job, instance) (
            min_over_time((timestamp(up{job=~"raftd|proxyd"}) or timestamp(raftd_backup_complete_timestamp_seconds))[7d:15m])
            or timestamp(up{job=~"raftd|proxyd"}) or timestamp(raftd_backup_complete_timestamp_seconds)
          )
          unless (up{job=~"raftd|proxyd"} or raftd_backup_complete_timestamp_seconds)
      - alert: RaftdDown
        expr: up{job="raftd"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#main-process-exited
          summary: "{{ $labels.instance }} cannot be scraped: the node or its machine is down."
      # An agent dies with its machine, so its series just end. A node that the running ones no longer list has been removed.
      - alert: RaftdSilent
        expr: |
          max by (cluster, job, instance) (max_over_time(up{job="raftd"}[7d])) == 1
          unless on (cluster, job, instance) (up{job="raftd"} or target:superseded)
          unless on (cluster, instance) (
            label_replace(max by (cluster, peer) (last_over_time(raftd_peer_up[7d])), "instance", "$1", "peer", "(.*)")
            and on (cluster) etcd_server_has_leader{job="raftd"} == 1
            unless on (cluster, peer) raftd_peer_up
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#a-machine-is-silent
          summary: "{{ $labels.instance }} has stopped reporting: its machine or its agent is down."
      - alert: RaftdNoLeader
        expr: max by (cluster) (etcd_server_has_leader{job="raftd"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
          summary: "No node has a leader: all requests fail except serializable reads."
      - alert: RaftdNodeWithoutLeader
        expr: etcd_server_has_leader{job="raftd"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
          summary: "{{ $labels.instance }} has no leader: it cannot reach a majority of the nodes."
      - alert: RaftdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="raftd"}[15m]) >= 4
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} leader changes in 15 minutes."
      - alert: RaftdProposalsFailing
        expr: rate(etcd_server_proposals_failed_total{job="raftd"}[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
          summary: "{{ $labels.instance }} is rejecting {{ $value | humanize }} proposals per second."
      - alert: RaftdMemberStandsAside
        expr: raftd_member_sick == 1 and ignoring (ailment) raftd_member_standing_aside == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#this-member-stands-aside
          summary: "{{ $labels.instance }} is sick ({{ $labels.ailment }}) and is leaving the work to the other members."
      - alert: RaftdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="raftd"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
          summary: "The 99th percentile of the sync time on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
      - alert: RaftdSyncHangs
        expr: raftd_sync_under_way_seconds > 5
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#main-process-exited
          summary: "A disk sync on {{ $labels.instance }} has been running for {{ $value | humanizeDuration }}."
      # A trend counts only if a day of the last six hours' actual loss fills the disk: a new node has just minutes of samples.
      - alert: RaftdDiskFilling
        expr: |
          raftd_data_free_bytes < 1e9
          or predict_linear(raftd_data_free_bytes[6h], 24 * 3600) < 0
          and raftd_data_free_bytes < 4 * (max_over_time(raftd_data_free_bytes[6h]) - raftd_data_free_bytes)
        for: 10m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#mvcc-database-space-exceeded
          summary: "The disk of {{ $labels.instance }} will be full within a day, and the cluster will then reject new data."
      - alert: RaftdNoSpace
        expr: raftd_nospace == 1
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#mvcc-database-space-exceeded
          summary: "{{ $labels.instance }} is out of space: either it is not serving clients, or the cluster is rejecting new data."
      - alert: RaftdCorrupt
        expr: raftd_corrupt == 1
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-corrupt-cluster
          summary: "The data of {{ $labels.instance }} differs from that of the other members."
      - alert: RaftdFollowerBehind
        expr: raftd_follower_entries_behind > 1000
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
          summary: "Follower {{ $labels.follower }} is {{ $value | humanize }} entries behind its leader."
      - alert: RaftdPeerDown
        expr: raftd_peer_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
          summary: "{{ $labels.instance }} has lost its peer connection with {{ $labels.peer }}."
      - alert: RaftdLoopLag
        expr: histogram_quantile(0.99, rate(raftd_loop_lag_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#context-deadline-exceeded
          summary: "The event loop of {{ $labels.instance }} is {{ $value | humanizeDuration }} late: the process is not getting enough CPU."
  - name: clients
    rules:
      # Each call counts at the one server that its client called, so nodes and proxies add up. A member that stands aside
      # refuses calls on purpose, and their clients repeat them elsewhere.
      - record: cluster_code:client_calls:rate5m
        expr: |
          sum by (cluster, grpc_code) (
            rate(grpc_server_handled_total{job=~"raftd|proxyd", grpc_type="unary", grpc_service=~"etcdserverpb.KV|etcdserverpb.Lease|raftd.session.Session"}[5m])
            unless on (cluster, job, instance) max_over_time(raftd_member_standing_aside[5m]) == 1
          )
      # These codes are the cluster's fault. A client's own mistake, such as a missing lease or permission, has another one.
      - alert: RaftdCallsFailing
        expr: |
          sum by (cluster) (cluster_code:client_calls:rate5m{grpc_code=~"Unavailable|DeadlineExceeded|Internal|Unknown|DataLoss"})
          / sum by (cluster) (cluster_code:client_calls:rate5m) > 0.05
        for: 6m  # longer than the rate's window, so that the short burst of a failover pages nobody
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#calls-are-failing
          summary: "{{ $value | humanizePercentage }} of client calls are failing or timing out."
      # Only a warning, because one client that floods the cluster or asks for too much gets this code too.
      - alert: RaftdCallsOverLimit
        expr: |
          sum by (cluster) (cluster_code:client_calls:rate5m{grpc_code="ResourceExhausted"})
          / sum by (cluster) (cluster_code:client_calls:rate5m) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#calls-are-failing
          summary: "{{ $value | humanizePercentage }} of client calls are being rejected because of overload, a limit or lack of space."
      - alert: RaftdSlowWrites
        expr: |
          histogram_quantile(0.99, rate(raftd_write_duration_seconds_bucket[5m])) > 0.5
          or histogram_quantile(0.99, rate(proxyd_write_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#writes-are-slow
          summary: "The 99th percentile of the write latency at {{ $labels.instance }} is {{ $value | humanizeDuration }}."
  - name: certificates
    rules:
      - alert: RaftdCertificateExpires
        expr: raftd_certificate_expires_seconds - time() < 5 * 24 * 3600
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#certificate-has-expired
          summary: "Certificate {{ $labels.certificate }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
      - alert: RaftdAuthorityExpires
        expr: raftd_authority_expires_seconds - time() < 180 * 24 * 3600
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#certificate-has-expired
          summary: "A CA certificate that {{ $labels.instance }} trusts expires in {{ $value | humanizeDuration }}."
      - alert: RaftdCallsRefused
        expr: rate(raftd_calls_refused_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#certificate-has-expired
          summary: "{{ $labels.instance }} is rejecting connections because of their certificates; its log shows which clients."
  - name: proxyd
    rules:
      - alert: ProxydDown
        expr: up{job="proxyd"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#connection-refused
          summary: "{{ $labels.instance }} cannot be scraped: the proxy or its machine is down."
      - alert: RaftdNginxDown
        expr: up{job="raftd-nginx"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#connection-refused
          summary: "NGINX on {{ $labels.instance }} is down: clients cannot connect through that machine."
      # Pods are left out, because each rollout gives them new names. Behind NGINX, an instance is MACHINE/UNIT.
      - alert: ProxydSilent
        expr: |
          max by (cluster, machine) (label_replace(
            max_over_time(up{job="proxyd", namespace=""}[1d]) == 1 unless on (cluster, job, instance) target:superseded,
            "machine", "$1", "instance", "([^/]*).*"
          ))
          unless on (cluster, machine) label_replace(up{job="proxyd"}, "machine", "$1", "instance", "([^/]*).*")
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#a-machine-is-silent
          summary: "The proxy on {{ $labels.machine }} has stopped reporting: its machine or its agent is down."
      - alert: ProxydAbsent
        expr: |
          count by (cluster) (up{job="raftd"})
          and count by (cluster) (last_over_time(up{job="proxyd"}[1d]))
          unless count by (cluster) (up{job="proxyd"})
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#connection-refused
          summary: "All proxies have stopped reporting: if their machines are down, no client can connect."
      - alert: ProxydNoLeader
        expr: proxyd_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
          summary: "{{ $labels.instance }} cannot reach a node that has a leader."
      - alert: ProxydNodeUnhealthy
        expr: proxyd_node_healthy == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#etcdserver-no-leader
          summary: "Proxy {{ $labels.instance }} sees node {{ $labels.node }} as down, unresponsive, far behind or without a leader."
  # These look back a week, so that they also fire when no uploader runs any more. Of several, the best one counts.
  - name: backup
    rules:
      - alert: RaftdBackupOld
        expr: |
          time() - max without (instance) (
            max_over_time(raftd_backup_complete_timestamp_seconds[7d]) unless on (cluster, job, instance) target:superseded
          ) > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#the-backup-is-old-or-unverified
          summary: "The backup is {{ $value | humanizeDuration }} behind."
      - alert: RaftdBackupUnverified
        expr: |
          time() - max without (instance) (
            max_over_time(raftd_backup_verified_timestamp_seconds[7d]) unless on (cluster, job, instance) target:superseded
          ) > 3 * 3600
        for: 30m
        labels: {severity: warning}
        annotations:
          runbook_url: file:///opt/raftd/venv/share/raftd/docs/runbook.md#the-backup-is-old-or-unverified
          summary: "The backup has not been verified for more than three hours."
