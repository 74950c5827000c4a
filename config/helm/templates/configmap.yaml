apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "highwater.labels" . | nindent 4 }}
data:
  {{- range $id := untilStep 1 (add1 .Values.replicas | int) 1 }}
  node-{{ $id }}.toml: | {{- include "highwater.config" (dict "root" $ "id" $id) | trim | nindent 4 }}
  {{- end }}
