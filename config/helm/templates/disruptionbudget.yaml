apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "highwater.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pod that keeps failing must not block the drain of its host. The preStop hook still delays an unsafe stop.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "highwater.selector" . | nindent 6 }}
