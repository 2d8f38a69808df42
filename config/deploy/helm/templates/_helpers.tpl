{{- define "weir.selector" -}}
app.kubernetes.io/name: weir
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "weir.labels" -}}
{{ include "weir.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The name of what is outside of weir's namespace. */}}
{{- define "weir.globalName" -}}
weir:{{ .Release.Namespace }}:{{ .Release.Name }}
{{- end }}

{{- define "weir.subjects" -}}
subjects:
  - { kind: ServiceAccount, name: {{ .Release.Name | quote }}, namespace: {{ .Release.Namespace | quote }} }
{{- end }}

{{- define "weir.defaultCertificate" -}}
{{ .Values.defaultCertificate | default (printf "%s-default-certificate" .Release.Name) }}
{{- end }}

{{- define "weir.clusterKey" -}}
{{ .Values.clusterKey | default (printf "%s-cluster-key" .Release.Name) }}
{{- end }}

{{/* The rights in each namespace that weir serves. */}}
{{- define "weir.servingRules" -}}
# weir reads only the Secrets and ConfigMaps that something refers to, which a role cannot express.
- apiGroups: [""]
  resources: [configmaps, secrets, services]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [events]
  verbs: [create]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingresses]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingresses/status]
  verbs: [patch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies, gateways, grpcroutes, httproutes, listenersets, referencegrants, tcproutes, tlsroutes]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources:
    - backendtlspolicies/status
    - gateways/status
    - grpcroutes/status
    - httproutes/status
    - listenersets/status
    - tcproutes/status
    - tlsroutes/status
  verbs: [patch]
- apiGroups: [weir.internal]
  resources: [trafficpolicies]
  verbs: [list, watch]
- apiGroups: [weir.internal]
  resources: [trafficpolicies/status]
  verbs: [patch]
{{- end }}

{{- define "weir.toml" -}}
{{- $onHost := eq .Values.kind "DaemonSet" -}}
{{- $extra := .Values.extraConfig -}}
{{- /* TOML allows a section only once, so the delay joins a [shutdown] of extraConfig. */ -}}
{{- $shutdown := "(?m)^[ \\t]*\\[shutdown\\]" -}}
{{- if not (regexMatch $shutdown $extra) }}{{ $extra = printf "%s\n[shutdown]" $extra }}{{ end -}}
workers = {{ toJson .Values.workers }}
{{ regexReplaceAll $shutdown $extra (printf "[shutdown]\ndelay = \"%ds\"" (int .Values.shutdownDelaySeconds)) }}

[kubernetes]
controller_name = {{ toJson .Values.controllerName }}
namespace = "{{ .Release.Namespace }}"
lease = "{{ .Release.Name }}"
service = "{{ .Release.Name }}{{ if $onHost }}-replicas{{ end }}"
namespaces = {{ toJson .Values.namespaces }}
gateway_namespaces = {{ toJson .Values.gatewayNamespaces }}
shared_hosts = {{ toJson .Values.sharedHosts }}
namespace_share = {{ .Values.namespaceShare }}
trusted_proxies = {{ toJson .Values.trustedProxies }}
proxy_protocol_from = {{ toJson .Values.proxyProtocolFrom }}
{{- if .Values.ipv6 }}
bind = ["0.0.0.0", "::"]
{{- end }}
default_certificate = "{{ include "weir.defaultCertificate" . }}"
cache_file = "/var/lib/weir/kubernetes.json"

[admin]
health_address = "{{ include "weir.podAddress" . }}:9903"

[cluster]
node = "${POD_NAME}"
bind = "{{ include "weir.podAddress" . }}:7946"
seeds = ["{{ .Release.Name }}-replicas.{{ .Release.Namespace }}.svc:7946"]
key_file = "/etc/weir-key/cluster.key"
{{- end }}

{{- define "weir.podAddress" -}}
{{ if .Values.ipv6 }}[${POD_IP}]{{ else }}${POD_IP}{{ end }}
{{- end }}
