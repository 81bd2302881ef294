apiVersion: v2
name: kube-vip
description: A virtual IP and load balancer for Kubernetes, for the control plane and for Services
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.24.0-0"
