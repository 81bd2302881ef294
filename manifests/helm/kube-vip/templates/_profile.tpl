{{/* The values that replace `by-profile`. A key without an entry is omitted. */}}
{{- define "kube-vip.profiles" -}}
standard:
  env:
    vip_leaderelection: "true"
    vip_keeponexit: "true"
    prometheus_server: ":2112"
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  priorityClassName: system-node-critical
  tolerations:
  - {operator: Exists, effect: NoSchedule}
  - {operator: Exists, effect: NoExecute}
go:
  env:
    vip_leaderelection: "false"
    svc_election: "false"
    lb_enable: "true"
    lb_port: "6443"
    vip_subnet: "32"
    prometheus_server: ":2112"
  tolerations:
  - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
{{- end }}

{{/*
Replaces `by-profile` in place. Arguments: values, defaults. A placeholder is needed because
a template cannot distinguish a default from a user's value, nor a missing key from a user's null.
*/}}
{{- define "kube-vip.applyDefaults" -}}
{{- $values := first . }}
{{- $defaults := last . | default dict }}
{{- range $key, $value := $values }}
  {{- if kindIs "map" $value }}
    {{- include "kube-vip.applyDefaults" (list $value (get $defaults $key)) }}
  {{- else if eq (toString $value) "by-profile" }}
    {{- if hasKey $defaults $key }}
      {{- $_ := set $values $key (get $defaults $key) }}
    {{- else }}
      {{- $_ := unset $values $key }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The profile of this release's installed DaemonSet; empty if there is none, or no cluster to query.
Arguments: root context, namespace, name.
*/}}
{{- define "kube-vip.installedProfile" -}}
{{- $release := (first .).Release }}
{{- if $release.IsUpgrade }}
  {{- $metadata := (lookup "apps/v1" "DaemonSet" (index . 1) (index . 2)).metadata | default dict }}
  {{- if eq (dig "annotations" "meta.helm.sh/release-name" "" $metadata) $release.Name }}
    {{- /* The Go chart does not label its DaemonSet. */}}
    {{- $implied := ternary "go" "standard" (empty (dig "labels" "helm.sh/chart" "" $metadata)) }}
    {{- dig "annotations" "kube-vip.io/chart-profile" $implied $metadata }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Non-empty if this release was installed beside the control plane's agents, which have the service account `kube-vip`
and port 2112. Arguments as above.
*/}}
{{- define "kube-vip.isBesideControlPlane" -}}
{{- if (first .).Release.IsUpgrade }}
  {{- dig "metadata" "annotations" "kube-vip.io/beside-control-plane" "" (lookup "apps/v1" "DaemonSet" (index . 1) (index . 2)) }}
{{- else }}
  {{- $lease := lookup "coordination.k8s.io/v1" "Lease" "kube-system" "plndr-cp-lock" }}
  {{- if or (dig "spec" "holderIdentity" "" $lease) (lookup "v1" "ServiceAccount" "kube-system" "kube-vip") }}true{{ end }}
{{- end }}
{{- end }}

{{/*
The values as JSON, with the profile applied, and with `names`, `namespace` and `args` added.
`helm upgrade --reuse-values` replaces values.yaml with the previous chart's, so any key may be missing.
*/}}
{{- define "kube-vip.values" -}}
{{- $values := toJson .Values | fromJson }}
{{- $name := include "kube-vip.name" . }}
{{- $namespace := $values.namespaceOverride | default .Release.Namespace }}

{{- /* Only the Go chart's reused values have `extraLabels` without `podLabels`. */}}
{{- $implied := ternary "go" "standard" (and (hasKey $values "extraLabels") (not (hasKey $values "podLabels")) (not (hasKey $values "profile"))) }}
{{- $profile := $values.profile | default (include "kube-vip.installedProfile" (list . $namespace $name)) | default $implied | toString }}
{{- $defaults := get (include "kube-vip.profiles" . | fromYaml) $profile }}
{{- if not $defaults }}
  {{- fail (printf "invalid profile %q: expected \"standard\" or \"go\"" $profile) }}
{{- end }}
{{- $_ := set $values "installation" (include "kube-vip.installation" .) }}
{{- if $values.installation }}
  {{- $_ := unset $defaults.env "prometheus_server" }}
{{- end }}
{{- include "kube-vip.applyDefaults" (list $values $defaults) }}

