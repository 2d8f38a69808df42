apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "weir.labels" . | nindent 4 }}
data:
  weir.toml: | {{- include "weir.toml" . | nindent 4 }}
---
# weir records here which namespace owns each host, and the last good version of each rejected resource.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-hosts
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "weir.labels" . | nindent 4 }}
