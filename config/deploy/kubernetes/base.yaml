# What every installation needs: the namespace, weir's rights, and its classes.
apiVersion: v1
kind: Namespace
metadata:
  name: weir
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weir
  namespace: weir
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weir
rules:
  # weir asks only for Secrets of the type kubernetes.io/tls, which a role cannot express.
  - apiGroups: [""]
    resources: [configmaps, namespaces, secrets, services]
    verbs: [list, watch]
  # Its UID shows whether the API server has lost its data.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingressclasses, ingresses]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses/status]
    verbs: [patch]
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      - backendtlspolicies
      - gatewayclasses
      - gateways
      - grpcroutes
      - httproutes
      - listenersets
      - referencegrants
      - tcproutes
      - tlsroutes
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      - backendtlspolicies/status
      - gatewayclasses/status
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weir
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weir }
subjects:
  - { kind: ServiceAccount, name: weir, namespace: weir }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weir
  namespace: weir
rules:
  # A role cannot limit the name of what is created.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [weir]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weir
  namespace: weir
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weir }
subjects:
  - { kind: ServiceAccount, name: weir, namespace: weir }
---
# The replicas find each other by this name, to share their limits.
apiVersion: v1
kind: Service
metadata:
  name: weir-replicas
  namespace: weir
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: weir }
  ports:
    - { name: cluster, port: 7946, protocol: UDP }
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: weir
spec:
  controller: weir.internal/gateway
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: weir
spec:
  controllerName: weir.internal/gateway