{{- range list "config" "env" "envValueFrom" "serviceAccount" "rbac" "podMonitor" "securityContext" "resources" "annotations" "podAnnotations" "podLabels" "extraLabels" }}
  {{- $_ := set $values . (get $values . | default dict) }}
{{- end }}
{{- range $key, $value := $values.env }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $values.env $key }}
  {{- else }}
    {{- $_ := set $values.env $key (include "kube-vip.string" (list $value)) }}
  {{- end }}
{{- end }}
{{- if $values.pools }}
  {{- if not (kindIs "map" $values.pools) }}
    {{- fail "invalid pools: expected a map by name, like pools.default=192.168.0.200-192.168.0.220" }}
  {{- end }}
  {{- $_ := set $values.env "pools_enable" (get $values.env "pools_enable" | default "true") }}
{{- end }}
{{- range $key, $value := $values.resources }}
  {{- if not $value }}
    {{- $_ := unset $values.resources $key }}
  {{- end }}
{{- end }}

{{- $names := dict "main" $name "cluster" $name "account" $name }}
{{- if eq $profile "go" }}
  {{- $_ := set $values.serviceAccount "create" true }}
  {{- $_ := set $values.rbac "create" (dig "create" true $values.rbac) }}
  {{- $_ := set $values "minReadySeconds" (dig "minReadySeconds" 10 $values) }}
{{- else }}
  {{- $name = include "kube-vip.fullname" . }}
  {{- /* Agents in another namespace would use other Leases, and answer together with the old ones. */}}
  {{- if include "kube-vip.installedProfile" (list . .Release.Namespace $name) }}
    {{- $namespace = .Release.Namespace }}
  {{- end }}
  {{- $names = dict "main" $name "cluster" (printf "%s-%s" $namespace $name) "account" (include "kube-vip.serviceAccountName" .) }}
  {{- if and $values.rbac.create (not $values.installation) (include "kube-vip.isBesideControlPlane" (list . $namespace $name)) }}
    {{- $_ := set $values.annotations "kube-vip.io/beside-control-plane" "true" }}
    {{- if and (eq $names.account "kube-vip") (not $values.serviceAccount.name) }}
      {{- $_ := set $names "account" "kube-vip-chart" }}
    {{- end }}
    {{- if eq (toString (.Values.env).prometheus_server) "by-profile" }}
      {{- $_ := set $values.env "prometheus_server" ":2113" }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $args := list }}
{{- if kindIs "map" $values.extraArgs }}
  {{- range $flag, $value := $values.extraArgs }}
    {{- $text := tpl (include "kube-vip.string" (list $value) | print "=") $ }}
    {{- $args = append $args (print "--" $flag (ternary "" $text (kindIs "invalid" $value))) }}
  {{- end }}
{{- else if ne $profile "go" }}
  {{- range $values.extraArgs }}
    {{- $args = append $args (include "kube-vip.string" (list .)) }}
  {{- end }}
{{- end }}

{{- range $key, $value := dict "profile" $profile "names" $names "namespace" $namespace "args" $args }}
  {{- $_ := set $values $key $value }}
{{- end }}

{{- include "kube-vip.applyInstallation" $values }}
{{- if and (eq $profile "standard") (include "kube-vip.services" $values) }}
  {{- include "kube-vip.setDefault" (list $values "svc_takeover" "takeOver" "false") }}
  {{- include "kube-vip.setDefault" (list $values "svc_protect_node" "protectNode" "true") }}
{{- end }}
{{- /* Not in the profile, because reused values lack the placeholder. Go's image could not run the uninstall hook. */}}
{{- if and (eq $profile "go") (ne ($values.image).repository "ghcr.io/kube-vip/kube-vip") }}
  {{- $_ := set $values "addsKeepOnExit" (not (hasKey $values.env "vip_keeponexit")) }}
  {{- include "kube-vip.setDefault" (list $values "vip_keeponexit" "keepOnExit" "true") }}
{{- end }}
{{- toJson $values }}
{{- end }}
