{{- $name := include "outrider.name" . -}}
{{- $etcd := eq .Values.ledger.backend "etcd" -}}
{{- $scheme := include "outrider.tls" . | empty | ternary "http" "https" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-witness
  labels: {{- include "outrider.labels" . | nindent 4 }}
    app.kubernetes.io/component: witness
spec:
  replicas: {{ $etcd | ternary 3 1 }}
  serviceName: {{ $name }}-witness
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "outrider.selector" . | nindent 6 }}
      app.kubernetes.io/component: witness
  template:
    metadata:
      labels: {{- include "outrider.labels" . | nindent 8 }}
        app.kubernetes.io/component: witness
      annotations:
        checksum/config: {{ include "outrider.checksum" . }}
    spec:
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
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
      {{- if $etcd }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: {{ eq . "kubernetes.io/hostname" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- include "outrider.selector" $ | nindent 14 }}
              app.kubernetes.io/component: witness
        {{- end }}
      {{- end }}
      containers:
        - name: witness
          image: {{ .Values.images.witness }}
          imagePullPolicy: {{ .Values.images.pullPolicy }}
          args:
            - in-cluster
            - --config=/etc/outrider/outrider.toml
            - --selector={{ .Values.nodes.selector }}
            - --refresh-minutes={{ .Values.nodes.refreshMinutes }}
            {{- if $etcd }}
            - witness
            - --name=$(POD_NAME)
            {{- else }}
            - up
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: http, containerPort: 9481}
            - {name: heartbeats, containerPort: 9491, protocol: UDP}
          readinessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme | upper }}}
            periodSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme | upper }}}
            initialDelaySeconds: 180
            periodSeconds: 20
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.witness.resources | nindent 12 }}
          volumeMounts:
            {{- include "outrider.commonMounts" . | nindent 12 }}
            - {name: state, mountPath: /var/lib/outrider}
            - {name: tmp, mountPath: /tmp}
            {{- range $index, $secret := .Values.ownSecrets | default list }}
            - {name: own-{{ $index }}, mountPath: /etc/outrider-own/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        {{- include "outrider.configVolume" . | nindent 8 }}
        {{- include "outrider.secretVolume" . | nindent 8 }}
        - {name: tmp, emptyDir: {}}
        {{- range $index, $secret := .Values.ownSecrets | default list }}
        - {name: own-{{ $index }}, secret: {secretName: {{ $secret | quote }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: state
        labels: {{- include "outrider.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.witness.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.witness.storage.size }}
{{- range splitList " " (trim (include "outrider.pods" .)) }}
---
# An address of its own, which stays when the pod moves: agents look it up once.
apiVersion: v1
kind: Service
metadata:
  name: {{ . }}
  labels: {{- include "outrider.labels" $ | nindent 4 }}
    app.kubernetes.io/component: witness
spec:
  # Signals must arrive before a witness calls itself ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ . }}
  ports:
    {{- range ($etcd | ternary (list 1) (list 1 2 3)) }}
    - {name: http-{{ . }}, port: {{ add 9480 . }}, targetPort: {{ add 9480 . }}}
    - {name: heartbeats-{{ . }}, port: {{ add 9490 . }}, targetPort: {{ add 9490 . }}, protocol: UDP}
    {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-witness
  labels: {{- include "outrider.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "outrider.selector" . | nindent 4 }}
    app.kubernetes.io/component: witness
  ports:
    - {name: http, port: 9481}
---
# The console and the API: any witness answers.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "outrider.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  selector: {{- include "outrider.selector" . | nindent 4 }}
    app.kubernetes.io/component: witness
  ports:
    - {name: http, port: 80, targetPort: http, appProtocol: {{ $scheme }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-witness
  labels: {{- include "outrider.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "outrider.selector" . | nindent 6 }}
      app.kubernetes.io/component: witness
{{- if $etcd }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-deliverer
  labels: {{- include "outrider.labels" . | nindent 4 }}
    app.kubernetes.io/component: deliverer
spec:
  # One delivers, the other takes over.
  replicas: 2
  selector:
    matchLabels: {{- include "outrider.selector" . | nindent 6 }}
      app.kubernetes.io/component: deliverer
  template:
    metadata:
      labels: {{- include "outrider.labels" . | nindent 8 }}
        app.kubernetes.io/component: deliverer
      annotations:
        checksum/config: {{ include "outrider.checksum" . }}
    spec:
      serviceAccountName: {{ $name }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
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
        - name: deliverer
          image: {{ .Values.images.witness }}
          imagePullPolicy: {{ .Values.images.pullPolicy }}
          args:
            - in-cluster
            - --config=/etc/outrider/outrider.toml
            - --selector={{ .Values.nodes.selector }}
            - --refresh-minutes={{ .Values.nodes.refreshMinutes }}
            - deliver
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 50m, memory: 100Mi}
            limits: {memory: 500Mi}
          volumeMounts:
            {{- include "outrider.commonMounts" . | nindent 12 }}
            - {name: tmp, mountPath: /tmp}
            {{- range $index, $secret := .Values.ownSecrets | default list }}
            - {name: own-{{ $index }}, mountPath: /etc/outrider-own/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        {{- include "outrider.configVolume" . | nindent 8 }}
        {{- include "outrider.secretVolume" . | nindent 8 }}
        - {name: tmp, emptyDir: {}}
        {{- range $index, $secret := .Values.ownSecrets | default list }}
        - {name: own-{{ $index }}, secret: {secretName: {{ $secret | quote }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
