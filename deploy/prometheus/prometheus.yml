# For a Prometheus server on the only machine of a cluster. With several machines, run an agent on each (agent.yml) and load
# alerts.yml on the central server. The alert rules need the job names raftd and proxyd.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
  external_labels:
    cluster: raftd
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: raftd
    static_configs:
      - targets: ["127.0.0.1:2381"]
  - job_name: proxyd
    static_configs:
      - targets: ["127.0.0.1:5381"]
  - job_name: raftd-backup
    static_configs:
      - targets: ["127.0.0.1:6381"]
