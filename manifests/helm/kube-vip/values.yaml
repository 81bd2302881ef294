# Settings are kube-vip's variables (docs/settings.md has all of them), under `env`. Values written for
# the Go program's chart mean the same here.

image:
  # None is published: `cargo xtask image` makes one.
  repository: kube-vip
  # The chart's appVersion unless said.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

config:
  # The control plane's virtual IP; needed with cp_enable.
  address: ""

env:
  # Found by the default route unless said.
  vip_interface: ""
  vip_arp: "true"
  svc_enable: "true"
  cp_enable: "false"
  vip_leaderelection: "true"
  # What stays on the node is for the next container: an update breaks no connection.
  vip_keeponexit: "true"
  prometheus_server: ":2112"
# The same with a source: `vip_nodename: {fieldRef: {fieldPath: spec.nodeName}}`.
envValueFrom: {}
envFrom: []
# More flags of `kube-vip manager`.
extraArgs: []

nameOverride: ""
fullnameOverride: ""

serviceAccount:
  create: true
  annotations: {}
  name: ""
rbac:
  create: true

podAnnotations: {}
podLabels: {}
podSecurityContext: {}
# Added to what kube-vip needs.
securityContext: {}

resources:
  requests:
    cpu: 100m
    memory: 128Mi
  # An update may need the maps twice for a moment. No limit for the processor: an owner that is held up
  # loses its addresses.
  limits:
    memory: 1Gi

priorityClassName: system-node-critical
nodeSelector: {}
# All nodes that there are, whatever they are tainted with; `affinity` has fewer.
tolerations:
  - effect: NoSchedule
    operator: Exists
  - effect: NoExecute
    operator: Exists
affinity: {}
hostAliases: []

volumes: []
volumeMounts: []

# A rolling update stops at the first node whose new agent exits within this time.
minReadySeconds: 10
updateStrategy:
  type: RollingUpdate

podMonitor:
  enabled: false
  labels: {}
  annotations: {}
