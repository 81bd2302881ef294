{{- $values := include "kube-vip.values" . | fromJson }}
{{- if $values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $values.names.account }}
  namespace: {{ $values.namespace }}
  labels:
    {{- include "kube-vip.labels" . | nindent 4 }}
  {{- with $values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
