{{- $name := include "outrider.name" . -}}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-agent
  labels: {{- include "outrider.labels" . | nindent 4 }}
    app.kubernetes.io/component: agent
spec:
  clusterIP: None
  selector: {{- include "outrider.selector" . | nindent 4 }}
    app.kubernetes.io/component: agent
  ports:
    - {name: metrics, port: 9470}
{{- /* With SQLite the deliverer runs in the witnesses' pod. */}}
{{- $deliverer := eq .Values.ledger.backend "etcd" | ternary "deliverer" "witness" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-deliverer
  labels: {{- include "outrider.labels" . | nindent 4 }}
    app.kubernetes.io/component: deliverer
spec:
  clusterIP: None
  selector: {{- include "outrider.selector" . | nindent 4 }}
    app.kubernetes.io/component: {{ $deliverer }}
  ports:
    - {name: metrics, port: 9484}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-deliverer-metrics
  labels: {{- include "outrider.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "outrider.selector" . | nindent 6 }}
      app.kubernetes.io/component: {{ $deliverer }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9484}]
{{- end }}
{{- /* Every witness is scraped: only the one that leads has the incidents. */}}
{{- $http := eq .Values.ledger.backend "etcd" | ternary (list "http-1") (list "http-1" "http-2" "http-3") }}
{{- range $part, $ports := dict "witness" $http "agent" (list "metrics") "deliverer" (list "metrics") }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-{{ $part }}
  labels: {{- include "outrider.labels" $ | nindent 4 }}
    {{- with $.Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "outrider.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $part }}
  endpoints:
    {{- range $ports }}
    - port: {{ . }}
      authorization:
        credentials: {name: {{ $name }}, key: {{ eq $part "agent" | ternary "agent-metrics" "metrics" }}}
      {{- if include "outrider.tls" $ }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ $name }}, key: ca.pem}}
        serverName: {{ eq $part "agent" | ternary "outrider-agent" (printf "%s.%s.svc" $name $.Release.Namespace) }}
      {{- end }}
      # The labels that rules and dashboards expect; `job` of a series is the training job.
      honorLabels: true
      relabelings:
        - {targetLabel: site, replacement: {{ $.Values.site.name | quote }}}
        {{- if eq $part "agent" }}
        - {targetLabel: job, replacement: outrider-agents}
        - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
        {{- else if eq $part "deliverer" }}
        - {targetLabel: job, replacement: outrider-deliverers}
        {{- else }}
        - {targetLabel: job, replacement: outrider-witnesses}
        {{- if eq $.Values.ledger.backend "etcd" }}
        - {targetLabel: witness, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- else }}
        - {targetLabel: witness, replacement: {{ replace "http-" "w" . }}}
        {{- end }}
        {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- if .Values.monitoring.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- include "outrider.labels" . | nindent 4 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
{{- $rules := .Files.Get "files/outrider.rules.yml" | fromYaml }}
{{- /* As `of_site` in alerts/rules/prometheus.py: the alerts of a named site leave out other sites. */}}
{{- $site := .Values.site.name }}
{{- $matcher := print "site=~" (print "|" (regexQuoteMeta $site) | quote) }}
{{- range $rules.groups }}
{{- range .rules }}
{{- if and .alert (ne $site "cluster") }}
{{- $marked := regexReplaceAll `\b(outrider_\w+)` .expr "${1}{SITE}" | replace "{SITE}{" "{SITE," }}
{{- $_ := set . "expr" (replace "{SITE" (print "{" $matcher) $marked) }}
{{- $_ = set .labels "cluster" $site }}
{{- end }}
{{- end }}
{{- end }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
{{- range $path, $content := .Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-{{ base $path | trimSuffix ".json" | trimPrefix "outrider-" }}-dashboard
  labels: {{- include "outrider.labels" $ | nindent 4 }}
    {{- toYaml $.Values.monitoring.dashboardLabels | nindent 4 }}
data:
  {{ base $path }}: {{ toString $content | toJson }}
{{- end }}
{{- end }}
