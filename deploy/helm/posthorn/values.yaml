# Name of all resources, instead of the release's name.
fullnameOverride: ""

image:
  repository: posthorn
  # Default: the chart's appVersion. Ignored if `digest` (sha256:…) is set.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Number of nodes. Ignored with `autoscaling`. Prefer few large nodes, because each one stores and applies every connect
# of the cluster: raise `resources` and `config.edge.connections_max` first. docs/sizing.md has examples.
replicas: 3

cluster:
  # Certificates of nodes are for `node-{id}.{name}`. Cannot be changed later.
  name: posthorn
  # How many nodes form the cluster at its first start: 1, 3 or 5. Their IDs begin with 0.
  initialVoters: 3

# Merged into each node's posthorn.yaml. docs/configuration.md explains the keys. Changes of the sections in
# files/reloaded-sections.yaml, such as `apis` and `principals`, take effect when they arrive in the pods, after about a
# minute. So do `log.filter`, `cell.others`, and the limits of `edge` that a reload applies. Other changes restart the nodes
# one by one, also those of `edge.connections_max` and `edge.memory_bytes_max`, which set the size of a node.
config:
  edge:
    listen: "0.0.0.0:8080"
    # Fits a container with only 20,000 open files. Most have far more: raise it to what the memory holds.
    connections_max: 14000
  api:
    listen: "0.0.0.0:8081"
  admin:
    listen: "0.0.0.0:9090"
  # How a node shuts down. See also `terminationGracePeriodSeconds`.
  drain:
    # The node reports that it is not ready, but still serves, so that load balancers can notice.
    grace_s: 5
    # Minimum time over which clients are closed. Default: a second for each 5,000 of `edge.connections_max`, from 30 to 200.
    # window_s: 30
    # Maximum time for the last $disconnect calls.
    disconnect_timeout_s: 10
  log:
    format: json
  # Callers of the API. At least one needs the permission */*/metrics or */*/admin, with which it can read /metrics.
  # `posthorn cluster status` needs */*/inspect or */*/admin.
  # This creates a token, and prints its hash:
  #   openssl rand -hex 32 | tee token | tr -d '\n' | sha256sum
  principals: {}
  #   chat-backend:
  #     permissions: ["chat/*/post", "chat/*/get", "chat/*/delete"]
  #     # Pods of this service account need no stored token. The first such entry restarts the nodes.
  #     service_accounts: [chat/backend]
  #   prometheus:
  #     permissions: ["*/*/metrics"]
  #     token_sha256: [SHA256_OF_PROMETHEUS_TOKEN]
  # Clients connect to /API/STAGE, or to the hub /client/hubs/API.STAGE. Backends post to /API/STAGE/@connections/ID.
  apis: {}
  # Grants for `posthorn deploy`. The team's principal needs the permission shop/*/deploy. See docs/deployments.md.
  # deployed_apis:
  #   shop:
  #     backends: ["http://*.shop.svc.cluster.local:8080"]
  #     secrets_folder: /etc/posthorn-grants/shop-secrets

# Existing Secrets with tls.crt and tls.key, as `posthorn init` and cert-manager write them. Nodes reload renewed
# certificates. Empty: that traffic is plain text, unless `config` has its own `tls`.
tls:
  # For clients, at port 443 of their Service. With `ingress` or `httpRoute`, the nodes also accept their plain text, unless
  # `config.edge.insecure` is false.
  edge: ""
  # For backends and operators. It needs ca.crt, too, and the names by which they call, including {name}-api.{namespace}.
  api: ""
  # For mutual TLS from the nodes to your backends: the nodes' client certificate, and in ca.crt the backends' authority.
  integrations: ""

# Secrets for the `secrets_folder` of grants. Each appears in /etc/posthorn-grants/NAME. A change of this list restarts the
# nodes. The Secrets need not exist, so list spare names for later teams.
grantSecrets: []

# Existing ConfigMaps with further APIs, such as one for each team. Nodes load their keys that end in .yaml or .yml as
# `api_files`, and reload them. A change of this list restarts the nodes.
apiConfigMaps: []
# Reserves this many further ConfigMaps, from {name}-apis-0 on, which need not exist. So a new team can create one, and
# no node restarts. A change of this number restarts the nodes.
apiConfigMapSlots: 0

