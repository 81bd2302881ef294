# A DaemonSet for the control plane's VIP. An overlay must set the address, as ../example does.
# The placeholder here never resolves, so no node holds a VIP until then.
#
# The manifests are what these commands print, and a test compares them:
#   kube-vip manifest rbac --controlplane --address control-plane.invalid --arp --leaderElection \
#     --enableLoadBalancer --features events > rbac.yaml
#   kube-vip manifest daemonset --controlplane --address control-plane.invalid --arp --leaderElection \
#     --enableLoadBalancer --inCluster --taint > daemonset.yaml
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- rbac.yaml
- daemonset.yaml
# Distinct names let one overlay include ../services too.
nameSuffix: -control-plane
labels:
- pairs:
    app.kubernetes.io/name: kube-vip-control-plane
  includeSelectors: true
