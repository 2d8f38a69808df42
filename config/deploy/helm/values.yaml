# docs/tasks/kubernetes.md explains these values.

image:
  # The registry and name to which you have pushed the image of a release.
  repository: weir
  # Default: the version of weir that this chart is for.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Deployment: replicas behind a Service.
# DaemonSet: on the ports of each machine that nodeSelector chooses, of which there may be 64. Your
# firewall should keep strangers from the ports 9903 and 7946.
kind: Deployment
replicas: 2
# Threads that serve traffic in each pod, or "auto" for one per CPU of the limit or of the machine.
workers: 2
# How long a pod that ends keeps serving while /ready fails, so that whatever is in front can notice.
shutdownDelaySeconds: 10
# Whether the first address of a pod is an IPv6 address.
ipv6: false

# The name of the IngressClass and of the GatewayClass.
className: weir
# Each installation in a cluster needs its own.
controllerName: weir.internal/gateway
# Whether Ingresses without a class are served.
defaultIngressClass: false
# Set this to false if the cluster does not have the definitions of the Gateway API.
gatewayClass: true

# The only namespaces that are served. weir then gets Roles in them, and can read no other Secrets
# than theirs and its own. Default: all.
namespaces: []
# The only namespaces whose Gateways are served. Default: all.
gatewayNamespaces: []
# Hosts that all namespaces may use together, such as "api.example.org" or "*.dev.example.org".
sharedHosts: []
# The percentage of weir's limits that one namespace may take.
namespaceShare: 33
# Whether the roles "edit" and "admin" may write routes and policies, and "view" may read them.
aggregateRoles: true

# A Secret in weir's namespace with the certificate for hosts that have none. Default: a
# self-signed one.
defaultCertificate: ""
# A Secret in weir's namespace with the key "cluster.key", by which the replicas know each other.
# Default: a random one. Tools that only render the chart, such as Argo CD, would generate both
# Secrets again each time, so create your own for them.
clusterKey: ""

# Networks of the proxies in front of weir.
trustedProxies: []
proxyProtocolFrom: []
# More of weir.toml: top-level keys such as io = "epoll", then sections such as [access_log].
extraConfig: ""
# Variables and files for extraConfig, written as in a pod.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# Most default profiles forbid io_uring, and weir then uses epoll. To allow it, install a profile on
# the machines and write { type: Localhost, localhostProfile: FILE }.
seccompProfile: { type: RuntimeDefault }

# Only for a Deployment.
service:
  type: LoadBalancer
  annotations: {}
  # Local keeps the addresses of the clients.
  externalTrafficPolicy: Local
  # The ports of Gateways besides 80 and 443.
  extraPorts: []

resources:
  requests: { cpu: 500m, memory: 256Mi }
  limits: { memory: 2Gi }

disruptionBudget:
  maxUnavailable: 1

podAnnotations: {}
# Default for a DaemonSet: the machines with the label weir.internal/edge=true.
nodeSelector: {}
tolerations: []
priorityClassName: ""