# Before each installation or upgrade, a job runs `posthorn check` on the configuration above with the new image.
# If it fails, `helm` fails, and the running nodes are not changed. Its log has the digest of the definitions, for a day.
validateConfig: true
validateJob:
  # Includes the wait for a host and for the image. Helm's own --timeout is 5 minutes by default.
  activeDeadlineSeconds: 600
  # Use these to keep out a mesh's sidecar, with which the job may never end.
  podLabels: {}
  podAnnotations: {}

# `helm test` connects a client, and posts to it by gRPC through each node.
test:
  # An existing Secret whose key `test.key` has the output of `posthorn secret`. The chart then adds an API `helm-test`, and a
  # principal that may use only that API. Empty: there is no test. A change restarts the nodes.
  secretName: ""
  # If a listener requires client certificates: an existing Secret with tls.crt and tls.key.
  tlsSecretName: ""
  podLabels: {}
  podAnnotations: {}

# For a cluster with `config.cell`, which reaches the clients of other clusters. docs/cells.md has an example.
cell:
  # An existing Secret whose key `token` the nodes send to other cells. All its keys appear in /etc/posthorn-cell, so it can
  # also have the file for `config.cell.ca_file`, whose default is the ca.crt of `tls.api`. Empty: no Secret is mounted.
  secretName: posthorn-cell
  # The Service {name}-cell, which other cells call at port 8081. It always leads to this release's nodes. For cells in other
  # namespaces or regions, also extend `networkPolicy.backends`. Outside the Kubernetes cluster, set `tls.api`.
  service:
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []
    loadBalancerClass: ""
  # To replace this cluster: the name of another release in this namespace. The clients' Service, and so the Ingress and
  # the HTTPRoute, then lead to its nodes. No node restarts.
  sendClientsTo: ""
  # The same for the Services of backends. If both name another release, `replicas` can be 0.
  sendBackendsTo: ""

# A certificate from this authority for a name of this cluster makes its holder a node.
certificates:
  # secret: an existing Secret with ca.pem, and node-{id}.pem and node-{id}.key for each node. `posthorn certs`
  #   creates these files.
  # certManager: cert-manager issues and renews the certificates.
  # Nodes reload new certificates without a restart. Each pod mounts the keys of all nodes.
  mode: secret
  # Default: {name}-fabric. With certManager, the prefix of the Secrets' names.
  secretName: ""
  # Number of certificates, and so the maximum number of nodes.
  nodesMax: 5
  # With certManager: the issuer. It must not issue certificates for anything else. If empty, the chart creates an
  # authority for this cluster.
  issuerRef: {}
  duration: 2160h
  renewBefore: 720h

# Each node has its own disk, with its log and its identity.
storage:
  size: 10Gi
  className: ""

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    # A node rejects new clients above 90 % of this (`config.edge.memory_percent_max`).
    memory: 2Gi

edgeService:
  # LoadBalancer, NodePort, or ClusterIP behind an Ingress or Gateway.
  type: ClusterIP
  # The port for plain text. With `tls.edge`, the Service also has the port 443.
  port: 80
  annotations: {}
  loadBalancerSourceRanges: []
  loadBalancerClass: ""
  # PreferDualStack or RequireDualStack. Both need `ipv6`.
  ipFamilyPolicy: ""

# Nodes listen on IPv6 and IPv4 instead of 0.0.0.0. Required if the first address of pods is an IPv6 address.
ipv6: false

# Both lead to the clients' Service. Add the addresses of their proxies to `config.edge.trusted_proxies`.
ingress:
  enabled: false
  className: ""
  annotations: {}
  # Default: all.
  hosts: []
  tlsSecretName: ""
  # For GKE's own Ingress controller: adds a BackendConfig with the nodes' health check.
  gke:
    enabled: false
    # The load balancer ends WebSockets and event streams at this age, also busy ones.
    timeoutSec: 86400
httpRoute:
  enabled: false
  # The Gateways, such as [{name: public}].
  parentRefs: []
  hostnames: []
  # Limits the whole life of an event stream. 0s: no limit. If empty, the route has no `timeouts`, for Gateways that
  # reject them. Envoy then ends each stream after 15 seconds.
  requestTimeout: 0s
  # For GKE's own Gateway controller: adds a HealthCheckPolicy and a GCPBackendPolicy.
  gke:
    enabled: false
    # Replaces `requestTimeout`, which GKE rejects.
    timeoutSec: 86400

