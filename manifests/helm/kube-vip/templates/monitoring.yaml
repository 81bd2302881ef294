{{- $values := include "kube-vip.values" . | fromJson }}
{{- $labels := include "kube-vip.labels" . | fromYaml }}
{{- if ($values.prometheusRule).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $values.names.main }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- merge ($values.prometheusRule.labels | default dict) $labels | toYaml | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if ($values.grafanaDashboard).enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $values.names.main }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- merge ($values.grafanaDashboard.labels | default dict) $labels | toYaml | nindent 4 }}
data:
  kube-vip.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
