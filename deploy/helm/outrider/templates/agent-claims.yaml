{{- $claim := printf "%s-agent" (include "outrider.name" .) }}
{{- range .Values.jobs.namespaces }}
{{- $volume := printf "%s.%s.%s" $claim $.Release.Namespace . }}
---
# The folder of the agent's socket on whichever node a pod runs. Pod Security forbids hostPath volumes,
# but allows claims. Unlike hostPath, `local` takes mount options, so no pod can mount it for writing.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $volume }}
  labels: {{- include "outrider.labels" $ | nindent 4 }}
spec:
  capacity: {storage: 1Mi}
  accessModes: [ReadOnlyMany]
  mountOptions: [ro]
  local: {path: /run/outrider}
  claimRef: {namespace: {{ quote . }}, name: {{ $claim }}}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/os, operator: In, values: [linux]}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ quote . }}
  labels: {{- include "outrider.labels" $ | nindent 4 }}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  volumeName: {{ $volume }}
  resources:
    requests: {storage: 1Mi}
{{- end }}
