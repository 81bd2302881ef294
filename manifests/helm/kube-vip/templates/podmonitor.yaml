{{- $values := include "kube-vip.values" . | fromJson }}
{{- if $values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $values.names.main }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- merge ($values.podMonitor.labels | default dict) (include "kube-vip.labels" . | fromYaml) | toYaml | nindent 4 }}
  {{- with $values.podMonitor.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if ne $values.namespace .Release.Namespace }}
  namespaceSelector:
    matchNames: [{{ quote $values.namespace }}]
  {{- end }}
  selector:
    matchLabels:
      {{- include "kube-vip.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
  - port: monitoring
{{- end }}
