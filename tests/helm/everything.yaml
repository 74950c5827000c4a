# Turns on every optional part of the chart.
image: highwater
replicas: 1
clusterName: shop
listeners: { native: certificate, kafka: anonymous, rocketmq: login, rocketmq_grpc: login, amqp: certificate }
external:
  host: machine.example.org
  type: NodePort
  listeners: { kafka: certificate, rocketmq: login, rocketmq_grpc: login, amqp: login }
  annotations: { example.org/node: "{id}" }
  serviceSpec: { externalTrafficPolicy: Cluster }
archive: { url: s3://history/shop, endpoint: "http://store.example.org:9000", region: eu-central-1 }
config: |
  [node]
  rack = "rack-{id}"
  drain_ms = 20_000

  [[listener]]
  kind = "http"
  bind = "0.0.0.0:7428"
  console = true
  tls = "required"
  require_login = true
  certificate = "/etc/highwater/secrets/console/node-{id}.pem"
  key = "/etc/highwater/secrets/console/node-{id}.key"
secrets: [console]
env:
  - { name: HIGHWATER__TOPICS__PARTITIONS, value: "2" }
spread: { hosts: required, zones: required }
storage: { size: 1Ti, className: fast }
podAnnotations: { prometheus.io/port: "7423" }
podSpec:
  nodeSelector: { disk: ssd }
