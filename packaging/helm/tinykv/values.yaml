# See docs/operating/kubernetes.md in the tinykv manual.

image:
  # Required. Build packaging/Dockerfile, and push the image to your registry.
  repository: ""
  # Defaults to the chart's appVersion. Quote a tag such as "1.10", which YAML would read as a number.
  tag: ""
  # Pins the image, as in sha256:0123...
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Settings for all nodes, such as `log.level: debug`. A change restarts the pods one at a time.
settings: {}

# Labels and environment variables for all pods of the nodes and the backups.
podLabels: {}
extraEnv: []

# The service account of those pods, for example for access to S3 on EKS. They get no API token.
serviceAccount:
  create: false
  # Defaults to the release's name if `create` is true.
  name: ""
  annotations: {}

# For a dual-stack Kubernetes cluster. The nodes always listen on both IPv4 and IPv6.
service:
  ipFamilyPolicy: ""
  ipFamilies: []

updater:
  # Replaces pods only while every quorum can spare them. Without the updater, Kubernetes replaces
  # them, and may do so while another pod is down.
  enabled: true
  # Defaults to the image of the nodes.
  image: ""
  resources:
    requests: {cpu: 20m, memory: 64Mi}

# Creates a PodMonitor for the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # Required with TLS. The Secret holds a certificate with the role read, as ca.crt, tls.crt and tls.key.
  tlsSecretName: ""

# Whether pods of the same role need different Kubernetes nodes: required or preferred.
spreadAcrossNodes: required
# Whether pods of the same role must be spread evenly across zones: required or preferred.
spreadAcrossZones: preferred

scheduler:
  # Must be odd. Three members tolerate one failure, and five tolerate two.
  replicas: 3
  storage:
    size: 10Gi
    # Defaults to the cluster's default storage class.
    className: ""
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 1Gi}
  # Settings for schedulers only. They take precedence over the settings for all nodes.
  settings: {}
  # An update leaves the pods with a lower ordinal running. If one is deleted, it is updated too.
  partition: 0
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  extraEnv: []

# Stores have the same values as schedulers.
store:
  # Decommission a store with `tinykv stores remove` before you lower this number.
  replicas: 3
  # Further stores that stay in one zone each, as in {eu-1a: 2, eu-1b: 2, eu-1c: 2}.
  zones: {}
  storage:
    size: 100Gi
    className: ""
  # The setting memory.limit defaults to a quarter of the memory limit.
  resources:
    requests: {cpu: 1, memory: 4Gi}
    limits: {memory: 4Gi}
  settings: {}
  partition: 0
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  extraEnv: []

tls:
  # Enables mutual TLS. The Secret holds the nodes' certificate as ca.crt, tls.crt and tls.key.
  # Required unless you set settings.security.insecure=true, which gives every pod full access.
  secretName: ""
  # The role of each certificate, by common name. A change needs no restart.
  roles:
    node: peer
    backup: write

encryption:
  # Enables encryption at rest. The Secret holds a file from `tinykv key new` as data.key.
  secretName: ""

backup:
  enabled: false
  schedule: "0 3 * * *"
  # Set either an existing PersistentVolumeClaim, or s3://BUCKET/PREFIX.
  claimName: ""
  url: ""
  # A Secret with environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  envSecretName: ""
  # Required with TLS. The Secret holds the job's certificate as ca.crt, tls.crt and tls.key.
  tlsSecretName: ""
  # Encrypts a new repository. The Secret holds a file from `tinykv key new` as backup.key.
  keySecretName: ""
  # Allows backups of an encrypted cluster without keySecretName.
  plaintext: false
  # How long to keep backups. The newest backup is always kept.
  keep: 7d
  # The maximum amount of data that a backup reads per second.
  rate: 50MiB
  resources:
    requests: {cpu: 250m, memory: 512Mi}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
