{{- $name := include "outrider.name" . -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-agent
  labels: {{- include "outrider.labels" . | nindent 4 }}
    app.kubernetes.io/component: agent
spec:
  selector:
    matchLabels: {{- include "outrider.selector" . | nindent 6 }}
      app.kubernetes.io/component: agent
  # Time for the witnesses to hear an agent, before the next one is stopped.
  minReadySeconds: 10
  updateStrategy:
    rollingUpdate: {maxUnavailable: "10%"}
  template:
    metadata:
      labels: {{- include "outrider.labels" . | nindent 8 }}
        app.kubernetes.io/component: agent
      annotations:
        checksum/config: {{ include "outrider.checksum" . }}
    spec:
      serviceAccountName: {{ $name }}-agent
      # Probes and heartbeats use the node's own address, and ranks are processes of the host.
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 15
      {{- with .Values.agent.runtimeClassName }}
      runtimeClassName: {{ . }}
      {{- end }}
      {{- with .Values.images.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      nodeSelector:
        kubernetes.io/os: linux
        {{- with .Values.agent.nodeSelector }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.nodes.selector }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: {{- include "outrider.matchExpressions" . | nindent 18 }}
      {{- end }}
      tolerations: {{- toYaml .Values.agent.tolerations | nindent 8 }}
      containers:
        - name: agent
          image: {{ .Values.images.agent }}
          imagePullPolicy: {{ .Values.images.pullPolicy }}
          args:
            - in-cluster
            - --config=/etc/outrider/outrider.toml
            - --node=$(NODE_NAME)
            - --refresh-minutes=0
            - --enroll-token=/etc/outrider-identity/token
            - agent
            - --node=$(NODE_NAME)
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # The NVIDIA runtime mounts the driver's library, and no GPU is reserved.
            - {name: NVIDIA_VISIBLE_DEVICES, value: all}
            - {name: NVIDIA_DRIVER_CAPABILITIES, value: utility}
          ports:
            - {name: metrics, containerPort: 9470}
            - {name: probes, containerPort: 9471, protocol: UDP}
          {{- if not (regexMatch `(?m)^\s*run_dir\s*=` .Values.config) }}
          # The agent listens once it has its configuration, its credential and its ports.
          readinessProbe:
            exec: {command: [sh, -c, 'test -S "/run/outrider/$NODE_NAME/agent.sock"']}
            timeoutSeconds: 5
          {{- end }}
          securityContext:
            privileged: {{ .Values.agent.privileged }}
          {{- $resources := deepCopy (.Values.agent.resources | default dict) }}
          {{- with .Values.agent.copiesGiB }}
          {{- $memory := printf "%dMi" (add 80 (mul . 1024)) }}
          {{- $resources = mergeOverwrite $resources (dict "requests" (dict "memory" $memory)) }}
          {{- end }}
          resources: {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            {{- include "outrider.commonMounts" . | nindent 12 }}
            - {name: identity, mountPath: /etc/outrider-identity, readOnly: true}
            - {name: socket, mountPath: /run/outrider}
            - {name: memory, mountPath: /dev/shm/outrider}
            - {name: state, mountPath: /var/lib/outrider}
            - {name: kmsg, mountPath: /dev/kmsg, readOnly: true}
            - {name: sys, mountPath: /sys, readOnly: true}
            - {name: pods, mountPath: /var/log/pods, readOnly: true}
            {{- range $index, $path := .Values.agent.mounts }}
            - {name: mount-{{ $index }}, mountPath: {{ $path | quote }}, mountPropagation: HostToContainer}
            {{- end }}
      volumes:
        {{- include "outrider.configVolume" . | nindent 8 }}
        {{- include "outrider.agentSecretVolume" . | nindent 8 }}
        # All that training pods mount.
        - {name: socket, hostPath: {path: /run/outrider, type: DirectoryOrCreate}}
        # Copies of ranks' states survive their pods and this one here.
        - {name: memory, hostPath: {path: /dev/shm/outrider, type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: /var/lib/outrider, type: DirectoryOrCreate}}
        - {name: kmsg, hostPath: {path: /dev/kmsg}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        # The names of its folders give the namespace of each pod.
        - {name: pods, hostPath: {path: {{ .Values.agent.podLogs | default "/var/log/pods" | quote }}, type: DirectoryOrCreate}}
        {{- range $index, $path := .Values.agent.mounts }}
        - {name: mount-{{ $index }}, hostPath: {path: {{ $path | quote }}, type: Directory}}
        {{- end }}
