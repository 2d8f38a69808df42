# The definition of TrafficPolicy; docs/tasks/kubernetes.md has examples. weir also works without it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: trafficpolicies.weir.internal
  labels:
    gateway.networking.k8s.io/policy: Direct
spec:
  group: weir.internal
  scope: Namespaced
  names: { kind: TrafficPolicy, plural: trafficpolicies, categories: [gateway-api] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: { type: object, x-kubernetes-preserve-unknown-fields: true }
            spec:
              type: object
              required: [targetRefs]
              x-kubernetes-validations:
                - rule: "!(has(self.balancing) || has(self.limits)) || self.targetRefs.all(it, it.kind == 'Service')"
                  message: balancing and limits are for Services
                - rule: "!(has(self.sharding) || has(self.rateLimits) || has(self.access) || has(self.priority)) || self.targetRefs.all(it, it.kind != 'Service')"
                  message: sharding, rateLimits, access and priority are for routes
                - rule: "self.targetRefs.all(it, (it.kind == 'Service') == (it.group == ''))"
                  message: a Service has the group "", and a route gateway.networking.k8s.io
              properties:
                targetRefs:
                  description: Services or routes in this namespace; sectionName selects a port or a rule.
                  type: array
                  minItems: 1
                  maxItems: 16
                  items:
                    type: object
                    required: [group, kind, name]
                    properties:
                      group: { type: string, enum: ["", gateway.networking.k8s.io] }
                      kind: { type: string, enum: [Service, HTTPRoute, GRPCRoute] }
                      name: { type: string, maxLength: 253 }
                      sectionName: { type: string, maxLength: 253 }
                balancing:
                  description: How a pod of the Service is chosen.
                  type: object
                  properties:
                    policy:
                      description: The default is Adaptive, which gives slow pods fewer requests.
                      type: string
                      enum: [Adaptive, LeastConnections, LeastRequest, Maglev, PeakEwma, Prefix, Random, Rendezvous, RingHash, RoundRobin]
                    hashOn: &key
                      description: One part of the request. Only hashOn and sharding can use json and form.
                      type: object
                      minProperties: 1
                      maxProperties: 1
                      properties:
                        clientAddress: { type: boolean, enum: [true] }
                        cookie: { type: string }
                        form: { type: string }
                        grpcMetadata: { type: string }
                        header: { type: string }
                        host: { type: boolean, enum: [true] }
                        json: { type: string, description: "A pointer into the body, such as /user/id." }
                        path: { type: boolean, enum: [true] }
                        pathSegment: { type: integer, minimum: 1 }
                        query: { type: string }
                    boundedLoad:
                      description: With a hashing policy, the maximum load of a pod in percent of its share.
                      type: integer
                      minimum: 101
                      maximum: 10000
                    hedge:
                      description: Send an idempotent request to a second pod after this time, such as 50ms.
                      type: string
                    prefix:
                      description: With the policy Prefix, which sends requests that begin alike to the same model server.
                      type: object
                      properties:
                        json: { type: array, items: { type: string }, maxItems: 16, description: Pointers to the values that make the prompt. }
                        bodyBytes: { type: string, description: "How much of a body counts, such as 4MiB." }
                        memory: { type: string, description: "How much text a pod remembers, such as 4MiB." }
                limits:
                  description: Limits of requests in flight, for all replicas of weir together.
                  type: object
                  properties:
                    requestsMax:
                      description: For all pods together; further requests wait in the queue.
                      type: integer
                      minimum: 1
                      maximum: 10000000
                    requestsMaxPerPod:
                      description: For each pod; further requests wait.
                      type: integer
                      minimum: 1
                      maximum: 10000000
                    queueTimeout:
                      description: How long they wait; the default is 5s.
                      type: string
                    queueLength:
                      description: How many may wait at each replica; the default is 1024.
                      type: integer
                      minimum: 0
                      maximum: 1000000
                    fairBy: *key
                priority:
                  description: The place of the route's requests in the queue of a Service.
                  type: string
                  enum: [High, Normal, Low]
                access:
                  description: Addresses or networks of clients. Those in deny, or not in allow, get 403.
                  type: object
                  properties:
                    allow: { type: array, minItems: 1, maxItems: 4096, items: { type: string, maxLength: 64 } }
                    deny: { type: array, maxItems: 4096, items: { type: string, maxLength: 64 } }
                rateLimits:
                  description: Limits for each client, for all replicas and all targets together. Further requests get 429.
                  type: array
                  maxItems: 16
                  items:
                    type: object
                    required: [requests]
                    properties:
                      requests: { type: integer, minimum: 1, maximum: 1000000 }
                      per: { type: string, description: The default is 1s. }
                      burst: { type: integer, minimum: 1, maximum: 1000000 }
                      key: *key
                      exempt: { type: array, items: { type: string }, description: Addresses or networks. }
                sharding:
                  description: Chooses among the backendRefs of a rule by a key. Requests without it go to the first.
                  type: object
                  required: [key]
                  properties:
                    key: *key
                    map:
                      description: Keys with a Service of their own. All others are spread by a consistent hash and the weights.
                      type: array
                      items:
                        type: object
                        required: [keys, service]
                        properties:
                          keys: { type: array, minItems: 1, items: { type: string } }
                          service: { type: string }
