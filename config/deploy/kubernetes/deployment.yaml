# Replicas behind a Service of the type LoadBalancer. Apply base.yaml first; see docs/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weir
  namespace: weir
data:
  weir.toml: |
    workers = 2

    [kubernetes]
    service = "weir"
    cache_file = "/var/lib/weir/kubernetes.json"

    [admin]
    health_address = "0.0.0.0:9903"

    # With IPv6, write "[${POD_IP}]:7946".
    [cluster]
    node = "${POD_NAME}"
    bind = "${POD_IP}:7946"
    seeds = ["weir-replicas.weir.svc:7946"]
    key_file = "/etc/weir-key/cluster.key"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: weir
  namespace: weir
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: { app.kubernetes.io/name: weir }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weir }
    spec:
      serviceAccountName: weir
      # preStop and the 30 s of drain_timeout.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Most default profiles forbid io_uring; weir then uses epoll.
        seccompProfile: { type: RuntimeDefault }
        sysctls:
          - { name: net.ipv4.ip_unprivileged_port_start, value: "0" }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: weir }
      containers:
        - name: weir
          image: weir  # built from config/deploy/container/Containerfile; write where you have pushed it
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - { name: health, containerPort: 9903 }
          readinessProbe:
            httpGet: { path: /ready, port: health }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /live, port: health }
            periodSeconds: 10
          lifecycle:
            # Clients still arrive until all that is in front has noticed that the pod ends.
            preStop: { sleep: { seconds: 10 } }
          resources:
            requests: { cpu: 500m, memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/weir, readOnly: true }
            - { name: key, mountPath: /etc/weir-key, readOnly: true }
            - { name: run, mountPath: /run/weir }
            - { name: cache, mountPath: /var/lib/weir }
      volumes:
        - name: config
          configMap: { name: weir }
        - name: key
          secret: { secretName: weir-cluster-key, defaultMode: 0440 }
        - name: run
          emptyDir: { medium: Memory }
        # In memory, because it has private keys.
        - name: cache
          emptyDir: { medium: Memory }
---
apiVersion: v1
kind: Service
metadata:
  name: weir
  namespace: weir
spec:
  type: LoadBalancer
  # Keeps the addresses of the clients.
  externalTrafficPolicy: Local
  selector: { app.kubernetes.io/name: weir }
  # Add each further port that a Gateway has.
  ports:
    - { name: http, port: 80 }
    - { name: https, port: 443 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: weir
  namespace: weir
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: weir }
