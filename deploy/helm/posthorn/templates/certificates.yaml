{{- if eq .Values.certificates.mode "certManager" }}
{{- $name := include "posthorn.name" . }}
{{- $secret := include "posthorn.certificatesSecret" . }}
{{- $issuer := .Values.certificates.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "kind" "Issuer" "name" $secret }}
# An authority only for this cluster's nodes: a certificate from it makes its holder a node.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $secret }}-self
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}-authority
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  isCA: true
  commonName: Posthorn authority of {{ .Values.cluster.name }}
  secretName: {{ $secret }}-authority
  duration: 87600h
  privateKey:
    # With a new key, nodes would distrust the certificates that the old one signed.
    rotationPolicy: Never
    algorithm: ECDSA
    size: 256
  issuerRef:
    kind: Issuer
    name: {{ $secret }}-self
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $secret }}
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  ca:
    secretName: {{ $secret }}-authority
{{- end }}
{{- range $id := until (int .Values.certificates.nodesMax) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}-{{ $id }}
  {{- include "posthorn.metadata" $ | nindent 2 }}
spec:
  secretName: {{ $secret }}-{{ $id }}
  commonName: node-{{ $id }}.{{ $.Values.cluster.name }}
  dnsNames:
    - node-{{ $id }}.{{ $.Values.cluster.name }}
  usages: [digital signature, server auth, client auth]
  duration: {{ $.Values.certificates.duration }}
  renewBefore: {{ $.Values.certificates.renewBefore }}
  privateKey:
    algorithm: ECDSA
    size: 256
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    {{- toYaml $issuer | nindent 4 }}
{{- end }}
{{- end }}
