# Test eight idle nodes together (docs/how-to/check-nodes.md). Set the image, and the number of nodes
# in `parallelism`, `completions` and `--nnodes`. A pod takes all GPUs of a node, so the scheduler
# never places it beside a job.
apiVersion: v1
kind: Service
metadata:
  name: check-nodes
  namespace: training
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: check-nodes
---
apiVersion: batch/v1
kind: Job
metadata:
  name: check-nodes
  namespace: training
spec:
  parallelism: 8
  completions: 8
  completionMode: Indexed
  backoffLimitPerIndex: 0 # a pod that fails is not repeated, and does not end the others
  activeDeadlineSeconds: 1800
  template:
    spec:
      restartPolicy: Never
      subdomain: check-nodes
      automountServiceAccountToken: false
      containers:
        - name: check
          image: registry.example/llm:1 # the job's, with its NCCL settings and RDMA libraries
          command: ["outrider", "check-nodes"]
          args:
            - --nnodes=8
            - --gpus=8
            - --node=$(NODE_NAME)
            - --rdzv-endpoint=check-nodes-0.check-nodes:29400,check-nodes-1.check-nodes:29400
            - --join-timeout=600 # includes the pull of the image
            - --secret-file=/etc/check-nodes/secret
          resources:
            limits:
              nvidia.com/gpu: "8"
              # Add the RDMA devices here, under the name that `kubectl describe node` shows, and
              # copy your job's network annotations. Without them NCCL falls back to sockets.
              # rdma/rdma_shared_device_a: "1"
          # RDMA pins memory. Add this unless the container runtime sets no limit on that:
          # securityContext: { capabilities: { add: [IPC_LOCK] } }
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
          volumeMounts:
            - name: secret
              mountPath: /etc/check-nodes
              readOnly: true
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: secret
          secret: { secretName: check-nodes, defaultMode: 256 } # 0400; add `fsGroup` if not root
        - name: shared-memory
          emptyDir: { medium: Memory }
