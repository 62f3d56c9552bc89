# For an agent on each machine of a cluster (`prometheus --agent`, before 3.0 `--enable-feature=agent`): it scrapes the node and
# the proxy there and sends the samples to a central Prometheus. That one evaluates alerts.yml: an agent refuses rule_files.
# Edit the URL, and `instance` on each machine: the central server tells machines apart by it.
global:
  scrape_interval: 15s
  external_labels:
    cluster: raftd
remote_write:
  # A Prometheus server needs --web.enable-remote-write-receiver for this.
  - url: https://prometheus.invalid/api/v1/write
scrape_configs:
  - job_name: raftd
    static_configs:
      - targets: ["127.0.0.1:2381"]
        labels: {instance: n1}
  - job_name: proxyd
    static_configs:
      - targets: ["127.0.0.1:5381"]
        labels: {instance: n1}
  - job_name: raftd-backup
    static_configs:
      - targets: ["127.0.0.1:6381"]
        labels: {instance: n1}
