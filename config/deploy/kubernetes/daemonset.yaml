# For bare metal: weir on the ports of each machine with the label weir.internal/edge=true, of which there may be 64.
# Apply base.yaml first; see docs/kubernetes.md. Your firewall should keep strangers from the ports 9903 and 7946.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weir
  namespace: weir
data:
  weir.toml: |
    workers = 2

    [kubernetes]
    service = "weir-replicas"
    cache_file = "/var/lib/weir/kubernetes.json"

    [admin]
    health_address = "${POD_IP}:9903"

    # With IPv6, write "[${POD_IP}]:7946".
    [cluster]
    node = "${POD_NAME}"
    bind = "${POD_IP}:7946"
    seeds = ["weir-replicas.weir.svc:7946"]
    key_file = "/etc/weir-key/cluster.key"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weir
  namespace: weir
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: weir }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weir }
    spec:
      serviceAccountName: weir
      # preStop and the 30 s of drain_timeout.
      terminationGracePeriodSeconds: 45
      nodeSelector: { weir.internal/edge: "true" }
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      securityContext:
        # Kubernetes gives capabilities only to root, and weir needs one for ports below 1024. Where the
        # machines have net.ipv4.ip_unprivileged_port_start=0, run it as in deployment.yaml.
        runAsUser: 0
        # Most default profiles forbid io_uring; weir then uses epoll.
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: weir
          image: weir  # built from config/deploy/container/Containerfile; write where you have pushed it
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - { name: http, containerPort: 80, hostPort: 80 }
            - { name: https, containerPort: 443, hostPort: 443 }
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
            capabilities: { drop: [ALL], add: [NET_BIND_SERVICE] }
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
