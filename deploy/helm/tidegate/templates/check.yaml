{{- /* A hook: Helm changes nothing until a node has accepted the new files. */}}
{{- if .Values.check.enabled }}
{{- $name := printf "%s-check" (include "tidegate.fullname" .) }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- if .Values.serviceAccount.create }}
# The nodes' service account does not exist yet on the first install.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
  annotations:
    {{- merge (dict) $hook (.Values.serviceAccount.annotations | default dict) | toYaml | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
{{- if .Values.cluster.certManager.issuerName }}
---
# The nodes' certificate does not exist before the first installation either, so the Job gets one of its own. Its pod
# starts when cert-manager has filled this Secret. As a hook, the Secret is deleted afterwards.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-certificate
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "-1"
---
{{ include "tidegate.certificate" (dict "root" . "name" (printf "%s-certificate" $name) "annotations" $hook) }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
data:
  {{- include "tidegate.files" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- include "tidegate.labels" . | nindent 4 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Shorter than Helm's default timeout. A pod that is missing its image or a Secret would otherwise hang.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      # Services must not select this pod, and the sidecar of a mesh would keep it running.
      labels:
        {{- merge (dict "app.kubernetes.io/name" "tidegate-check" "sidecar.istio.io/inject" "false") (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "linkerd.io/inject" "disabled") (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ ternary $name (include "tidegate.serviceAccountName" .) .Values.serviceAccount.create }}
      {{- include "tidegate.pod" . | nindent 6 }}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity:
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
      {{- end }}
      containers:
        - name: check
          args: [serve, --check, --config, /etc/tidegate/node.toml]
          {{- include "tidegate.container" . | nindent 10 }}
      volumes:
        {{- include "tidegate.volumes" (dict "root" . "name" $name) | nindent 8 }}
        {{- if .Values.persistence.enabled }}
        - { name: counts, emptyDir: {} }
        {{- end }}
{{- end }}
