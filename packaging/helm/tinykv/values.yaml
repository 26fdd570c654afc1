# See docs/operating/kubernetes.md in the tinykv manual.

image:
  # Required. Build packaging/Dockerfile, and push the image to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Settings for all nodes, such as `log.level: debug`. A change restarts the pods one at a time.
settings: {}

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
  # A rolling update leaves the pods with a lower ordinal unchanged.
  partition: 0
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

# Stores have the same values as schedulers.
store:
  # Decommission a store with `tinykv stores remove` before you lower this number.
  replicas: 3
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

tls:
  # Enables mutual TLS. The Secret holds the nodes' certificate as ca.crt, tls.crt and tls.key.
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
