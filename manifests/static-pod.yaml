# kube-vip as a static Pod: put this file into /etc/kubernetes/manifests and the configuration into
# /etc/kube-vip/config.yaml on each host (`kube-vip sample config` prints one to begin with).
#
# This file is not tested on a real kubelet. Build the image with `cargo xtask image`.
apiVersion: v1
kind: Pod
metadata:
  name: kube-vip
  namespace: kube-system
  labels:
    app.kubernetes.io/name: kube-vip
  annotations:
    # For Kubernetes before 1.30, which does not know `appArmorProfile`.
    container.apparmor.security.beta.kubernetes.io/kube-vip: unconfined
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  containers:
  - name: kube-vip
    image: kube-vip:0.3.0
    imagePullPolicy: IfNotPresent
    args:
    - start
    - -c
    - /etc/kube-vip/config.yaml
    # An upgrade breaks no connection; `kube-vip cleanup` takes the data plane away.
    - --keep-on-exit
    # Restarts an agent that hangs.
    livenessProbe:
      exec:
        command:
        - /kube-vip
        - status
        - --alive
      periodSeconds: 20
      timeoutSeconds: 10
      failureThreshold: 3
    # Mostly eBPF maps, sized by `limits` in the configuration.
    resources:
      requests:
        cpu: 100m
        memory: 160Mi
      limits:
        memory: 512Mi
    securityContext:
      readOnlyRootFilesystem: true
      # The default AppArmor and SELinux profiles forbid loading or pinning eBPF programs.
      appArmorProfile:
        type: Unconfined
      seLinuxOptions:
        type: spc_t
        level: s0
      capabilities:
        drop:
        - ALL
        add:
        - NET_ADMIN   # addresses, neighbours, attaching programs
        - NET_RAW     # announcements
        - BPF         # maps and programs
        - PERFMON     # the verifier's checks of pointers
        - NET_BIND_SERVICE # an HTTP proxy on a port below 1024
    volumeMounts:
    - name: config
      mountPath: /etc/kube-vip
      readOnly: true
    # Programs and maps are pinned here, so that they outlive the container.
    - name: bpffs
      mountPath: /sys/fs/bpf
    # The host's cgroups, so that processes on this host reach the virtual IP too.
    - name: cgroup
      mountPath: /host/cgroup
      readOnly: true
    # The status socket, and locks against other instances on this host.
    - name: run
      mountPath: /run/kube-vip
    # Raft state.
    - name: state
      mountPath: /var/lib/kube-vip
  volumes:
  - name: config
    hostPath:
      path: /etc/kube-vip
      type: Directory
  - name: bpffs
    hostPath:
      path: /sys/fs/bpf
      type: Directory
  - name: cgroup
    hostPath:
      path: /sys/fs/cgroup
      type: Directory
  - name: run
    hostPath:
      path: /run/kube-vip
      type: DirectoryOrCreate
  - name: state
    hostPath:
      path: /var/lib/kube-vip
      type: DirectoryOrCreate
