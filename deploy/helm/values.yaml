# docs/guides/helm.md explains these values.

# The number of nodes. Change it with `helm upgrade`, not with `kubectl scale`.
replicas: 3

# Built from deploy/container/Containerfile.
image:
  repository: raftd
  tag: ""  # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # names of Secrets

# The comments below call this NAME. It defaults to RELEASE-raftd, or to RELEASE if that contains "raftd".
fullnameOverride: ""
clusterDomain: cluster.local

# node, proxy, backup and jobs each also take nodeSelector, tolerations, affinity, priorityClassName, serviceAccountName,
# podAnnotations and podLabels.
node:
  # Kubernetes does not allow these to be changed after installation.
  volume:
    size: 8Gi
    storageClass: ""  # defaults to the cluster's default storage class
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  extraArgs: []  # extra flags for raftd; they override the chart's

proxy:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  extraArgs: []  # extra flags for proxyd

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
  # Where the certificates come from. With `generated`, Helm creates them once. With `cert-manager`, the issuer in issuerRef
  # issues them. With `secrets`, you provide your own, in the Secrets named below.
  source: generated
  # Additional addresses at which clients reach the Service.
  extraDnsNames: []
  extraIpAddresses: []
  issuerRef: {}  # such as {name: my-ca, kind: ClusterIssuer}
  secrets: {}  # {server: …, peer: …, proxy: …, root: …}, each with tls.crt, tls.key and ca.crt

auth:
  enabled: false
  # Each user gets a role of the same name, and a certificate in the Secret NAME-user-USER.
  users: []
  # - name: billing
  #   permissions:
  #     - {access: readwrite, prefix: /billing/}  # or `all: true` for all keys
  #   passwordSecret: {name: billing, key: password}  # optional

# Continuous backup: to `url` if that is set, and otherwise to a volume.
backup:
  enabled: false
  url: ""  # s3://BUCKET/PREFIX
  s3Endpoint: ""  # for an S3-compatible server other than AWS
  credentialsSecret: ""  # with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and other variables
  # The oldest restore points are deleted when the backup exceeds this size, such as 20Gi. It defaults to half of the volume,
  # or to no limit if `url` is set.
  maxSize: ""
  volume:
    existingClaim: ""  # by default the chart creates NAME-backup, which outlives the release
    size: 32Gi
    storageClass: ""
    accessMode: ReadWriteOnce
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
  extraArgs: []  # extra flags for `clientctl backup run`

# Restore a new release from a backup, given as `url` or `claim`. This has no effect on an existing cluster.
restore:
  url: ""
  s3Endpoint: ""
  credentialsSecret: ""
  claim: ""
  # By default the latest state is restored. Specify a revision or a time if the backup is still being written.
  revision: 0
  time: ""  # such as 2026-03-01T14:32:00Z
  timeline: 0

# At most one node and one proxy are evicted at a time.
disruptionBudget:
  enabled: true

# Nodes and proxies are each spread across these topology keys. DoNotSchedule makes a rule mandatory.
topologySpread:
  topology.kubernetes.io/zone: ScheduleAnyway
  kubernetes.io/hostname: ScheduleAnyway

monitoring:
  podMonitor: false  # for the Prometheus operator
  rules: false  # likewise
  dashboard: false  # a ConfigMap for Grafana's sidecar
  labels: {}  # the labels that your Prometheus uses to select these objects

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
