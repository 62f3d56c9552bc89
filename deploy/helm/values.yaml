# docs/guides/helm.md explains these values.

# The number of nodes. Change it with `helm upgrade`, not with `kubectl scale`.
replicas: 3

# Built from deploy/container/Containerfile.
image:
  repository: raftd
  tag: ""  # by default the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # names of Secrets

# NAME in the comments below: by default RELEASE-raftd, or RELEASE if that contains "raftd".
fullnameOverride: ""
clusterDomain: cluster.local

# node, proxy, backup and jobs each also take nodeSelector, tolerations, affinity, priorityClassName, serviceAccountName,
# podAnnotations and podLabels.
node:
  # Kubernetes allows no change of these after the installation.
  volume:
    size: 8Gi
    storageClass: ""  # by default the cluster's
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  extraArgs: []  # flags of raftd; they override the chart's

proxy:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  extraArgs: []  # flags of proxyd

# The pods that change members, add users and run `helm test`.
jobs:
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 512Mi}

# The Service NAME, in front of the proxies.
service:
  type: ClusterIP
  port: 2379
  annotations: {}

tls:
  # generated: by Helm, once. cert-manager: by the issuer below. secrets: your own, named below.
  source: generated
  # Further addresses at which clients reach the Service.
  extraDnsNames: []
  extraIpAddresses: []
  issuerRef: {}  # such as {name: my-ca, kind: ClusterIssuer}
  secrets: {}  # {server: …, peer: …, proxy: …, root: …}, each with tls.crt, tls.key and ca.crt

auth:
  enabled: false
  # Each gets a role of its name, and a certificate in the Secret NAME-user-USER.
  users: []
  # - name: billing
  #   permissions:
  #     - {access: readwrite, prefix: /billing/}  # or `all: true` for all keys
  #   passwordSecret: {name: billing, key: password}  # optional

# Continuous backup: to `url` if that is set, and otherwise to a volume.
backup:
  enabled: false
  url: ""  # s3://BUCKET/PREFIX
  s3Endpoint: ""  # a server other than Amazon's
  credentialsSecret: ""  # with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and other variables
  maxSize: ""  # above this, such as 20Gi, the oldest restore points go; by default half of the volume, and no limit for `url`
  volume:
    existingClaim: ""  # by default the chart creates NAME-backup, which outlives the release
    size: 32Gi
    storageClass: ""
    accessMode: ReadWriteOnce
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
  extraArgs: []  # flags of `clientctl backup run`

# The backup with which a new release begins: `url` or `claim`. It has no effect on a cluster that exists.
restore:
  url: ""
  s3Endpoint: ""
  credentialsSecret: ""
  claim: ""
  # By default the newest state. Give a revision or a time if the backup is still being written.
  revision: 0
  time: ""  # such as 2026-03-01T14:32:00Z
  timeline: 0

# At most one node and one proxy are evicted at a time.
disruptionBudget:
  enabled: true

# Nodes and proxies are each spread by these labels. DoNotSchedule makes a rule mandatory.
topologySpread:
  topology.kubernetes.io/zone: ScheduleAnyway
  kubernetes.io/hostname: ScheduleAnyway

monitoring:
  podMonitor: false  # for the Prometheus operator
  rules: false  # likewise
  dashboard: false  # a ConfigMap for Grafana's sidecar
  labels: {}  # by which your Prometheus selects these objects

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
