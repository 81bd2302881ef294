apiVersion: apps/v1
kind: DaemonSet
metadata:
  labels:
    app.kubernetes.io/name: kube-vip-ds
    app.kubernetes.io/version: "0.3.0"
  name: kube-vip-ds
  namespace: kube-system
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: kube-vip-ds
  template:
    metadata:
      annotations:
        container.apparmor.security.beta.kubernetes.io/kube-vip: unconfined
      labels:
        app.kubernetes.io/name: kube-vip-ds
        app.kubernetes.io/version: "0.3.0"
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: node-role.kubernetes.io/master
                operator: Exists
            - matchExpressions:
              - key: node-role.kubernetes.io/control-plane
                operator: Exists
      containers:
      - args:
        - manager
        env:
        - name: vip_arp
          value: "true"
        - name: port
          value: "6443"
        - name: vip_nodename
          valueFrom:
            fieldRef:
              apiVersion: v1
              fieldPath: spec.nodeName
        - name: dns_mode
          value: first
        - name: dhcp_mode
          value: ipv4
        - name: cp_enable
          value: "true"
        - name: cp_namespace
          value: kube-system
        - name: vip_leaderelection
          value: "true"
        - name: vip_leasename
          value: plndr-cp-lock
        - name: vip_leaseduration
          value: "15"
        - name: vip_renewdeadline
          value: "10"
        - name: vip_retryperiod
          value: "2"
        - name: lb_enable
          value: "true"
        - name: lb_port
          value: "6443"
        - name: lb_fwdmethod
          value: local
        - name: address
          value: control-plane.invalid
        - name: prometheus_server
          value: ":2112"
        - name: vip_keeponexit
          value: "true"
        image: kube-vip:0.3.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          exec:
            command:
            - /kube-vip
            - status
            - --alive
            - --instance
            - control-plane
          failureThreshold: 3
          periodSeconds: 20
          timeoutSeconds: 10
        name: kube-vip
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 100m
            memory: 64Mi
        securityContext:
          capabilities:
            add:
            - NET_ADMIN
            - NET_RAW
            - BPF
            - PERFMON
            drop:
            - ALL
          readOnlyRootFilesystem: true
          seLinuxOptions:
            level: s0
            type: spc_t
        volumeMounts:
        - mountPath: /sys/fs/bpf
          name: bpffs
        - mountPath: /host/cgroup
          name: cgroup
          readOnly: true
        - mountPath: /run/kube-vip
          name: run
      hostNetwork: true
      priorityClassName: system-node-critical
      serviceAccountName: kube-vip
      tolerations:
      - effect: NoSchedule
        operator: Exists
      - effect: NoExecute
        operator: Exists
      volumes:
      - hostPath:
          path: /sys/fs/bpf
        name: bpffs
      - hostPath:
          path: /sys/fs/cgroup
        name: cgroup
      - hostPath:
          path: /run/kube-vip
          type: DirectoryOrCreate
        name: run
  updateStrategy: {}
