{{- define "posthorn.name" -}}
{{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride | trunc 50 | trimSuffix "-" }}
{{- else if contains .Chart.Name .Release.Name }}{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- else }}{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "posthorn.selector" -}}
app.kubernetes.io/name: posthorn
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "posthorn.testSelector" -}}
app.kubernetes.io/name: posthorn-test
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The pods that clients reach. While this cluster is being replaced, they belong to another release. */}}
{{- define "posthorn.selectorForClients" -}}
app.kubernetes.io/name: posthorn
app.kubernetes.io/instance: {{ (.Values.cell).sendClientsTo | default .Release.Name }}
{{- end }}

{{- define "posthorn.selectorForBackends" -}}
app.kubernetes.io/name: posthorn
app.kubernetes.io/instance: {{ (.Values.cell).sendBackendsTo | default .Release.Name }}
{{- end }}

{{/* The Secret for links to other cells, if there is one. After `--reuse-values`, the value `cell` can be absent. */}}
{{- define "posthorn.cellSecret" -}}
{{- if .Values.config.cell }}{{ dig "secretName" "posthorn-cell" (.Values.cell | default dict) }}{{ end }}
{{- end }}

{{- define "posthorn.metadata" -}}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "posthorn.selector" . | nindent 2 }}
{{- end }}

{{- define "posthorn.image" -}}
"{{ .Values.image.repository }}{{ with .Values.image.digest }}@{{ . }}{{ else }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}"
{{- end }}

