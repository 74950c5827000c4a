{{- if ne .Values.checkBeforeUpdate false }}
{{- $nodeSpec := include "highwater.podSpec" . | fromYaml }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-update-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "highwater.labels" . | nindent 4 }}
  annotations:
    # Not `pre-rollback`: a rollback is the remedy for an update that has left a node down.
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends a pod that cannot start, within Helm's default timeout.
  activeDeadlineSeconds: 240
  # `helm uninstall` does not delete a failed hook.
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      # The Service, the disruption budget and the spread rules must not select this pod.
      labels:
        app.kubernetes.io/name: highwater-update-check
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
    spec:
      {{- pick $nodeSpec
        "automountServiceAccountToken" "dnsConfig" "dnsPolicy" "enableServiceLinks" "imagePullSecrets" "nodeSelector"
        "priorityClassName" "runtimeClassName" "securityContext" "serviceAccountName" "tolerations"
        | toYaml | nindent 6 }}
      {{- with $nodeSpec.affinity.nodeAffinity }}
      affinity: { nodeAffinity: {{ toJson . }} }
      {{- end }}
      restartPolicy: Never
      containers:
        - name: check
          image: {{ quote .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          # Unlike `highwater cluster status`, the readiness check needs no login when ACLs are enforced.
          command:
            - bash
            - -c
            - |
              status=0
              for id in {{ untilStep (int .Values.firstId) (add .Values.firstId .Values.replicas | int) 1 | join " " }}; do
                # The ConfigMap is not updated yet, so it lacks the nodes that this update adds.
                [ -e /etc/highwater/config/node-$id.toml ] || continue

                url=http://{{ .Release.Name }}-$id.{{ .Release.Name }}:7423/health/ready
                # The retries allow for a new pod's network to come up.
                for delay in 0 2 4; do
                  sleep $delay
                  reason=`curl --silent --show-error --fail-with-body --noproxy '*' --max-time 5 $url 2>&1` && continue 2
                done
                echo "node $id is not ready: $reason" >&2
                status=1
              done
              [ $status = 0 ] || echo "update refused; restore these nodes, or pass --no-hooks if the update fixes them" >&2
              exit $status
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { cpu: 100m, memory: 64Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: config, mountPath: /etc/highwater/config }
      volumes:
        # Optional, because some deployment tools also run this hook before the installation.
        - name: config
          configMap: { name: {{ quote .Release.Name }}, optional: true }
{{- end }}
