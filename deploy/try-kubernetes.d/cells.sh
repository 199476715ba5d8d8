# shellcheck shell=bash
# The step of try-kubernetes in which a second release replaces the first.

# `cell_values 0 '1: { retired: true }'` writes the values that make a release a cell, and prints the name of their file.
cell_values() {
  cat >"$FOLDER/cell-$1.yaml" <<YAML
cell: { secretName: posthorn-cell }
config:
  cell: { id: $1, others: { $2 } }
  principals:
    cells: { permissions: ["*/*/cell"], token_sha256: [$(sha256sum <"$FOLDER/cell.token" | cut -d ' ' -f 1)] }
YAML
  echo "$FOLDER/cell-$1.yaml"
}
link_to() { echo "$1: { url: 'http://$2-cell:8081', insecure: true }"; }

# `new_release install VALUES_FILE`, or `upgrade`.
new_release() { $HELM "$1" posthorn-b "$CHART" -n "$N" -f "$VALUES" -f "$2" "${OPTIONS[@]}" >/dev/null; }

# `await_posts 0 1` waits until the cell 1 has accepted further posts through the observer's Service 0.
await_posts() {
  # shellcheck disable=SC2034 # `figure` reads it.
  REPORT=$(observe figures)
  wait_for "posts through Service $1 to cell $2" figure_is "accepted_$1_$2" -gt $(($(figure "accepted_$1_$2") + 100))
}

# `have_logged RELEASE TEXT` looks at each of its nodes.
have_logged() {
  local pod
  for pod in "$1"-{0,1,2}; do [[ $(k logs "$pod") == *"$2"* ]] || return; done
}

try_cells() {
  step "install"
  install "$IMAGE" "$CHART" < <(observed_api)
  od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >"$FOLDER/cell.token"
  k create secret generic posthorn-cell --from-file "token=$FOLDER/cell.token" >/dev/null
  "$POSTHORN" certs --cluster posthorn --nodes 5 --dir "$FOLDER/certs-b" >/dev/null
  k create secret generic posthorn-b-fabric --from-file "$FOLDER/certs-b/nodes" >/dev/null

  step "100 clients, and 50 posts a second for each Service and cell"
  start_observer cells
  settle
  observe send/0/posthorn-api:8081
  await_posts 0 0

  step "the release becomes cell 0"
  local old
  old=(-f "$(cell_values 0 "")")
  upgrade "${old[@]}"
  k rollout status statefulset/posthorn --timeout=300s | tail -n 1
  settle

  step "a second release starts as cell 1"
  new_release install "$(cell_values 1 "$(link_to 0 posthorn)")"
  k rollout status statefulset/posthorn-b --timeout=120s | tail -n 1
  old=(-f "$(cell_values 0 "$(link_to 1 posthorn-b)")")
  upgrade "${old[@]}"
  # Any change of a pod brings it the new configuration at once.
  k annotate pod posthorn-{0,1,2} posthorn-try=listed >/dev/null
  wait_for "the links of cell 0" have_logged posthorn "linked to a cell"
  wait_for "the links of cell 1" have_logged posthorn-b "linked to a cell"
  observe send/1/posthorn-b-api:8081
  await_posts 1 0

  step "the clients move, as the old nodes restart"
  old+=(--set cell.sendClientsTo=posthorn-b)
  upgrade "${old[@]}"
  k rollout restart statefulset/posthorn >/dev/null
  k rollout status statefulset/posthorn --timeout=300s | tail -n 1
  settle
  wait_for "the last \$disconnect of cell 0" figure_is open_0 -eq 0
  await_posts 0 1

  step "the backends move"
  old+=(--set cell.sendBackendsTo=posthorn-b)
  upgrade "${old[@]}"
  await_posts 0 1

  step "cell 0 is retired, and then stops"
  new_release upgrade "$(cell_values 1 "0: { retired: true }")"
  k annotate pod posthorn-b-{0,1,2} posthorn-try=retired >/dev/null
  wait_for "the reload" have_logged posthorn-b reloaded
  upgrade "${old[@]}" --set replicas=0
  k wait --for=delete pod/posthorn-{0,1,2} --timeout=300s >/dev/null
  await_posts 0 1

  observe end
  wait_for "the last \$disconnect of cell 1" figure_is open_1 -eq 0
  echo "each of $(figure connections_0) old connections got \$disconnect; $(figure accepted_1_0) posts through the new" \
    "cell reached the old one, and $(figure accepted_0_1) through the old Service reached the new one"
  # Each old node was shut down three times.
  verdict report/9
}
