# Headless: nodes and clients connect to each pod by its own name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "highwater.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node must reach the others before it is ready, and while its pod terminates.
  publishNotReadyAddresses: true
  selector: {{- include "highwater.selector" . | nindent 4 }}
  ports:
    - { name: http, port: 7423 }
{{- with $external := .Values.external }}
{{- if .host }}
{{- range $id := untilStep (int $.Values.firstId) (add $.Values.firstId $.Values.replicas | int) 1 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $id }}-external
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "highwater.labels" $ | nindent 4 }}
  annotations: {{ toJson $external.annotations | replace "{id}" (toString $id) }}
spec:
  type: {{ $external.type }}
  # A node still leads partitions while its preStop hook waits.
  publishNotReadyAddresses: true
  selector:
    {{- include "highwater.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ $id }}
  ports:
    {{- range $listener := (include "highwater.listeners" (dict "root" $ "id" $id) | fromYaml).listeners }}
    {{- if .external }}
    {{- range ternary (list "TCP" "UDP") (list "TCP") (and (eq .kind "native") $external.udp) }}
    - name: {{ replace "_" "-" $listener.kind }}{{ if eq . "UDP" }}-udp{{ end }}
      protocol: {{ . }}
      port: {{ $listener.port }}
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ $listener.published }}
      {{- end }}
    {{- end }}
    {{- end }}
    {{- end }}
  {{- range $key, $value := $external.serviceSpec }}
  {{- if has $key (list "type" "publishNotReadyAddresses" "selector" "ports") }}
  {{- fail (printf "external.serviceSpec sets %s, which the chart derives from its values; remove this key" $key) }}
  {{- end }}
  {{ $key }}: {{ toJson $value | replace "{id}" (toString $id) }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
