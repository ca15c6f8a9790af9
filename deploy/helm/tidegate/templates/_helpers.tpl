{{/* The name of all objects: the release's, with "tidegate" if that is not part of it. */}}
{{- define "tidegate.fullname" -}}
{{- $name := .Release.Name -}}
{{- if not (contains .Chart.Name $name) }}{{ $name = printf "%s-%s" $name .Chart.Name }}{{ end -}}
{{- .Values.fullnameOverride | default $name | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "tidegate.selectorLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "tidegate.labels" -}}
{{ include "tidegate.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "tidegate.serviceAccountName" -}}
{{- .Values.serviceAccount.name | default (ternary (include "tidegate.fullname" .) "default" .Values.serviceAccount.create) -}}
{{- end }}

{{/* Not empty if the region counts in memory. */}}
{{- define "tidegate.inMemory" -}}
{{- $store := merge (dict) (.Values.config.store | default dict) .Values.store -}}
{{- $inferred := ternary "memory" "redis" (empty (or $store.url $store.url_file $store.existingSecret)) -}}
{{- if eq ($store.kind | default $inferred) "memory" }}true{{ end -}}
{{- end }}

{{/* A Certificate of cert-manager for the region. Takes `root`, the `name` of it and its Secret, and `annotations`. */}}
{{- define "tidegate.certificate" -}}
{{- $values := .root.Values -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .name }}
  labels:
    {{- include "tidegate.labels" .root | nindent 4 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  secretName: {{ .name }}
  issuerRef:
    name: {{ $values.cluster.certManager.issuerName }}
    kind: {{ $values.cluster.certManager.issuerKind }}
  uris: ["tidegate://{{ $values.region }}"]
  dnsNames: [node.tidegate.internal]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
{{- end }}

{{/* The node's settings, as JSON. ${POD_NAME} and the like are variables that the node replaces. */}}
{{- define "tidegate.settings" -}}
{{- $values := .Values -}}
{{- $store := dict "kind" (ternary "redis" "memory" (empty (include "tidegate.inMemory" .))) -}}
{{- if $values.store.existingSecret }}{{ $_ := set $store "url_file" "store-url" }}
{{- else if $values.store.url }}{{ $_ := set $store "url" $values.store.url }}{{ end -}}
{{- /* Existing volumes have their snapshot under this name, which is not the node's default. */ -}}
{{- if $values.persistence.enabled }}{{ $_ := set $store "snapshot" "/var/lib/tidegate/counts" }}{{ end -}}
{{- /* On `listen.http`, /readyz stays 200 while the store is down. Otherwise all pods would leave the Service. */ -}}
{{- $listen := dict "http" "0.0.0.0:8080" "admin" "0.0.0.0:9090" "health" true "drain" (printf "%ds" (int $values.drainSeconds)) -}}
{{- if $values.grpc.enabled }}{{ $_ := set $listen "grpc" "0.0.0.0:8081" }}{{ end -}}
{{- if $values.tokens.admin.existingSecret }}{{ $_ := set $listen "admin_token_file" "admin-token" }}{{ end -}}
{{- if $values.tokens.read.existingSecret }}{{ $_ := set $listen "read_token_file" "read-token" }}{{ end -}}
{{- if $values.tokens.check.existingSecret }}{{ $_ := set $listen "check_token_file" "check-token" }}{{ end -}}
{{- if $values.tokens.service.existingSecret }}{{ $_ := set $listen "token_file" "token" }}{{ end -}}
{{- /* The only node of a memory store keeps its name, so that other regions recognise it after a restart. */ -}}
{{- $node := ternary "${POD_NAME}" (include "tidegate.fullname" .) (empty (include "tidegate.inMemory" .)) -}}
{{- $settings := dict "region" $values.region "node" $node "policies" "policies.toml" "listen" $listen "store" $store -}}
{{- if $values.cluster.existingSecret -}}
  {{- $port := int $values.cluster.port -}}
  {{- /* The headless Service lets the pods find each other while Redis is down. */ -}}
  {{- $seeds := prepend $values.cluster.seeds (printf "%s-nodes:%d" (include "tidegate.fullname" .) $port) -}}
  {{- $cluster := dict "listen" (printf "0.0.0.0:%d" $port) "advertise" (printf "${POD_IP}:%d" $port) "seeds" $seeds "secret_file" "secret" -}}
  {{- if ($values.cluster.hashKey).existingSecret }}{{ $_ := set $cluster "hash_key_file" "hash-key" }}{{ end -}}
  {{- if or $values.cluster.ownCA $values.cluster.certManager.issuerName -}}
    {{- $_ := merge $cluster (dict "ca" "ca.pem" "cert" "node.pem" "key" "node.key") -}}
  {{- end -}}
  {{- with $values.cluster.address }}{{ $_ := set $cluster "region_address" . }}{{ end -}}
  {{- /* A node with seeds does not assume that its region is the only one, so say so if nothing points to another. */ -}}
  {{- $extra := $values.config.cluster | default dict -}}
  {{- if not (or (include "tidegate.inMemory" .) $values.cluster.seeds $values.cluster.address $extra.seeds $extra.region_address $extra.regions) -}}
    {{- $_ := set $cluster "regions" (dict $values.region 1) -}}
  {{- end -}}
  {{- $_ := set $settings "cluster" $cluster -}}
{{- end -}}
{{- mustMergeOverwrite $settings (deepCopy $values.config) | toJson -}}
{{- end }}

{{/* Renders a value as TOML. JSON syntax works for everything except tables. */}}
{{- define "tidegate.toml" -}}
{{- if kindIs "map" . -}}
{{- $entries := list -}}
{{- range $key, $value := . }}{{ $entries = append $entries (printf "%s = %s" (quote $key) (include "tidegate.toml" $value)) }}{{ end -}}
{ {{ join ", " $entries }} }
{{- else -}}
{{- toJson . -}}
{{- end -}}
{{- end }}

{{/* The node file. */}}
{{- define "tidegate.nodeFile" -}}
{{- $settings := include "tidegate.settings" . | fromJson -}}
{{- range $key, $value := $settings }}{{ if not (kindIs "map" $value) -}}
{{ $key }} = {{ include "tidegate.toml" $value }}
{{ end }}{{ end -}}
{{- range $table, $entries := $settings }}{{ if kindIs "map" $entries }}
[{{ $table }}]
{{ range $key, $value := $entries -}}
{{ $key }} = {{ include "tidegate.toml" $value }}
{{ end }}
{{- end }}{{ end }}
{{- end }}

{{/* The data of the ConfigMap. */}}
{{- define "tidegate.files" -}}
node.toml: |
  {{- include "tidegate.nodeFile" . | trim | nindent 2 }}
policies.toml: |
  {{- .Values.policies | trim | default "policy = []" | nindent 2 }}
{{- end }}

{{/* Rejects conflicting values. The schema only validates them individually. */}}
{{- define "tidegate.validate" -}}
{{- $settings := include "tidegate.settings" . | fromJson -}}
{{- $cluster := .Values.cluster -}}
{{- $redis := eq $settings.store.kind "redis" -}}
{{- if and .Release.IsUpgrade (not (trim .Values.policies)) -}}
  {{- fail "policies: is missing, so this upgrade would remove all limits. Add --set-file policies=policies.toml. To have no limits, write \"policy = []\" into that file" -}}
{{- end -}}
{{- if and (not $redis) (gt (int .Values.replicaCount) 1) -}}
  {{- fail "replicaCount: the memory store supports only one node per region, since nodes cannot share it. Set store.url, or replicaCount to 1" -}}
{{- end -}}
{{- if .Values.autoscaling.enabled -}}
  {{- if not $redis -}}
    {{- fail "autoscaling.enabled: the memory store supports only one node per region, since nodes cannot share it. Set store.url" -}}
  {{- end -}}
  {{- if gt (int .Values.autoscaling.minReplicas) (int .Values.autoscaling.maxReplicas) -}}
    {{- fail "autoscaling.minReplicas: is above autoscaling.maxReplicas" -}}
  {{- end -}}
  {{- if not ((.Values.resources).requests).cpu -}}
    {{- fail "resources.requests.cpu: is missing. The autoscaler's target is a percentage of it" -}}
  {{- end -}}
{{- end -}}
{{- if and $redis (not (or $settings.store.url $settings.store.url_file)) -}}
  {{- fail "store.url: is missing. Set it to the URL of Redis, or store.existingSecret to the Secret that has the URL" -}}
{{- end -}}
{{- if and .Values.store.url .Values.store.existingSecret -}}
  {{- fail "store.url: conflicts with store.existingSecret. Set only one of them" -}}
{{- end -}}
{{- $urlWithoutVariables := regexReplaceAll "[$]{\\w+}" ($settings.store.url | default "") "" -}}
{{- if regexMatch "://[^/@]*:[^/@]+@" $urlWithoutVariables -}}
  {{- fail "store.url: its password would be readable in a ConfigMap. Put the URL into a Secret, and name that Secret in store.existingSecret" -}}
{{- end -}}
{{- if and (not $redis) (or .Values.store.url .Values.store.existingSecret) -}}
  {{- fail "store.kind: \"memory\" has no URL. Remove it" -}}
{{- end -}}
{{- if and $redis .Values.persistence.enabled -}}
  {{- fail "persistence.enabled: only a memory store needs a volume, since Redis keeps the counts" -}}
{{- end -}}
{{- if and (not $cluster.existingSecret) (or $redis $settings.cluster $cluster.seeds $cluster.address ($cluster.hashKey).existingSecret $cluster.ownCA $cluster.certManager.issuerName) -}}
  {{- fail "cluster.existingSecret: is missing, and Redis and cluster settings need it. Name a Secret whose key `secret` has 64 hex digits, such as the one from `tidegate setup --helm`" -}}
{{- end -}}
{{- if hasKey (.Values.config.listen | default dict) "drain" -}}
  {{- fail "config.listen.drain: set drainSeconds instead, which also extends the grace period of the pods" -}}
{{- end -}}
{{- if and $settings.listen.grpc (not .Values.grpc.enabled) -}}
  {{- fail "config.listen.grpc: set grpc.enabled, which also adds the port to the Service" -}}
{{- end -}}
{{- if and .Values.networkPolicy.enabled .Values.serviceMonitor.enabled (not .Values.networkPolicy.operators) -}}
  {{- fail "networkPolicy.operators: is empty, so Prometheus could not read the metrics. Add its pods" -}}
{{- end -}}
{{- if $settings.listen.client_ca -}}
  {{- fail "config.listen.client_ca: Kubernetes has no certificate for its probes. Remove it, and restrict access with networkPolicy.enabled" -}}
{{- end -}}
{{- end }}
