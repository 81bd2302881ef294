# An overlay with an address, an interface and an image. Copy this directory beside the others, write your
# own, and run `kubectl apply -k` on it. For Services only, remove ../control-plane and its patch.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../control-plane
- ../services
images:
- name: kube-vip
  newName: registry.local/kube-vip
  newTag: v1
patches:
- target:
    kind: DaemonSet
    labelSelector: app.kubernetes.io/name=kube-vip-control-plane
  patch: |
    apiVersion: apps/v1
    kind: DaemonSet
    metadata:
      name: any
    spec:
      template:
        spec:
          containers:
          - name: kube-vip
            env:
            - name: address
              value: 192.168.0.40
# Applies to both DaemonSets. Default: the interface of the default route.
- target:
    kind: DaemonSet
  patch: |
    apiVersion: apps/v1
    kind: DaemonSet
    metadata:
      name: any
    spec:
      template:
        spec:
          containers:
          - name: kube-vip
            env:
            - name: vip_interface
              value: eth0
