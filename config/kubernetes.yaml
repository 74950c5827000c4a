# A cluster of three nodes, for Kubernetes 1.31 or later. Set `image` to your build of config/Dockerfile. These commands
# create certificates for up to five nodes in the namespace `default`:
#
#   highwater cert ca
#   highwater cert node --node={1..5} --host 'highwater-{id}.highwater.default.svc'
#   kubectl create secret generic highwater-tls --from-file=highwater-certs/{ca.pem,node-{1..5}.{pem,key}}
#   kubectl apply -f config/kubernetes.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: highwater
data:
  # The keys that differ between pods are environment variables of the StatefulSet.
  node.toml: |
    [cluster]
    name = "highwater"
    seeds = [
      { id = 1, peer = "highwater-1.highwater:7421", control = "highwater-1.highwater:7422" },
      { id = 2, peer = "highwater-2.highwater:7421", control = "highwater-2.highwater:7422" },
      { id = 3, peer = "highwater-3.highwater:7421", control = "highwater-3.highwater:7422" },
    ]

    [node]
    data_dir = "/var/lib/highwater/data"
    peer_bind = "0.0.0.0:7421"
    control_bind = "0.0.0.0:7422"

    [[listener]]
    kind = "native"
    bind = "0.0.0.0:7420"
    client_certificates = true

    [[listener]]
    kind = "kafka"
    bind = "0.0.0.0:9092"
    client_certificates = true

    [[listener]]
    kind = "http"
    bind = "0.0.0.0:7423"
    anonymous = true

    [tls]
    ca = "/etc/highwater/tls/ca.pem"
---
# Headless: nodes and clients connect to each pod by its own name.
apiVersion: v1
kind: Service
metadata:
  name: highwater
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector:
    app: highwater
  ports:
    - { name: native, port: 7420, protocol: UDP }
    - { name: kafka, port: 9092 }
    - { name: http, port: 7423 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: highwater
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: highwater
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: highwater
spec:
  serviceName: highwater
  replicas: 3
  # The ordinal is the node's id, and ids start at 1.
  ordinals:
    start: 1
  # All seeds must run before any of them is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: highwater
  template:
    metadata:
      labels:
        app: highwater
    spec:
      terminationGracePeriodSeconds: 120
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
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: highwater
      containers:
        - name: highwater
          image: highwater
          imagePullPolicy: IfNotPresent
          args: [serve, --config, /etc/highwater/config/node.toml, --output, json]
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: HIGHWATER__NODE__ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: HIGHWATER__NODE__PEER_ADVERTISED, value: "$(POD).highwater:7421" }
            - { name: HIGHWATER__NODE__CONTROL_ADVERTISED, value: "$(POD).highwater:7422" }
            - { name: HIGHWATER__LISTENER__0__ADVERTISED, value: "$(POD).highwater.$(NAMESPACE).svc:7420" }
            - { name: HIGHWATER__LISTENER__1__ADVERTISED, value: "$(POD).highwater.$(NAMESPACE).svc:9092" }
            - { name: HIGHWATER__TLS__CERTIFICATE, value: "/etc/highwater/tls/node-$(HIGHWATER__NODE__ID).pem" }
            - { name: HIGHWATER__TLS__KEY, value: "/etc/highwater/tls/node-$(HIGHWATER__NODE__ID).key" }
            # For commands that run in the pod, such as `kubectl exec highwater-1 -- highwater cluster status`.
            - { name: HIGHWATER_SERVER, value: localhost }
            - { name: HIGHWATER_CA, value: /etc/highwater/tls/ca.pem }
            - { name: HIGHWATER_CERTIFICATE, value: "$(HIGHWATER__TLS__CERTIFICATE)" }
            - { name: HIGHWATER_KEY, value: "$(HIGHWATER__TLS__KEY)" }
          ports:
            - { name: native, containerPort: 7420, protocol: UDP }
            - { name: peer, containerPort: 7421, protocol: UDP }
            - { name: control, containerPort: 7422, protocol: UDP }
            - { name: http, containerPort: 7423 }
            - { name: kafka, containerPort: 9092 }
          # Allows ten minutes to recover the log.
          startupProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /health/live, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /health/ready, port: http }
            periodSeconds: 5
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: config, mountPath: /etc/highwater/config }
            - { name: tls, mountPath: /etc/highwater/tls }
            - { name: data, mountPath: /var/lib/highwater }
      volumes:
        - name: config
          configMap: { name: highwater }
        - name: tls
          # 288 is the mode 0440.
          secret: { secretName: highwater-tls, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
