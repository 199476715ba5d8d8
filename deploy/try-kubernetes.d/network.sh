# shellcheck shell=bash
# The steps of try-kubernetes with strict NetworkPolicies, a broken link and a paused node.

# Only the observer and pods with the label `backend` may call the API. Nodes may call only the observer's port for events.
install_strictly() {
  local observer='{ "podSelector": { "matchLabels": { "app": "observer" } } }'
  local backend='{ "podSelector": { "matchLabels": { "backend": "yes" } } }'
  install "$IMAGE" "$CHART" --set-json "networkPolicy.backends=[$observer, $backend]" \
    --set-json "networkPolicy.egress=[{ \"to\": [$observer], \"ports\": [{ \"port\": 8000 }] }]" < <(observed_api)
  start_observer changes
  report planned 0
}

address_of() { k get pod "$1" -o jsonpath='{.status.podIP}'; }

# `probe POD ADDRESS` prints the HTTP status that the pod gets, or null. The image has no other HTTP client.
probe() { k exec "$1" -- posthorn health --json --admin "$2" 2>/dev/null | sed -n 's/.*"status":\([0-9a-z]*\).*/\1/p'; }
reaches() { [[ $(probe "$@") == [0-9]* ]]; }
is_blocked() { [ "$(probe "$@")" = null ]; }

try_policies() {
  step "strict NetworkPolicies let the load through"
  install_strictly

  step "they block all other connections"
  k create -f - >/dev/null <<YAML
apiVersion: v1
kind: Pod
metadata: { name: stranger }
spec:
  securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
  volumes: [{ name: tmp, emptyDir: {} }]
  containers:
    - name: stranger
      image: "$IMAGE"
      imagePullPolicy: IfNotPresent
      # It only keeps the pod running.
      args: [dev, --nodes, "1"]
      volumeMounts: [{ name: tmp, mountPath: /tmp }]
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
YAML
  k wait --for=condition=Ready pod/stranger --timeout=60s >/dev/null
  local node observer
  node=$(address_of posthorn-0)
  observer=$(address_of observer)
  wait_for "the clients' port" reaches stranger "$node:8080"
  is_blocked stranger "$node:8081" || fail "any pod reaches the API: check that this cluster enforces NetworkPolicies"
  is_blocked stranger "$node:9090" || fail "any pod reaches the metrics"
  reaches stranger "$observer:8001" || fail "the observer does not answer"
  is_blocked posthorn-0 "$observer:8001" || fail "a node reaches a port that networkPolicy.egress does not name"
  k label pod stranger backend=yes >/dev/null
  wait_for "a new backend to reach the API" reaches stranger "$node:8081"
  echo "a pod reached the API only with the backends' label; the metrics and the nodes' other destinations are blocked"
}

# Sets HOST, and PID to the ID that the pod's process has there.
locate() {
  local container
  HOST=$(k get pod "$1" -o jsonpath='{.spec.nodeName}')
  container=$(k get pod "$1" -o jsonpath='{.status.containerStatuses[?(@.name=="posthorn")].containerID}')
  [ -n "$container" ] || fail "$1 has no container"
  PID=$(on_host sh <<<"grep -ls ${container#*//} /proc/[0-9]*/cgroup | cut -d / -f 3")
  [[ $PID =~ ^[0-9]+$ ]] || fail "expected one process of $1 on $HOST, but found: $PID"
}
on_host() { $ON_HOST "$HOST" "$@"; }

# `drop -A POD OTHER` makes a pod drop the packets of another, and `-D` ends that. The rule is in the pod's own network
# namespace, so it ends with the pod. A NetworkPolicy would spare established flows.
drop() {
  locate "$2"
  local sender program=iptables
  sender=$(address_of "$3")
  [[ $sender != *:* ]] || program=ip6tables
  on_host nsenter -t "$PID" -n $program "$1" INPUT -s "$sender" -j DROP </dev/null
}

evictions() {
  local pod
  EVICTIONS=0
  for pod in "$@"; do
    forward "$pod"
    EVICTIONS=$((EVICTIONS + $(metric posthorn_evictions_total)))
  done
}
has_evicted() { evictions "$@" && ((EVICTIONS > 0)); }

try_faults() {
  step "install with strict NetworkPolicies"
  install_strictly

  step "a broken link between two pods"
  forward posthorn-0
  drop -A posthorn-0 posthorn-1
  drop -A posthorn-1 posthorn-0
  wait_for "the detour" metric_is posthorn_fabric_links_broken 1
  # Longer than node_timeout_ms.
  sleep 15
  report planned 0
  drop -D posthorn-0 posthorn-1
  drop -D posthorn-1 posthorn-0
  wait_for "the direct link" metric_is posthorn_fabric_links_broken 0
  report planned 0
  ! has_evicted posthorn-{0,1,2} || fail "a node was evicted"

  step "a node's process is paused until the others have evicted it"
  locate posthorn-1
  on_host sh <<<"kill -STOP $PID"
  wait_for "the eviction" has_evicted posthorn-{0,2}
  k wait --for=condition=Ready=false pod/posthorn-1 --timeout=30s >/dev/null
  on_host sh <<<"kill -CONT $PID"
  k wait --for=condition=Ready pod/posthorn-1 --timeout=60s >/dev/null
  report sudden 1
}
