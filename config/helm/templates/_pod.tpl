{{/*
`spread.hosts`, or `custom` if `podSpec` replaces it. An upgrade never tightens the rule by itself, because pods that
share a host may have volumes that no other host can attach.
*/}}
{{- define "highwater.hostSpread" -}}
{{- if hasKey ((.Values.podSpec).affinity | default dict) "podAntiAffinity" -}}
custom
{{- else }}
{{- $installed := include "highwater.installedConfigMap" . | fromYaml | dig "metadata" "annotations" "highwater/spread-hosts" "" }}
{{- (.Values.spread).hosts | default (or .Release.IsInstall (eq $installed "required") | ternary "required" "preferred") }}
{{- end }}
{{- end }}

{{/* The fields of the nodes' pod spec that `podSpec` can set, as YAML. */}}
{{- define "highwater.podSpec" -}}
{{- $spec := include "highwater.podDefaults" . | fromYaml }}
{{- range $key, $value := omit (.Values.podSpec | default dict) "affinity" }}{{ $_ := set $spec $key $value }}{{ end }}
{{- range $key, $value := (.Values.podSpec).affinity }}{{ $_ := set $spec.affinity $key $value }}{{ end }}
{{- toYaml $spec }}
{{- end }}

{{- define "highwater.podDefaults" }}
{{- $nodes := dict "matchLabels" (include "highwater.selector" . | fromYaml) }}
{{- $sameHost := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $nodes }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
affinity:
  podAntiAffinity:
    {{- if eq (include "highwater.hostSpread" .) "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {{ toJson $sameHost }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - { weight: 100, podAffinityTerm: {{ toJson $sameHost }} }
    {{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    labelSelector: {{ toJson $nodes }}
    maxSkew: 1
    whenUnsatisfiable: {{ eq (.Values.spread).zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    # A zone does not count if the pods tolerate none of its hosts.
    nodeTaintsPolicy: Honor
{{- end }}
