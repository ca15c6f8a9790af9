{{- if .Values.cluster.certManager.issuerName }}
{{- include "tidegate.certificate" (dict "root" . "name" (printf "%s-certificate" (include "tidegate.fullname" .))) }}
{{- end }}
