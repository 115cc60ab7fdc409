{{- define "outrider.labels" -}}
app.kubernetes.io/name: outrider
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "outrider.selector" -}}
app.kubernetes.io/name: outrider
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* Common prefix of all objects. */}}
{{- define "outrider.name" -}}
{{- if contains "outrider" .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-outrider{{ end }}
{{- end -}}

{{/* Not empty if Outrider may change nodes and jobs. `config` can give single jobs or faults a mode. */}}
{{- define "outrider.writes" -}}
{{- if or (ne .Values.site.mode "observe") (regexMatch `(?m)^[^#\n]*\bmode["']?\s*=\s*["'](advise|act)` .Values.config) -}}
true
{{- end -}}
{{- end -}}

{{/* Not empty if the site uses TLS. An upgrade does not turn it on by itself: clients would be cut off. */}}
{{- define "outrider.tls" -}}
{{- $enabled := dig "enabled" "auto" (.Values.tls | default dict) | toString -}}
{{- $known := lookup "v1" "Secret" .Release.Namespace (include "outrider.name" .) | default dict -}}
{{- if or (eq $enabled "true") (and (eq $enabled "auto") (or (not $known) (dig "data" "witness.pem" "" $known))) -}}
true
{{- end -}}
{{- end -}}

{{/* Changes when pods must restart. They reload certificates by themselves. */}}
{{- define "outrider.checksum" -}}
{{ print (toJson (omit .Values "tls")) (include "outrider.tls" .) | sha256sum }}
{{- end -}}

{{- define "outrider.memberTls" -}}
{{- if include "outrider.tls" . }}
tls_cert = "/etc/outrider-secrets/witness.pem"
tls_key = "/etc/outrider-secrets/witness.pem"
tls_ca = "/etc/outrider-secrets/ca.pem"
{{- end -}}
{{- end -}}

{{- define "outrider.secretVolume" -}}
- name: secrets
  secret:
    secretName: {{ include "outrider.name" . }}
    defaultMode: 0440
{{- end -}}

{{- /* No key and no token of people: a GPU node that is taken over speaks for itself alone. */ -}}
{{- define "outrider.agentSecretVolume" -}}
{{ include "outrider.secretVolume" . }}
    items:
      - {key: agent-metrics, path: agent-metrics}
      {{- if include "outrider.tls" . }}
      - {key: ca.pem, path: ca.pem}
      - {key: agent.pem, path: agent.pem}
      {{- end }}
- name: identity
  projected:
    sources:
      - serviceAccountToken: {audience: outrider, expirationSeconds: 600, path: token}
{{- end -}}

{{- define "outrider.configVolume" -}}
- name: config
  configMap:
    name: {{ include "outrider.name" . }}
- name: run
  emptyDir: {medium: Memory}
{{- end -}}

{{- define "outrider.commonMounts" -}}
- {name: config, mountPath: /etc/outrider, readOnly: true}
- {name: secrets, mountPath: /etc/outrider-secrets, readOnly: true}
- {name: run, mountPath: /run/outrider-pod}
{{- end -}}

{{/* Names of the witnesses' services, which are also the names of their pods. */}}
{{- define "outrider.pods" -}}
{{- $name := include "outrider.name" . -}}
{{- if eq .Values.ledger.backend "etcd" -}}
{{ range until 3 }}{{ $name }}-witness-{{ . }} {{ end }}
{{- else -}}
{{ $name }}-witness-0
{{- end -}}
{{- end -}}

{{/* A label selector, as kubectl takes it, as the expressions of a node affinity. */}}
{{- define "outrider.matchExpressions" -}}
{{- $found := list -}}
{{- range regexFindAll `[^,(]+(\([^)]*\))?` . -1 -}}
{{- $term := trim . -}}
{{- $key := regexFind `[A-Za-z0-9._/-]+` $term -}}
{{- $rest := $term | trimPrefix $key | trim -}}
{{- $one := dict "key" $key -}}
{{- if eq $term $key -}}
{{- $_ := set $one "operator" "Exists" -}}
{{- else if eq (nospace $term) (print "!" $key) -}}
{{- $_ := set $one "operator" "DoesNotExist" -}}
{{- else if regexMatch `^((==?|!=)\s*[A-Za-z0-9._-]*|(not)?in\s*\([A-Za-z0-9._, -]*\))$` $rest -}}
{{- $_ := set $one "operator" (regexMatch `^(!=|notin)` $rest | ternary "NotIn" "In") -}}
{{- $_ := set $one "values" (regexReplaceAll `^(==?|!=|notin|in)|[() ]` $rest "" | splitList ",") -}}
{{- else -}}
{{- fail (printf "nodes.selector: %q is not a label selector" $term) -}}
{{- end -}}
{{- $found = append $found $one -}}
{{- end -}}
{{- toYaml $found -}}
{{- end -}}

{{/* The lines that the value `config` has for a table that the chart writes too: (list config name). */}}
{{- define "outrider.moreKeys" -}}
{{- $inside := false -}}
{{- range splitList "\n" (first .) -}}
{{- if regexMatch `^\s*\[\[?\s*[A-Za-z_][^,=]*\]\s*(#.*)?$` . -}}
{{- $inside = regexMatch (printf `^\s*\[\s*%s\s*\]` (last $)) . -}}
{{- else if $inside }}
{{ . }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The value `config` without those tables. */}}
{{- define "outrider.otherTables" -}}
{{- $inside := false -}}
{{- range splitList "\n" . -}}
{{- if regexMatch `^\s*\[\[?\s*[A-Za-z_][^,=]*\]\s*(#.*)?$` . -}}
{{- $inside = regexMatch `^\s*\[\s*(site|security|agent|collectors|ledger|witness)\s*\]` . -}}
{{- end -}}
{{- if not $inside }}
{{ . }}
{{- end -}}
{{- end -}}
{{- end -}}
