# One release is one region. Without any value, it is one node that counts in memory and admits every request.
# `tidegate setup --helm` writes the values for several regions, as docs/recipes/kubernetes.md shows.

# The region's name. Its certificate is for tidegate://<region>.
region: local

# The name of the pods and of all other objects. Default: the name of the release.
fullnameOverride: ""

# How many nodes the region has. More than one need store.kind "redis".
replicaCount: 1

# A HorizontalPodAutoscaler in place of replicaCount. It needs store.kind "redis".
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 8
  # Of resources.requests.cpu.
  targetCPUUtilizationPercentage: 70
  # Removes one pod at a time, since each hands over its counts and its connections.
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 600
      policies:
        - { type: Pods, value: 1, periodSeconds: 120 }

# How pods with Redis are replaced. The pod of a memory store always stops before the next one starts.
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

# The text of the policy file: `--set-file policies=policies.toml`, also with each upgrade. Nodes load a change without
# a restart, when Kubernetes has updated the volume. That takes up to two minutes.
policies: ""

# A Job checks the policies, settings and Secrets before Helm installs or upgrades anything.
check:
  enabled: true

# Where the region counts.
store:
  # "memory" or "redis".
  kind: memory
  # The URL of Redis, such as redis://redis:6379. ${NAME} stands for a variable of extraEnv. A password must be one.
  url: ""
  # A Secret with the URL, in place of `url`, and its key.
  existingSecret: ""
  existingSecretKey: url

# A volume that keeps the counts of a memory store over a restart. `helm uninstall` leaves it.
persistence:
  enabled: false
  size: 1Gi
  # Default: the cluster's default class.
  storageClass: ""

# Connects the nodes to those of other regions.
cluster:
  enabled: false
  # A Secret with `ca.pem` and `secret`, which are the same in all regions, and the region's `node.pem` and `node.key`.
  existingSecret: ""
  # With an issuer, cert-manager makes the region's certificate. The Secret then needs only the first two keys.
  certManager:
    issuerName: ""
    issuerKind: Issuer
  # Where other regions reach this one, as host:port. The chart makes a UDP load balancer for it. Without it, they
  # connect to the pods' own addresses.
  address: ""
  # Other regions to contact first, as host:port. One that runs is enough.
  seeds: []
  # The UDP port of the pods.
  port: 7946
  # Annotations of the load balancer. Without `address`, of the headless Service that lists the pods.
  annotations: {}
  loadBalancer:
    # Such as service.k8s.aws/nlb. Kubernetes refuses to change it later.
    class: ""
    # The IP address to request. Default: the one in `address`, if that is IPv4.
    ip: ""
    # With "Local", a pod's host answers the balancer's health check, over TCP.
    externalTrafficPolicy: Local
    # The networks from which other regions connect. Default: all.
    sourceRanges: []
    # For how many seconds an upgrade waits after each new pod, so that the balancer finds it before the old ones stop.
    readySeconds: 30

# Any other settings of the node file, by table, as docs/reference/settings.md lists them. They replace those of the chart.
config: {}
#  listen:
#    deadline: 50ms
#  identity:
#    trusted_proxies: [10.0.0.0/8]
#  cluster:
#    regions: { eu: 1, us: 1 }

# For how many seconds a stopping pod still answers, while load balancers take it out (`listen.drain`). The pod's grace
# period is 25 seconds longer.
drainSeconds: 5

service:
  type: ClusterIP
  port: 8080
  annotations: {}

# A second port of that Service, for Envoy.
grpc:
  enabled: false
  port: 8081

# Secrets with tokens, as docs/reference/security.md describes them.
tokens:
  # For resets, credits and lists of callers. Without it, these work only by `kubectl exec` and `kubectl port-forward`.
  admin:
    existingSecret: ""
    existingSecretKey: token
  # For reports, and limits that come with a request. Without it, these are refused.
  service:
    existingSecret: ""
    existingSecretKey: token

# Who may connect to the pods. Both lists are like `from` in a NetworkPolicy, but an empty one admits no source.
networkPolicy:
  enabled: false
  # For checks, over HTTP and gRPC. Default: the pods of this namespace.
  clients:
    - podSelector: {}
  # For port 9090, which Prometheus needs too.
  operators: []

# docs/recipes/three-regions.md helps to choose them. A limit of CPU would delay checks.
# A limit of memory should be at least 700Mi, for an outage of Redis.
resources:
  requests:
    cpu: 250m
    memory: 300Mi

# Times and thresholds. The chart adds what is probed: /healthz, and for readiness /readyz.
startupProbe:
  periodSeconds: 1
  failureThreshold: 60
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 3
readinessProbe:
  periodSeconds: 2
  timeoutSeconds: 2

# Its fields, such as minAvailable. Default: maxUnavailable is 1. With null, there is no budget.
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

# Both fit the "restricted" profile of Pod Security Standards.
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
  # Default: the name of the release if it is created, and else "default".
  name: ""
  annotations: {}

# More variables, volumes and mounts for the node, as in a pod.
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
# The alerts of deploy/prometheus/alerts.yaml. They cover all regions, so one release for each Prometheus is enough.
prometheusRule:
  enabled: false
  labels: {}
# A ConfigMap with dashboard.json, for the sidecar of Grafana's chart. One release for each Grafana is enough.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"
