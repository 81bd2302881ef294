{{- $env := .Values.env }}
{{- $from := .Values.envValueFrom }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "kube-vip.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kube-vip.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "kube-vip.selectorLabels" . | nindent 6 }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  updateStrategy:
    {{- toYaml .Values.updateStrategy | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "kube-vip.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # For Kubernetes before 1.30, which does not know `appArmorProfile`.
        container.apparmor.security.beta.kubernetes.io/kube-vip: unconfined
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      hostNetwork: true
      serviceAccountName: {{ include "kube-vip.serviceAccountName" . }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.hostAliases }}
      hostAliases:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
      - name: kube-vip
        image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        args:
        - manager
        {{- range .Values.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        env:
        {{- if and (eq (toString $env.cp_enable) "true") (not (hasKey $env "address")) (not (hasKey $env "vip_address")) }}
        - name: address
          value: {{ required "config.address: write the control plane's virtual IP, or set env.cp_enable to \"false\"" .Values.config.address | quote }}
        {{- end }}
        {{- if not (or (hasKey $env "vip_nodename") (hasKey $from "vip_nodename")) }}
        - name: vip_nodename
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        {{- end }}
        {{- range $name, $value := $env }}
        {{- if ne (toString $value) "" }}
        - name: {{ $name | quote }}
          value: {{ toString $value | quote }}
        {{- end }}
        {{- end }}
        {{- range $name, $value := $from }}
        - name: {{ $name | quote }}
          valueFrom:
            {{- toYaml $value | nindent 12 }}
        {{- end }}
        {{- with .Values.envFrom }}
        envFrom:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- if eq (toString (get $env "prometheus_server")) ":2112" }}
        ports:
        - name: monitoring
          containerPort: 2112
          hostPort: 2112
        {{- end }}
        livenessProbe:
          exec:
            command: [/kube-vip, status, --alive]
          periodSeconds: 20
          timeoutSeconds: 10
          failureThreshold: 3
        {{- with .Values.resources }}
        resources:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- $needed := dict "readOnlyRootFilesystem" true "appArmorProfile" (dict "type" "Unconfined") "seLinuxOptions" (dict "type" "spc_t" "level" "s0") }}
        {{- $given := omit .Values.securityContext "capabilities" }}
        {{- $more := dig "capabilities" "add" list .Values.securityContext }}
        securityContext:
          {{- toYaml (merge (deepCopy $given) $needed) | nindent 10 }}
          capabilities:
            drop: [ALL]
            add:
              {{- toYaml (concat (list "NET_ADMIN" "NET_RAW" "BPF" "PERFMON") $more | uniq) | nindent 14 }}
        volumeMounts:
        # Programs and maps are pinned here, so that they outlive the container.
        - name: bpffs
          mountPath: /sys/fs/bpf
        # The host's cgroups, so that processes on the node reach the virtual IP too.
        - name: cgroup
          mountPath: /host/cgroup
          readOnly: true
        # The status socket, and locks against other instances on the node.
        - name: run
          mountPath: /run/kube-vip
        {{- with .Values.volumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
      - name: bpffs
        hostPath:
          path: /sys/fs/bpf
      - name: cgroup
        hostPath:
          path: /sys/fs/cgroup
      - name: run
        hostPath:
          path: /run/kube-vip
          type: DirectoryOrCreate
      {{- with .Values.volumes }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