{{- define "posthorn.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .Values.openShift }}
{{- $context = merge $context (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) }}
{{- end }}
{{- mergeOverwrite $context (.Values.podSecurityContext | default dict) | toYaml }}
{{- end }}

{{- define "posthorn.containerSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{- define "posthorn.certificatesSecret" -}}
{{ .Values.certificates.secretName | default (printf "%s-fabric" (include "posthorn.name" .)) }}
{{- end }}

{{- define "posthorn.dnsRule" -}}
# DNS.
- ports:
    - port: 53
      protocol: UDP
    - port: 53
      protocol: TCP
    {{- if .Values.openShift }}
    - port: 5353
      protocol: UDP
    - port: 5353
      protocol: TCP
    {{- end }}
{{- end }}

{{/* Empty with `helm template` and Argo CD, for which every rendering looks like a first installation. */}}
{{- define "posthorn.seesCluster" -}}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/*
Whether only the autoscaler sets `replicas`. If an upgrade removes that field, Kubernetes stops all nodes but one. So the chart
omits it only at the first installation, or if annotations show that the previous revision has omitted it. Both objects must
have the annotation, because the revision that creates either of them again sets the field.
*/}}
{{- define "posthorn.omitsReplicas" -}}
{{- if .Values.autoscaling.enabled }}
{{- $name := include "posthorn.name" . }}
{{- $nodes := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $wasOmitted := true }}
{{- range list $nodes (lookup "autoscaling/v2" "HorizontalPodAutoscaler" .Release.Namespace $name) }}
{{- $wasOmitted = and $wasOmitted (dig "metadata" "annotations" "posthorn.io/replicas" "" .) }}
{{- end }}
{{- $isNew := and .Release.IsInstall (not $nodes) (include "posthorn.seesCluster" .) }}
{{- if or .Values.autoscaling.omitReplicas $wasOmitted $isNew }}true{{ end }}
{{- end }}
{{- end }}

{{/* Number of nodes. With autoscaling, the current number. */}}
{{- define "posthorn.replicas" -}}
{{- if .Values.autoscaling.enabled }}
{{- $name := include "posthorn.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- /* To resize the volumes, operators delete the StatefulSet, but not its pods. */}}
{{- $autoscaler := lookup "autoscaling/v2" "HorizontalPodAutoscaler" .Release.Namespace $name }}
{{- $last := dig "status" "currentReplicas" 0 $autoscaler }}
{{- max (dig "spec" "replicas" $last $running | int) (int .Values.autoscaling.minReplicas) }}
{{- else }}
{{- .Values.replicas }}
{{- end }}
{{- end }}

{{/*
The autoscaler's target. Unless it is set: at the smallest size, the other nodes can take the clients of a lost one,
even at the 10 % above its target that an autoscaler tolerates.
*/}}
{{- define "posthorn.connectionsPerNode" -}}
{{- $limit := dig "edge" "connections_max" 0 .Values.config | int }}
{{- $nodes := max 2 (int .Values.autoscaling.minReplicas) }}
{{- if .Values.autoscaling.connectionsPerNode }}
{{- int .Values.autoscaling.connectionsPerNode }}
{{- else if $limit }}
{{- div (mul $limit (sub $nodes 1) 10) (mul $nodes 11) | max 1 }}
{{- else }}
{{- 12000 }}
{{- end }}
{{- end }}

{{/* Duration of a node's shutdown if the other nodes keep up: the sum of the steps in its configuration. */}}
{{- define "posthorn.drainSeconds" -}}
{{- $config := include "posthorn.config" . | fromYaml }}
{{- $drain := $config.drain }}
{{- $closing := dig "edge" "close_timeout_ms" 5000 $config | int | add 999 }}
{{- add $drain.grace_s (dig "window_s" 200 $drain) (div $closing 1000) $drain.disconnect_timeout_s 10 }}
{{- end }}

{{/*
A drain takes longer while the other nodes are slow to take its connections. This allows a second for each 500, which is a
third of the rate on two slow processors. The waits for clients' last messages, for backends' last calls and for the other nodes
to learn of the departure fall into the same time.
*/}}
{{- define "posthorn.terminationGracePeriodSeconds" -}}
{{- $connections := dig "edge" "connections_max" 0 .Values.config | int | default 1000000 }}
{{- $finishing := dig "edge" "finish_timeout_s" 30 .Values.config | int | mul 3 }}
{{- $config := include "posthorn.config" . | fromYaml }}
{{- $calls := dig "api" "post_timeout_ms" 10000 $config | int | add 60000 }}
{{- $leaving := div (dig "cluster" "node_timeout_ms" 5000 $config | int | add $calls 999) 1000 }}
{{- $sum := div $connections 500 | max 300 | min 1500 | max (add $finishing $leaving) | add (include "posthorn.drainSeconds" .) }}
{{- .Values.terminationGracePeriodSeconds | default $sum | int }}
{{- end }}

{{/*
The configuration of every node: the chart's settings, with `config` merged into them.
*/}}
{{- define "posthorn.config" -}}
{{- $name := include "posthorn.name" . }}
{{- $voters := list }}
{{- $peers := list (printf "%s-peers:7946" $name) }}
{{- range $id := until (int .Values.cluster.initialVoters) }}
{{- $voters = append $voters (dict "id" $id "address" (printf "%s-%d.%s-peers:7946" $name $id $name)) }}
{{- $peers = append $peers (printf "%s-voter-%d:7946" $name $id) }}
{{- end }}
{{- $own := dict
  "node" (dict "id" "hostname" "data_dir" "/var/lib/posthorn/data")
  "cluster" (dict
    "name" .Values.cluster.name
    "initial_voters" $voters
    "peers" $peers
    "voters_max" (max 3 (int .Values.cluster.initialVoters)))
  "fabric" (dict
    "listen" "0.0.0.0:7946"
    "advertise" (printf "%s-{id}.%s-peers:7946" $name $name)
    "ca_file" "/etc/posthorn-fabric/ca.pem"
    "cert_file" "/etc/posthorn-fabric/node-{id}.pem"
    "key_file" "/etc/posthorn-fabric/node-{id}.key") }}
{{- $given := deepCopy .Values.config }}
{{- /* A section without settings must not erase those of the chart. */}}
{{- range $section := keys $own }}
{{- $_ := set $given $section (get $given $section | default dict) }}
{{- end }}
{{- $config := mergeOverwrite $own (include "posthorn.tlsConfig" . | fromYaml) $given }}
{{- /* `insecure: null` means false. */}}
{{- range $section := pick $config "api" "edge" }}
{{- $_ := set $section "insecure" ($section.insecure | default false) }}
{{- end }}
{{- /* Pods get this setting from "posthorn.protocolVersionVariable". */}}
{{- $_ := unset $config.cluster "protocol_version_max" }}
{{- if (.Values.test).secretName }}
{{- $config = mergeOverwrite (include "posthorn.testConfig" . | fromYaml) $config }}
{{- end }}
{{- range include "posthorn.apiConfigMaps" . | fromJsonArray }}
{{- $_ := set $config "api_files" (append ($config.api_files | default list) (printf "/etc/posthorn-apis/%s" .)) }}
{{- end }}
{{- if and (include "posthorn.cellSecret" .) (not (pick $config.cell "token_file" "token_env")) }}
{{- $_ := set $config.cell "token_file" "/etc/posthorn-cell/token" }}
{{- end }}
{{- if and $config.cell (.Values.tls).api }}
{{- $_ := set $config.cell "ca_file" ($config.cell.ca_file | default "/etc/posthorn-tls/api/ca.crt") }}
{{- end }}
{{- $limit := dig "edge" "connections_max" 0 $config | int }}
{{- if and $limit (not (hasKey $config.drain "window_s")) }}
{{- $_ := set $config.drain "window_s" (div $limit 5000 | max 30 | min 200) }}
{{- end }}
{{- $balances := and .Values.autoscaling.enabled (dig "balance" true .Values.autoscaling) }}
{{- if and $balances (not (hasKey $config.edge "balance")) }}
{{- $_ := set $config.edge "balance" dict }}
{{- end }}
{{- if .Values.ipv6 }}
{{- range $section := pick $config "admin" "api" "edge" "fabric" }}
{{- $_ := set $section "listen" ($section.listen | replace "0.0.0.0" "[::]") }}
{{- end }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/* The settings that follow from the value `tls`. After `--reuse-values`, that value can be absent. */}}
{{- define "posthorn.tlsConfig" -}}
{{- $tls := .Values.tls | default dict }}
edge:
  insecure: {{ or (not $tls.edge) (.Values.ingress).enabled (.Values.httpRoute).enabled false }}
  {{- if $tls.edge }}
  tls: { cert_file: /etc/posthorn-tls/edge/tls.crt, key_file: /etc/posthorn-tls/edge/tls.key }
  {{- end }}
api:
  insecure: {{ not $tls.api }}
  {{- if $tls.api }}
  tls: { cert_file: /etc/posthorn-tls/api/tls.crt, key_file: /etc/posthorn-tls/api/tls.key }
  {{- end }}
{{- if $tls.integrations }}
integrations:
  ca_file: /etc/posthorn-tls/integrations/ca.crt
  cert_file: /etc/posthorn-tls/integrations/tls.crt
  key_file: /etc/posthorn-tls/integrations/tls.key
{{- end }}
{{- end }}

{{/* The port of the clients' Service for clients inside Kubernetes. */}}
{{- define "posthorn.clientPort" -}}
{{ empty (.Values.tls).edge | ternary (int .Values.edgeService.port) 443 }}
{{- end }}

{{/* Whether a principal has `service_accounts`. The nodes then need their own token, to read the keys of Kubernetes. */}}
{{- define "posthorn.acceptsServiceAccounts" -}}
{{- range .Values.config.principals }}
{{- if and . .service_accounts }}true{{ end }}
{{- end }}
{{- end }}

{{/*
`config.cluster.protocol_version_max`, as an entry of a container's `env`. There it changes together with each pod's image,
whereas the ConfigMap changes for all pods at once. So a restarted container never gets a version that its release rejects, and one
of the new release keeps the setting during a rollback.
*/}}
{{- define "posthorn.protocolVersionVariable" -}}
{{- $version := (.Values.config.cluster | default dict).protocol_version_max }}
{{- if not (kindIs "invalid" $version) -}}
- name: POSTHORN_CLUSTER__PROTOCOL_VERSION_MAX
  value: {{ quote $version }}
{{- end }}
{{- end }}

{{/* The API and the principal of `helm test`. One key signs the tokens of its client and of its calls. */}}
{{- define "posthorn.testConfig" -}}
apis:
  helm-test:
    stages:
      helm-test: { clients: [hub] }
principals:
  helm-test:
    permissions: [helm-test/helm-test/connect, helm-test/helm-test/post]
    hub_keys: [{ key_file: /etc/posthorn-test/test.key }]
    {{- if not (.Values.config.api).allow_anonymous }}
    json_web_tokens:
      - claims: { sub: helm-test }
        jwt_configuration: { issuer: helm-test, audience: [helm-test], secret_file: /etc/posthorn-test/test.key }
    {{- end }}
{{- end }}

{{/* The names of all ConfigMaps with APIs, in JSON. */}}
{{- define "posthorn.apiConfigMaps" -}}
{{- $names := .Values.apiConfigMaps | default list }}
{{- range $slot := until (int .Values.apiConfigMapSlots) }}
{{- $names = append $names (printf "%s-apis-%d" (include "posthorn.name" $) $slot) }}
{{- end }}
{{- uniq $names | toJson }}
{{- end }}

{{/*
The further files that the configuration names. Each of `apiConfigMaps` has its own folder, so that teams can use the same
file names.
*/}}
{{- define "posthorn.fileVolumes" -}}
{{- range $section, $secret := .Values.tls }}
{{- if $secret }}
- name: posthorn-tls-{{ $section }}
  secret:
    secretName: {{ $secret | quote }}
    defaultMode: 288
{{- end }}
{{- end }}
{{- with include "posthorn.cellSecret" . }}
- name: posthorn-cell
  secret:
    secretName: {{ . | quote }}
    defaultMode: 288
{{- end }}
{{- range $index, $name := include "posthorn.apiConfigMaps" . | fromJsonArray }}
- name: posthorn-apis-{{ $index }}
  configMap:
    name: {{ $name | quote }}
    {{- if not (has $name $.Values.apiConfigMaps) }}
    optional: true
    {{- end }}
{{- end }}
{{- range $index, $name := .Values.grantSecrets }}
- name: posthorn-grant-{{ $index }}
  secret:
    secretName: {{ $name | quote }}
    optional: true
    defaultMode: 288
{{- end }}
{{- with (.Values.test).secretName }}
- name: posthorn-test
  secret:
    secretName: {{ . | quote }}
    items: [{ key: test.key, path: test.key }]
    defaultMode: 288
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "posthorn.fileVolumeMounts" -}}
{{- range $section, $secret := .Values.tls }}
{{- if $secret }}
- name: posthorn-tls-{{ $section }}
  mountPath: /etc/posthorn-tls/{{ $section }}
  readOnly: true
{{- end }}
{{- end }}
{{- if include "posthorn.cellSecret" . }}
- name: posthorn-cell
  mountPath: /etc/posthorn-cell
  readOnly: true
{{- end }}
{{- range $index, $name := include "posthorn.apiConfigMaps" . | fromJsonArray }}
- name: posthorn-apis-{{ $index }}
  mountPath: /etc/posthorn-apis/{{ $name }}
  readOnly: true
{{- end }}
{{- range $index, $name := .Values.grantSecrets }}
- name: posthorn-grant-{{ $index }}
  mountPath: /etc/posthorn-grants/{{ $name }}
  readOnly: true
{{- end }}
{{- if (.Values.test).secretName }}
- name: posthorn-test
  mountPath: /etc/posthorn-test
  readOnly: true
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Fails for values that cannot work. */}}
{{- define "posthorn.check" -}}
{{- $least := .Values.replicas }}
{{- if .Values.autoscaling.enabled }}{{ $least = .Values.autoscaling.minReplicas }}{{ end }}
{{- $own := include "posthorn.selector" . }}
{{- $hasMovedClients := ne $own (include "posthorn.selectorForClients" .) }}
{{- $hasMovedBackends := ne $own (include "posthorn.selectorForBackends" .) }}
{{- if and (or $hasMovedClients $hasMovedBackends) (not (.Values.config.cell).others) }}
{{- fail "config.cell.others: list the other release before you send clients or backends to it. Otherwise its clients count as gone" }}
{{- end }}
{{- if or $hasMovedClients $hasMovedBackends }}
{{- include "posthorn.checkOtherReleases" . }}
{{- end }}
{{- $isStopped := and $hasMovedClients $hasMovedBackends (eq (int .Values.replicas) 0) }}
{{- if and $isStopped .Values.autoscaling.enabled }}
{{- fail "autoscaling.enabled: turn it off to stop all nodes" }}
{{- end }}
{{- if and (not $isStopped) (lt (int $least) (int .Values.cluster.initialVoters)) }}
{{- fail (printf "cluster.initialVoters: %d nodes are too few for %d voters" (int $least) (int .Values.cluster.initialVoters)) }}
{{- end }}
{{- $most := .Values.replicas }}
{{- if .Values.autoscaling.enabled }}{{ $most = .Values.autoscaling.maxReplicas }}{{ end }}
{{- if gt (int $most) (int .Values.certificates.nodesMax) }}
{{- fail (printf "certificates.nodesMax: up to %d nodes can run, but only %d have certificates" (int $most) (int .Values.certificates.nodesMax)) }}
{{- end }}
{{- if .Values.autoscaling.enabled }}
{{- include "posthorn.checkAutoscaling" . }}
{{- end }}
{{- if and (.Values.serviceAccount).existingName (.Values.serviceAccount).annotations }}
{{- fail "serviceAccount.annotations: the chart does not change the account of serviceAccount.existingName: annotate it yourself" }}
{{- end }}
{{- range $apis, $grant := .Values.config.deployed_apis }}
{{- $folder := ($grant).secrets_folder | default "" | toString | clean }}
{{- if and (eq (dir $folder) "/etc/posthorn-grants") (not (has (base $folder) $.Values.grantSecrets)) }}
{{- fail (printf "config.deployed_apis.%s.secrets_folder: add %s to grantSecrets" $apis (base $folder)) }}
{{- end }}
{{- end }}
{{- if not .Values.config.principals }}
{{- fail "config.principals: no one can call the API: add a principal, as shown in values.yaml" }}
{{- end }}
{{- end }}

