# Each release is one region. The defaults run a single in-memory node that allows every request.
# `tidegate setup --helm` generates values for multiple regions. See docs/recipes/kubernetes.md.

# The region's name.
region: local

# The name of the pods and of all other objects. Default: the name of the release.
fullnameOverride: ""

# The number of nodes in the region. More than one requires Redis.
replicaCount: 1

# Use a HorizontalPodAutoscaler instead of replicaCount. Requires Redis.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 8
  # A percentage of resources.requests.cpu.
  targetCPUUtilizationPercentage: 70
  # Removes one pod at a time, since each hands over its counts and its connections.
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 600
      policies:
        - { type: Pods, value: 1, periodSeconds: 120 }

# The rollout strategy with Redis. With the memory store, the old pod always stops before the new one starts.
rollingUpdate:
  maxSurge: 1
  maxUnavailable: 0

image:
  # There is no public image: build it with deploy/Dockerfile, and push it to your registry.
  repository: tidegate
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The contents of the policy file. Pass `--set-file policies=policies.toml` on install and on every upgrade. Nodes
# reload it without a restart once Kubernetes updates the volume, which takes up to two minutes.
policies: ""

# A Job checks the policies, settings and Secrets before Helm installs or upgrades anything.
check:
  enabled: true

# Where the region stores its counts.
store:
  # "memory" or "redis". Default: "redis" if there is a URL.
  kind: ""
  # The Redis URL, such as redis://redis:6379. ${NAME} expands a variable from extraEnv, and must be used for any
  # password.
  url: ""
  # The name and key of a Secret that contains the URL, as an alternative to `url`.
  existingSecret: ""
  existingSecretKey: url

# A volume that preserves the memory store across restarts. `helm uninstall` does not delete it. Without Redis, policies
# with `labels` require it, unless `config.state_dir` is false.
persistence:
  enabled: false
  size: 1Gi
  # Default: the cluster's default class.
  storageClass: ""

# Connects the nodes to each other, and to those of other regions.
cluster:
  # A Secret whose key `secret` has 64 hex digits, the same in all regions. Required with Redis or other regions.
  # With `hashKey`, it can hold several secrets, one per line, and nodes reload it.
  existingSecret: ""
  # A Secret with the key that hashes callers: 64 hex digits, the same in all regions, and never changed. Without it, the
  # secret serves as the key, and cannot be rotated. In a cluster that already has usage, it must be a copy of the secret.
  hashKey:
    existingSecret: ""
    existingSecretKey: hash-key
  # Use your own CA instead of certificates derived from the secret. The Secret then also needs `ca.pem`, and the
  # region's `node.pem` and `node.key`.
  ownCA: false
  # With an issuer, cert-manager makes the region's certificate. This implies `ownCA`, without the last two keys.
  certManager:
    issuerName: ""
    issuerKind: Issuer
  # The host:port at which other regions reach this one. The chart creates a UDP load balancer for it. If unset, they
  # connect directly to pod IPs.
  address: ""
  # Seed addresses of other regions, as host:port. One reachable seed is enough. Also list all regions in
  # `config.cluster.regions`, because nodes refuse any other.
  seeds: []
  # The UDP port of the pods.
  port: 7946
  # Annotations for the load balancer, or for the headless Service if `address` is unset.
  annotations: {}
  loadBalancer:
    # For example, service.k8s.aws/nlb. It cannot be changed later.
    class: ""
    # The IP address to request. Default: the one in `address`, if that is IPv4.
    ip: ""
    # With "Local", a pod's host answers the balancer's health check, over TCP.
    externalTrafficPolicy: Local
    # The networks from which other regions connect. Default: all.
    sourceRanges: []
    # Seconds to wait after each new pod during an upgrade, so that the load balancer registers it before old pods stop.
    readySeconds: 30

# Additional node settings by table, which override the chart's. See docs/reference/settings.md.
config: {}
#  listen:
#    deadline: 50ms
#  identity:
#    trusted_proxies: [10.0.0.0/8]
#  cluster:
#    regions: { eu: 1, us: 1 }

# Seconds that a terminating pod keeps serving while load balancers deregister it (`listen.drain`). The pod's grace
# period is 25 seconds longer.
drainSeconds: 5

service:
  type: ClusterIP
  port: 8080
  annotations: {}

# Adds a gRPC port to the Service, for Envoy.
grpc:
  enabled: false
  port: 8081

# Secrets that contain the API tokens. See docs/reference/security.md.
tokens:
  # Authorizes resets, credits and caller listings. Without it, they only work through `kubectl exec` or `kubectl
  # port-forward`.
  admin:
    existingSecret: ""
    existingSecretKey: token
  # Authorizes caller lookups, listings and exports, but no changes. Requires `admin`.
  read:
    existingSecret: ""
    existingSecretKey: token
  # Makes checks require the `Tidegate-Check-Token` header. Without it, any pod that reaches the Service can send them.
  # Billed limits require it, or `config.listen.trusted_network: true`.
  check:
    existingSecret: ""
    existingSecretKey: token
  # Authorizes usage reports and per-request limits, which are rejected without it.
  service:
    existingSecret: ""
    existingSecretKey: token

# Restricts ingress to the pods. Both lists use the NetworkPolicy `from` format, except that an empty list allows
# nothing.
networkPolicy:
  enabled: false
  # For checks, over HTTP and gRPC. Default: the pods of this namespace.
  clients:
    - podSelector: {}
  # For port 9090, which Prometheus needs too.
  operators: []

# See docs/recipes/sizing.md. Avoid a CPU limit, since throttling delays checks.
# Any memory limit should be at least 700Mi, to ride out a Redis outage.
resources:
  requests:
    cpu: 250m
    memory: 300Mi

# Probe timings and thresholds. The chart sets the paths: /readyz for readiness, and /healthz otherwise.
startupProbe:
  periodSeconds: 1
  failureThreshold: 60
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 3
readinessProbe:
  periodSeconds: 2
  timeoutSeconds: 2

# PodDisruptionBudget fields, such as minAvailable. Defaults to a maxUnavailable of 1. Set to null to disable.
podDisruptionBudget: {}

# The chart adds the labels of its pods to each constraint.
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

podAnnotations: {}
podLabels: {}

# Both contexts comply with the "restricted" Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

serviceAccount:
  create: true
  # Defaults to the release name if `create` is true, and to "default" otherwise.
  name: ""
  annotations: {}

# Extra environment variables, volumes and mounts, in pod spec format.
extraEnv: []
#  - name: TIDEGATE_LOG_FORMAT
#    value: json
extraVolumes: []
extraVolumeMounts: []

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Labels that your Prometheus selects, such as `release: kube-prometheus-stack`.
  labels: {}
  interval: 15s
  # For nodes with `listen.cert`.
  tlsConfig: {}
# Installs deploy/prometheus/alerts.yaml. The alerts cover all regions, so enable this in one release per Prometheus.
prometheusRule:
  enabled: false
  labels: {}
# Installs dashboard.json as a ConfigMap for the Grafana sidecar. Enable this in one release per Grafana.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"
