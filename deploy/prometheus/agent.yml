# For an agent on each node and proxy (`prometheus --agent`, before 3.0 `--enable-feature=agent`). It scrapes what runs there, and
# sends the samples to a central Prometheus. That one evaluates alerts.yml, because an agent refuses rule_files. Edit the URL.
global:
  scrape_interval: 15s
remote_write:
  # A Prometheus server needs --web.enable-remote-write-receiver for this.
  - url: https://prometheus.invalid/api/v1/write
scrape_configs:
  # `clientctl deliver` keeps this file up to date. It gives each target the labels job, instance and cluster.
  # On a machine that you set up by hand, write it yourself, with an entry for each of raftd, proxyd (5381) and raftd-backup (6381):
  #   [{"targets": ["127.0.0.1:2381"], "labels": {"job": "raftd", "instance": "n1", "cluster": "raftd"}}]
  - job_name: raftd
    file_sd_configs:
      - files: [/etc/raftd/prometheus-targets.json]
