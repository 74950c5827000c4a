apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "highwater.labels" . | nindent 4 }}
  annotations:
    # Read by the next upgrade. It is not on the StatefulSet, which is deleted to enlarge volumes.
    highwater/spread-hosts: {{ include "highwater.hostSpread" . }}
data:
  {{- $installed := include "highwater.installedConfigMap" . | fromYaml }}
  {{- range $id := untilStep (int .Values.firstId) (add .Values.firstId .Values.replicas | int) 1 }}
  {{- $config := include "highwater.config" (dict "root" $ "id" $id "firstId" $.Values.firstId) }}
  {{- /* A pod that a staged update leaves out restarts with its old image, which may reject the new config. */}}
  {{- if lt $id (add $.Values.firstId (int $.Values.updatePartition)) }}
  {{- $config = dig "data" (printf "node-%d.toml" $id) $config $installed }}
  {{- end }}
  node-{{ $id }}.toml: | {{- $config | trim | nindent 4 }}
  {{- end }}
