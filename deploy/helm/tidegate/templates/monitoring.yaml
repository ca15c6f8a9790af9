{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tidegate.fullname" . }}
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alerts and the dashboard need the job "tidegate", and the two labels below.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "tidegate.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: admin
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if hasKey (include "tidegate.settings" . | fromJson).listen "cert" }}
      scheme: https
      {{- end }}
      {{- with .Values.serviceMonitor.tlsConfig }}
      tlsConfig:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      relabelings:
        - targetLabel: tidegate_region
          replacement: {{ .Values.region | quote }}
        - targetLabel: tidegate_node
          {{- if include "tidegate.inMemory" . }}
          replacement: {{ include "tidegate.fullname" . }}
          {{- else }}
          sourceLabels: [__meta_kubernetes_pod_name]
          {{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "tidegate.fullname" . }}
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "alerts.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tidegate.fullname" . }}-dashboard
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
    {{- with .Values.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  tidegate.json: |
    {{- .Files.Get "dashboard.json" | trim | nindent 4 }}
{{- end }}
