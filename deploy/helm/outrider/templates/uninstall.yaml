{{- if include "outrider.writes" . }}
{{- $name := include "outrider.name" . -}}
# `kubectl uncordon` does not remove a taint, so none is left behind. The nodes stay cordoned.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-uninstall
  labels: {{- include "outrider.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- include "outrider.labels" . | nindent 8 }}
        app.kubernetes.io/component: uninstall
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.images.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.witness.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.witness.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: uninstall
          image: {{ .Values.images.witness }}
          imagePullPolicy: {{ .Values.images.pullPolicy }}
          command: [python, -m, alerts.schedulers.kube_uninstall]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 50m, memory: 100Mi}
            limits: {memory: 1Gi}
{{- end }}
