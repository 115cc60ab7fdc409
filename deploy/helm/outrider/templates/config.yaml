{{- $name := include "outrider.name" . -}}
{{- $tls := include "outrider.tls" . -}}
{{- if and (eq .Values.ledger.backend "etcd") (not .Values.ledger.etcd.endpoints) }}
{{- fail "ledger.etcd.endpoints: name the clients' URLs of your etcd, or set ledger.backend to sqlite" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "outrider.labels" . | nindent 4 }}
data:
  outrider.toml: |
    # The nodes are added by `outrider in-cluster`.
    [site]
    name = {{ .Values.site.name | toJson }}
    mode = {{ .Values.site.mode | toJson }}
    {{- if not .Values.site.notify }}
    notify = false
    {{- end }}
    {{- include "outrider.moreKeys" (list .Values.config "site") | indent 4 }}

    [security]
    node_key_file = "/etc/outrider-secrets/node-key"
    node_credential_file = "/var/lib/outrider/credential"
    enroll_account = "{{ .Release.Namespace }}/{{ $name }}-agent"
    agent_metrics_token_file = "/etc/outrider-secrets/agent-metrics"
    operator_token_file = "/etc/outrider-secrets/operator"
    viewer_token_file = "/etc/outrider-secrets/viewer"
    metrics_token_file = "/etc/outrider-secrets/metrics"
    {{- include "outrider.moreKeys" (list .Values.config "security") | indent 4 }}

    [agent]
    state_dir = "/var/lib/outrider"
    metrics_address = "node"
    {{- if $tls }}
    metrics_tls_cert = "/etc/outrider-secrets/agent.pem"
    metrics_tls_key = "/etc/outrider-secrets/agent.pem"
    {{- end }}
    {{- if or .Values.agent.copiesGiB (not (regexMatch `(?m)^\s*copies_budget_bytes\s*=` .Values.config)) }}
    {{- /* No copy fits into one byte; 0 would allow half of the node's free memory. */}}
    copies_budget_bytes = {{ max 1 (mul .Values.agent.copiesGiB 1073741824) }}
    {{- end }}
    {{- with .Values.agent.users }}
    users = {{ toJson . }}
    {{- end }}
    {{- include "outrider.moreKeys" (list .Values.config "agent") | indent 4 }}

    [collectors]
    {{- with .Values.agent.mounts }}
    mounts = [{{ range $index, $path := . }}{{ if $index }}, {{ end }}{ path = {{ toJson $path }} }{{ end }}]
    {{- end }}
    {{- include "outrider.moreKeys" (list .Values.config "collectors") | indent 4 }}

    [ledger]
    {{- if eq .Values.ledger.backend "etcd" }}
    backend = "etcd"
    endpoints = {{ toJson .Values.ledger.etcd.endpoints }}
    prefix = {{ toJson .Values.ledger.etcd.prefix }}
    key_file = "/etc/outrider-secrets/ledger-key"
    {{- else }}
    path = "/var/lib/outrider/ledger.db"
    {{- end }}
    {{- include "outrider.moreKeys" (list .Values.config "ledger") | indent 4 }}

    [witness]
    state_dir = "/var/lib/outrider"
    {{- include "outrider.moreKeys" (list .Values.config "witness") | indent 4 }}
    {{- if eq .Values.ledger.backend "etcd" }}
    {{- range splitList " " (trim (include "outrider.pods" .)) }}

    [[witness.members]]
    name = {{ toJson . }}
    address = {{ printf "%s.%s.svc" . $.Release.Namespace | toJson }}
    listen = "0.0.0.0"
    http_port = 9481
    heartbeat_port = 9491
    {{- include "outrider.memberTls" $ | indent 4 }}
    {{- end }}
    {{- else }}
    shared_vantage_ok = true
    {{- range list 1 2 3 }}

    [[witness.members]]
    name = "w{{ . }}"
    address = {{ printf "%s-witness-0.%s.svc" $name $.Release.Namespace | toJson }}
    listen = "0.0.0.0"
    http_port = {{ add 9480 . }}
    heartbeat_port = {{ add 9490 . }}
    {{- include "outrider.memberTls" $ | indent 4 }}
    {{- end }}
    {{- end }}

    [[alerts.kubernetes]]
    name = "kubernetes"
    namespaces = {{ toJson .Values.jobs.namespaces }}
    {{- if .Values.jobs.readAllNamespaces }}
    read_all_namespaces = true
    {{- end }}
    {{- $scheduler := dict "ca_file" "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt" }}
    {{- if include "outrider.writes" . }}
    {{- $_ := set $scheduler "events" true }}
    {{- else }}
    {{- $_ := set $scheduler "types" (list "test") }}
    {{- end }}
    {{- range $key, $value := .Values.scheduler }}{{ $_ := set $scheduler $key $value }}{{ end }}
    {{- range $key, $value := $scheduler }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
    {{- $config := include "outrider.otherTables" .Values.config | trim }}
    {{- if .Values.monitoring.serviceMonitor }}
    {{- /* The deliverer's metrics. TOML allows the table [alerts] once, and `config` may have it. */}}
    {{- $header := `(?m)^[ \t]*\[alerts\].*$` }}
    {{- if not (regexMatch $header $config) }}{{ $config = print $config "\n[alerts]" }}{{ end }}
    {{- $keys := "[alerts]\nmetrics_address = \"0.0.0.0\"\nmetrics_port = 9484" }}
    {{- range $tls | empty | ternary list (list "cert" "key") }}
    {{- $keys = printf "%s\nmetrics_tls_%s = \"/etc/outrider-secrets/witness.pem\"" $keys . }}
    {{- end }}
    {{- $config = regexReplaceAll $header $config $keys }}
    {{- end }}
    {{- with $config }}

    {{- . | nindent 4 }}
    {{- end }}
---
# Created once; an upgrade keeps it. To rotate a token, add a line at the top of its value.
{{- $known := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "outrider.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
data:
  {{- range list "node-key" "ledger-key" "agent-metrics" "operator" "viewer" "metrics" }}
  {{ . }}: {{ dig "data" . (randAlphaNum 48 | sha256sum | b64enc) ($known | default dict) }}
  {{- end }}
  {{- if $tls }}
  {{- $data := dig "data" dict ($known | default dict) }}
  {{- $serial := dig "serial" 1 (.Values.tls | default dict) | toString | b64enc }}
  {{- if ne $serial (dig "serial" "" $data) }}
  {{- /* As in outrider/cli/settings/certificates.py. The authority outlasts a renewal. */}}
  {{- $ca := "" }}
  {{- if hasKey $data "ca.key" }}
  {{- $ca = buildCustomCert (index $data "ca.pem") (index $data "ca.key") }}
  {{- else }}
  {{- $ca = genCAWithKey "Outrider's authority" 7300 (genPrivateKey "ecdsa") }}
  {{- end }}
  {{- $data = dict "ca.pem" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) "serial" $serial }}
  {{- $hosts := list "localhost" }}
  {{- range list "" "-witness-0" "-witness-1" "-witness-2" }}
  {{- $hosts = append $hosts (printf "%s%s.%s.svc" $name . $.Release.Namespace) }}
  {{- end }}
  {{- $witness := genSignedCertWithKey "Outrider" (list "127.0.0.1") $hosts 3650 $ca (genPrivateKey "ecdsa") }}
  {{- $agent := genSignedCertWithKey "Outrider" nil (list "outrider-agent") 3650 $ca (genPrivateKey "ecdsa") }}
  {{- $_ := set $data "witness.pem" (print $witness.Cert $witness.Key | b64enc) }}
  {{- $_ = set $data "agent.pem" (print $agent.Cert $agent.Key | b64enc) }}
  {{- end }}
  {{- pick $data "ca.pem" "ca.key" "witness.pem" "agent.pem" "serial" | toYaml | nindent 2 }}
  {{- end }}
