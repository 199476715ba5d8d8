# shellcheck shell=bash
# The step of try-kubernetes that accounts for each message of plain clients, with chaos-tests/chatter.

# Resources, limits and the times of a drain are the chart's defaults.
install_for_chatter() {
  create_namespace
  certificate tls DNS:posthorn,DNS:posthorn-api-nodes,DNS:observer
  k create secret generic tokens --from-literal "token=$TOKEN" --from-literal "login.key=$("$POSTHORN" secret)" >/dev/null
  cat >"$VALUES" <<YAML
image: { repository: "${IMAGE%:*}", tag: "${IMAGE##*:}" }
replicas: 4
extraVolumes: [$(secrets_volume)]
extraVolumeMounts: [{ name: secrets, mountPath: /secrets }]
config:
  edge: { insecure: false, tls: &tls { cert_file: /secrets/tls.crt, key_file: /secrets/tls.key } }
  api: { insecure: false, tls: *tls }
  integrations: { ca_file: /secrets/ca.crt, cert_file: /secrets/tls.crt, key_file: /secrets/tls.key }
  principals:
    backend:
      permissions: ["chat/*/post", "*/*/metrics"]
      token_sha256: ["$(printf %s "$TOKEN" | sha256sum | cut -d ' ' -f 1)"]
  apis:
    chat:
      authorizers:
        login: { jwt_configuration: { issuer: chatter, audience: [chat], secret_file: /secrets/login.key } }
      routes:
        \$connect: { target: integrations/backend, authorizer_id: login }
        \$disconnect: { target: integrations/backend }
        say: { target: integrations/backend }
      integrations:
        backend: { integration_type: GRPC, integration_uri: "https://observer:8000" }
      stages: { prod: { clients: [plain] } }
YAML
  $HELM install posthorn "$CHART" -n "$N" -f "$VALUES" "${OPTIONS[@]}" >/dev/null
  k rollout status statefulset/posthorn --timeout=120s | tail -n 1
}
secrets_volume() { echo '{ name: secrets, projected: { sources: [{ secret: { name: tls } }, { secret: { name: tokens } }] } }'; }

# The settings of Go's runtime save CPU time, for hosts that share a small machine.
start_chatter() {
  run_observer "$(
    tr -d '\n' <<YAML
{ restartPolicy: Never, volumes: [$(secrets_volume)],
  securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } },
  containers: [{ name: chatter, image: "$OBSERVER", imagePullPolicy: IfNotPresent,
    command: [/chatter, "-clients=$CHATTERS", "-edge=wss://posthorn:80/chat/prod", "-api=dns:///posthorn-api-nodes:8081",
      "-listen=:8000", "-control=:8001", "-secrets=/secrets"],
    env: [{ name: GOMAXPROCS, value: "1" }, { name: GOGC, value: "400" }],
    resources: { requests: { cpu: 700m } }, volumeMounts: [{ name: secrets, mountPath: /secrets }],
    readinessProbe: { tcpSocket: { port: 8001 }, periodSeconds: 1 },
    securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } } }] }
YAML
  )"
}

# Waits until all clients are connected and get replies, and prints the figures so far.
await_replies() {
  settle
  REPORT=$(observe figures)
  wait_for "replies" figure_is answered -gt $(($(figure answered) + 2 * CHATTERS))
  echo "so far: $(paste -sd ' ' <<<"$REPORT")"
}

try_messages() {
  step "install four nodes with TLS and tokens"
  install_for_chatter

  step "$CHATTERS clients send a message every two seconds"
  start_chatter
  await_replies

  step "rolling restart"
  k rollout restart statefulset/posthorn >/dev/null
  k rollout status statefulset/posthorn --timeout=600s | tail -n 1
  await_replies
  local restarted
  restarted=$(figure drained)

  step "from four nodes to three"
  upgrade --set replicas=3
  k wait --for=delete pod/posthorn-3 --timeout=300s >/dev/null
  await_replies

  step "the clients leave"
  verdict end
  ((restarted >= CHATTERS)) || fail "the rolling restart closed only $restarted clients"
  (($(figure drained) > restarted)) || fail "the removed node had no clients"
}
