apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "highwater.labels" . | nindent 4 }}
data:
  {{- range $id := untilStep (int .Values.firstId) (add .Values.firstId .Values.replicas | int) 1 }}
  {{- $config := include "highwater.config" (dict "root" $ "id" $id "firstId" $.Values.firstId) }}
  node-{{ $id }}.toml: | {{- $config | trim | nindent 4 }}
  {{- end }}
