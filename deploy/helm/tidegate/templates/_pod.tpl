{{/* Pod settings shared by the nodes and the validation Job. */}}

{{- define "tidegate.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The mount of the state directory. A memory store without a persistent volume has none, since a snapshot in an emptyDir
would be lost with the pod. With Redis, /var/lib/tidegate stays free for extraVolumeMounts, such as a policy cache.
*/}}
{{- define "tidegate.stateMount" -}}
{{- if .Values.persistence.enabled -}}
{ name: counts, mountPath: /var/lib/tidegate }
{{- else if not (include "tidegate.inMemory" .) -}}
{ name: pending-usage, mountPath: /var/lib/tidegate-pod }
{{- end -}}
{{- end }}

{{- define "tidegate.container" -}}
{{- $values := .Values -}}
{{- $state := include "tidegate.stateMount" . | fromYaml -}}
image: "{{ $values.image.repository }}:{{ $values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ $values.image.pullPolicy }}
env:
  - name: POD_NAME
    valueFrom: { fieldRef: { fieldPath: metadata.name } }
  - name: POD_IP
    valueFrom: { fieldRef: { fieldPath: status.podIP } }
  {{- with $state }}
  - { name: STATE_DIRECTORY, value: {{ .mountPath }} }
  {{- end }}
  {{- with $values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
securityContext:
  {{- toYaml $values.securityContext | nindent 2 }}
resources:
  {{- toYaml $values.resources | nindent 2 }}
volumeMounts:
  - { name: settings, mountPath: /etc/tidegate, readOnly: true }
  {{- with $state }}
  - {{ toJson . }}
  {{- end }}
  {{- with $values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* All volumes but `counts`. Takes `root`, and the ConfigMap's `name`, which also prefixes the Certificate's. */}}
{{- define "tidegate.volumes" -}}
{{- $values := .root.Values -}}
{{- $cluster := $values.cluster -}}
# One folder with all files, so that Kubernetes can update them in place. It never updates a `subPath` mount.
- name: settings
  projected:
    defaultMode: 0440
    sources:
      - configMap:
          name: {{ .name }}
      {{- range $path, $owner := dict "store-url" $values.store "hash-key" ($cluster.hashKey | default dict) "admin-token" $values.tokens.admin "read-token" $values.tokens.read "check-token" $values.tokens.check "token" $values.tokens.service }}
      {{- with $owner.existingSecret }}
      - secret:
          name: {{ . }}
          items: [{ key: {{ quote $owner.existingSecretKey }}, path: {{ $path }} }]
      {{- end }}
      {{- end }}
      {{- with $cluster.existingSecret }}
      - secret:
          name: {{ . }}
          items:
            - { key: secret, path: secret }
            {{- if $cluster.certManager.issuerName }}
            - { key: ca.pem, path: ca.pem }
            {{- else if $cluster.ownCA }}
            - { key: ca.pem, path: ca.pem }
            - { key: node.pem, path: node.pem }
            - { key: node.key, path: node.key }
            {{- end }}
      {{- end }}
      {{- if $cluster.certManager.issuerName }}
      - secret:
          name: {{ .name }}-certificate
          items: [{ key: tls.crt, path: node.pem }, { key: tls.key, path: node.key }]
      {{- end }}
{{- if not (include "tidegate.inMemory" .root) }}
- { name: pending-usage, emptyDir: {} }
{{- end }}
{{- with $values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}
