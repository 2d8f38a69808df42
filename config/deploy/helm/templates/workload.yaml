{{- $onHost := eq .Values.kind "DaemonSet" -}}
apiVersion: apps/v1
kind: {{ .Values.kind }}
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "weir.labels" . | nindent 4 }}
spec:
  {{- if not $onHost }}
  replicas: {{ .Values.replicas }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  {{- end }}
  selector:
    matchLabels: {{- include "weir.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "weir.labels" . | nindent 8 }}
      annotations:
        # Replaces the pods when their configuration changes.
        checksum/config: {{ include "weir.toml" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name | quote }}
      # The delay and the 30 s of drain_timeout.
      terminationGracePeriodSeconds: {{ add .Values.shutdownDelaySeconds 35 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.nodeSelector }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      {{- else if $onHost }}
      nodeSelector: { weir.internal/edge: "true" }
      {{- end }}
      {{- if $onHost }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- else }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "weir.selector" . | nindent 14 }}
      {{- end }}
      securityContext:
        seccompProfile: {{- toYaml .Values.seccompProfile | nindent 10 }}
        {{- if $onHost }}
        # Kubernetes gives capabilities only to root, and weir needs one for ports below 1024.
        runAsUser: 0
        {{- else }}
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        sysctls:
          - { name: net.ipv4.ip_unprivileged_port_start, value: "0" }
        {{- end }}
      containers:
        - name: weir
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- if $onHost }}
            - { name: http, containerPort: 80, hostPort: 80 }
            - { name: https, containerPort: 443, hostPort: 443 }
            {{- end }}
            - { name: health, containerPort: 9903 }
          readinessProbe:
            httpGet: { path: /ready, port: health }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /live, port: health }
            periodSeconds: 10
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              {{- if $onHost }}
              add: [NET_BIND_SERVICE]
              {{- end }}
          volumeMounts:
            - { name: config, mountPath: /etc/weir, readOnly: true }
            - { name: key, mountPath: /etc/weir-key, readOnly: true }
            - { name: run, mountPath: /run/weir }
            - { name: cache, mountPath: /var/lib/weir }
            - { name: buffers, mountPath: /var/tmp }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        # For request_buffering and response_buffering.
        - name: buffers
          emptyDir: {}
        - name: config
          configMap: { name: {{ .Release.Name | quote }} }
        - name: key
          secret: { secretName: {{ include "weir.clusterKey" . | quote }}, defaultMode: 0440 }
        - name: run
          emptyDir: { medium: Memory }
        # In memory, because it has private keys.
        - name: cache
          emptyDir: { medium: Memory }
{{- if not $onHost }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "weir.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.disruptionBudget.maxUnavailable }}
  selector:
    matchLabels: {{- include "weir.selector" . | nindent 6 }}
{{- end }}