serviceAccount:
  # An account that you have created, for all pods. Empty: the chart creates {name}.
  existingName: ""
  # Such as eks.amazonaws.com/role-arn, for calls of AWS.
  annotations: {}

networkPolicy:
  enabled: true
  # Pods that may call the API, as in `from` of a NetworkPolicy. Default: every pod of the namespace.
  backends:
    - podSelector: {}
  # Pods that may read the metrics. Default: every pod of the namespace `monitoring`.
  prometheus:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
  # Further rules for incoming traffic, as in `ingress` of a NetworkPolicy. For Istio's ambient mode:
  ingress: []
  #   # Its tunnel, which leads to every TCP port of a node.
  #   - ports: [{ port: 15008 }]
  #   # The address from which probes then arrive.
  #   - from: [{ ipBlock: { cidr: 169.254.7.127/32 } }]
  # Allowed destinations besides other nodes and DNS: integrations, authorizers, issuers of tokens, cells outside the
  # namespace, and the API server of Kubernetes if a principal has `service_accounts`. Default: everywhere.
  egress:
    - {}

# Scales by the number of connections. An adapter, such as prometheus-adapter, must provide the pods' metric
# posthorn_connections. A node that is removed closes its clients.
autoscaling:
  enabled: false
  # Keep a pod for each voter: at least `config.cluster.voters_max`, which is 3 unless `cluster.initialVoters` is 5.
  minReplicas: 3
  maxReplicas: 5
  # The mean that the autoscaler aims at. 0: low enough that the other nodes can take the clients of a lost one. For
  # three `minReplicas`, this is 60 % of `config.edge.connections_max`. Without that limit, it is 12000.
  connectionsPerNode: 0
  # Turns on `config.edge.balance` with its defaults, unless you set it. Otherwise a new node gets only new clients.
  balance: true
  # Leaves `replicas` out of the StatefulSet. `helm install` does so by itself, so this is for tools that render the chart
  # without access to the cluster. Set it only at the first installation: if an upgrade removes the field, Kubernetes can stop
  # all nodes but one.
  omitReplicas: false

# true: a node does not start on a host that already has one. false: nodes share a host only if necessary.
oneNodePerHost: true
zones:
  # DoNotSchedule or ScheduleAnyway: what happens if nodes cannot be spread evenly over zones.
  whenUnsatisfiable: ScheduleAnyway
nodeSelector: {}
nodeAffinity: {}
tolerations: []
priorityClassName: ""
# A rolling restart waits this long after a pod is ready, so that a load balancer can begin to use it. It works on
# Kubernetes 1.34, but older versions can ignore it, and evictions do. So prefer your load balancer's readiness gate.
minReadySeconds: 0
# How long Kubernetes waits for a drain. A node exits as soon as it has finished, or makes no progress.
# Default: the times of `config.drain`, plus a second for each 500 of `config.edge.connections_max`, from 300 to 1,500.
# That addition covers at least the waits for clients' last messages and for backends' last calls.
# terminationGracePeriodSeconds: 360

# Lets OpenShift choose the pods' user and groups, and allows the port of its DNS servers.
openShift: false
# Merged into the securityContext of all pods. Without `openShift`, runAsUser, runAsGroup and fsGroup are 65532.
podSecurityContext: {}

podLabels: {}
podAnnotations: {}
# For secrets that the configuration refers to, as in `signing_secret_files` and `key_env`. The validation job gets
# them too, so create them before the release.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

prometheus:
  # Both need the Prometheus Operator.
  serviceMonitor:
    enabled: false
    interval: 15s
  # The rules cover all releases that a Prometheus scrapes. Enable them in one.
  rules:
    enabled: false
    # The runbook's address in the alerts' links, such as http://127.0.0.1:9090/runbook with `kubectl port-forward`.
    # Empty: /runbook at the address at which Prometheus scrapes a pod.
    runbookUrl: ""
  # Labels by which your Prometheus selects monitors and rules.
  labels: {}
  # The Secret, as {name, key}, with the token of a principal with the permission */*/metrics. Not needed if
  # `config.admin.allow_anonymous` is true.
  tokenSecret: {}

grafana:
  # Grafana's sidecar loads dashboards from ConfigMaps with these labels.
  dashboards:
    enabled: false
    labels:
      grafana_dashboard: "1"