{{/* The number of voters at the autoscaler's largest size. It is odd, and a pod that stops for good does not reduce it. */}}
{{- define "posthorn.votersWithAutoscaling" -}}
{{- $cluster := (include "posthorn.config" . | fromYaml).cluster }}
{{- $limit := $cluster.voters_max | default (len $cluster.initial_voters | max 3) }}
{{- range .Values.extraEnv }}
{{- if and (eq .name "POSTHORN_CLUSTER__VOTERS_MAX") .value }}{{ $limit = .value }}{{ end }}
{{- end }}
{{- $voters := min (int $limit) (int .Values.autoscaling.maxReplicas) }}
{{- /* Round down to an odd number. */}}
{{- sub $voters (mod (add1 $voters) 2) }}
{{- end }}

{{/* Fails if the autoscaler can stop so many voters that the quorum is lost, at once or with the next restart of a pod. */}}
{{- define "posthorn.checkAutoscaling" -}}
{{- $voters := include "posthorn.votersWithAutoscaling" . | int }}
{{- $least := int .Values.autoscaling.minReplicas }}
{{- $quorum := div $voters 2 | add1 }}
{{- if and (lt $least $voters) (le $least $quorum) }}
{{- $problem := printf "the cluster can grow to %d voters, and would lose its quorum when it shrinks to %d, or at the next restart of a pod" $voters $least }}
{{- /* Round down to an odd number. */}}
{{- $fewer := sub $least (mod (add1 $least) 2) }}
{{- $warning := ternary " (the cluster then stops whenever that voter restarts)" "" (eq (int $fewer) 1) }}
{{- fail (printf "autoscaling.minReplicas: %s: set autoscaling.minReplicas to %d, or config.cluster.voters_max to %d%s" $problem $voters $fewer $warning) }}
{{- end }}
{{- end }}

{{/* A misspelled release would leave a Service without pods. Without access to the cluster, nothing is checked. */}}
{{- define "posthorn.checkOtherReleases" -}}
{{- $releases := list }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- if eq (get $labels "app.kubernetes.io/name") "posthorn" }}
{{- $releases = append $releases (get $labels "app.kubernetes.io/instance") }}
{{- end }}
{{- end }}
{{- range $key, $release := pick .Values.cell "sendClientsTo" "sendBackendsTo" }}
{{- if and $release (has $.Release.Name $releases) (not (has $release $releases)) }}
{{- fail (printf "cell.%s: this namespace has no release %s, only %s" $key $release (join ", " $releases)) }}
{{- end }}
{{- end }}
{{- end }}
