# Sets every chart value, to a non-default where possible.
region: eu
replicaCount: 3
autoscaling: { enabled: true, minReplicas: 4, maxReplicas: 5, targetCPUUtilizationPercentage: 50, behavior: { scaleUp: { stabilizationWindowSeconds: 30 } } }
rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
image: { repository: registry.example/tidegate, tag: "1", pullPolicy: Always }
imagePullSecrets: [{ name: registry }]
policies: |
  [[policy]]
  name = "public-api"
  key = ["api_key", "ip"]

  [[policy.limit]]
  name = "hourly"
  quota = 1_000
  window = "1h"
store: { kind: redis, existingSecret: redis, existingSecretKey: address }
cluster:
  existingSecret: tidegate
  hashKey: { existingSecret: callers, existingSecretKey: key }
  ownCA: true
  certManager: { issuerName: limits, issuerKind: ClusterIssuer }
  seeds: ["us.example.com:7946"]
  address: "192.0.2.7:443"
  port: 7947
  loadBalancer: { class: example.com/udp, ip: 10.0.0.7, readySeconds: 5, externalTrafficPolicy: Cluster, sourceRanges: [192.0.2.0/24] }
  annotations: { external-dns.alpha.kubernetes.io/hostname: eu.example.com }
config:
  listen: { deadline: 150ms, max_connections: 20000 }
  store: { max_calls: 4096, breaker: { consecutive_failures: 10, p95: "off" } }
  identity: { trusted_proxies: [10.0.0.0/8], headers: { device: X-Device-ID } }
  cluster: { regions: { eu: 1, us: 2 } }
drainSeconds: 20
service: { type: LoadBalancer, port: 80, annotations: { a: b } }
grpc: { enabled: true, port: 81 }
tokens:
  admin: { existingSecret: operators }
  check: { existingSecret: gateways, existingSecretKey: check }
  service: { existingSecret: gateways, existingSecretKey: tidegate }
networkPolicy:
  enabled: true
  clients: [{ ipBlock: { cidr: 10.0.0.0/8 } }]
  operators: [{ podSelector: { matchLabels: { app: prometheus } } }]
resources: { requests: { cpu: "1", memory: 256Mi }, limits: { memory: 1Gi } }
startupProbe: { periodSeconds: 2 }
livenessProbe: { periodSeconds: 3 }
readinessProbe: { periodSeconds: 4 }
podDisruptionBudget: { maxUnavailable: 25% }
topologySpreadConstraints: [{ topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: DoNotSchedule }]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/arch, operator: In, values: [amd64] }] }]
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: { matchLabels: { app.kubernetes.io/name: tidegate } }
nodeSelector: { kubernetes.io/os: linux }
tolerations: [{ key: edge, operator: Exists }]
priorityClassName: high
podAnnotations: { a: b }
podLabels: { a: b }
serviceAccount: { create: true, name: limiter, annotations: { a: b } }
extraEnv: [{ name: TIDEGATE_LOG_FORMAT, value: json }]
extraVolumes: [{ name: more, emptyDir: {} }]
extraVolumeMounts: [{ name: more, mountPath: /more }]
serviceMonitor: { enabled: true, labels: { release: prometheus }, interval: 5s, tlsConfig: { insecureSkipVerify: true } }
dashboard: { enabled: true, labels: { a: b } }
prometheusRule: { enabled: true, labels: { release: prometheus } }
