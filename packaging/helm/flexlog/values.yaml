# docs/operate/kubernetes.md explains these values.

image:
  # Required. There is no published image: build one with packaging/build, and push it to your registry.
  repository: ""
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of pods. Change it with `helm upgrade`, which empties a node before it deletes its pod.
nodes: 3

# The job that creates the cluster, and the settings that it creates it with.
init:
  enabled: true
  # Copies of each record.
  replicas: 3
  # 0 follows the cores of the nodes.
  shards: 0

# `rights` checks every request. With `open`, anyone who reaches a pod may do everything with the log.
access: rights

# The secret admits nodes, and is an admin's token.
secret:
  # A Secret of yours, whose key `secret` has 16 bytes or more. If empty, the chart generates one.
  existingSecret: ""

# Set one of the two to encrypt all connections, HTTP too.
tls:
  # A Secret of yours with tls.crt, tls.key and ca.crt.
  existingSecret: ""
  # An issuer of cert-manager, such as {name: flexlog-ca, kind: Issuer}. Use it for this cluster only: every server
  # certificate of its CA admits a node.
  issuerRef: {}

storage:
  size: 20Gi
  # The default class if empty.
  className: ""
  # The size that each replica's area may grow to. Older records move to files on the same volume.
  areaLimit: 1GiB

# A node counts its CPU request as its cores.
resources:
  requests:
    cpu: "2"
    memory: 2Gi

# The field of the pod that names its zone. Kubernetes sets this label from version 1.35 on.
zoneFieldPath: metadata.labels['topology.kubernetes.io/zone']

# Whether the scheduler must or only should keep pods apart: `required` or `preferred`.
spread:
  hosts: required
  zones: preferred

# How long a node may stay away before others take its replicas.
replaceAfter: 10m
# How long a stopping node may take to hand over its work. The pod's grace period is 10 seconds longer.
drainTimeoutSeconds: 20
# How long `helm upgrade` lets surplus nodes hand over their replicas. Give Helm a `--timeout` as long.
removeTimeout: 1h

# Use "[::]" in a cluster with IPv6.
bindAddress: 0.0.0.0
clusterDomain: cluster.local

podDisruptionBudget:
  enabled: true

serviceMonitor:
  enabled: false
  # A Secret whose key `token` is a token with any role. Required with `access: rights`.
  tokenSecret: ""
  interval: 15s
  labels: {}

# More variables of `flexlog serve`, in the form of a container's `env` and `envFrom`.
env: []
envFrom: []

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# An existing service account, such as one with a role for an archive's bucket.
serviceAccountName: ""
priorityClassName: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
