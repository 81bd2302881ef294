# `standard`, or `go` for the object names, defaults and permissions of Go kube-vip's chart. It decides
# the values marked `by-profile`. If empty: that of the installed release, else `standard`.
profile: ""

# A name that keeps this release apart from other load balancers. It gives objects named kube-vip-NAME,
# separate Leases and ports, and the loadBalancerClass kube-vip.io/NAME. Do not change it later.
installation: ""

image:
  repository: kube-vip
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

config:
  # The control plane's virtual IP; needed with cp_enable.
  address: ""

# Addresses for Services of type LoadBalancer, by pool name; docs/pools.md lists the fields.
# To use MetalLB's objects instead, set env.metallb_enable.
pools: {}
#  default: 192.168.0.200-192.168.0.220
#  dmz: {addresses: [10.0.8.0/28], autoAssign: false, nodes: role=edge}

# Any variable of docs/settings.md. Unless you set them, the standard profile sets `svc_takeover` to "false" and
# `svc_protect_node` to "true".
env:
  # Default: the interface of the default route.
  vip_interface: ""
  vip_arp: "true"
  svc_enable: "true"
  cp_enable: "false"
  vip_leaderelection: by-profile # standard: "true"; go: "false"
  svc_election: by-profile # go: "false"
  lb_enable: by-profile # go: "true"
  lb_port: by-profile # go: "6443"
  vip_subnet: by-profile # go: "32"
  # Leave the eBPF programs to the next container, so that an update breaks no connection.
  vip_keeponexit: by-profile # "true"
  prometheus_server: by-profile # ":2112"; standard: ":2113" if installed beside a control plane's agents
# Variables with a source: `vip_nodename: {fieldRef: {fieldPath: spec.nodeName}}`.
envValueFrom: {}
envFrom: []
# Flags of `kube-vip manager`, as a map whose values may be templates: `{log: 4}`.
# The standard profile also takes a list: `[--log, "4"]`.
extraArgs:

nameOverride: ""
namespaceOverride: ""
# Like the Go chart, `profile: go` ignores this, `serviceAccount.create` and `serviceAccount.name`.
fullnameOverride: ""

serviceAccount:
  create: true
  annotations: {}
  name: ""
rbac:
  create: true
  # No access to Pods, and updates of only this release's Leases. SECURITY.md lists what that rules out.
  narrow: false

# Annotations of the DaemonSet.
annotations: {}
podAnnotations: {}
podLabels: {}
# The Go chart's name for podLabels.
extraLabels: {}
podSecurityContext: {}
# Added to what kube-vip needs.
securityContext: {}

resources:
  requests:
    cpu: by-profile # standard: 100m
    memory: by-profile # standard: 128Mi
  # An update may briefly need the maps twice. There is no CPU limit, because a throttled owner
  # loses its addresses.
  limits:
    memory: by-profile # standard: 1Gi

priorityClassName: by-profile # standard: system-node-critical
nodeSelector: {}
tolerations: by-profile # standard: all taints; go: the control plane's
affinity: {}
hostAliases: []

volumes: []
volumeMounts: []

# A rolling update stops at the first node whose new agent exits within this time.
minReadySeconds: 10
updateStrategy:
  type: RollingUpdate

# A Job that removes the programs, rules and addresses from the nodes during `helm uninstall`.
uninstallHook:
  enabled: true
  # How long it waits for the nodes.
  timeoutSeconds: 120
  # Run it as Argo CD's PostDelete hook instead.
  argoCD: false

podMonitor:
  enabled: false
  labels: {}
  annotations: {}

# Alerts and the dashboard need env.prometheus_details: "true".
prometheusRule:
  enabled: false
  labels: {}

# A ConfigMap for Grafana's dashboard sidecar.
grafanaDashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"
