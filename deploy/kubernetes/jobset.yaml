# A training job that Outrider can bring back, admitted by Kueue. A pod's completion index is its node rank and stays with the slot;
# attempt, fence and rank map come from the ConfigMap that Outrider writes before it ends an attempt (absent at the first start).
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: llm
  namespace: training
  labels:
    kueue.x-k8s.io/queue-name: gpus # leave out without Kueue
spec:
  replicatedJobs:
    - name: workers
      replicas: 1
      template:
        spec:
          parallelism: 16
          completions: 16
          completionMode: Indexed
          backoffLimit: 20 # pods that were killed, for example at their memory limit
          backoffLimitPerIndex: 20 # an evicted pod's delay then doubles only for its own index
          podFailurePolicy:
            rules:
              - action: Ignore # an eviction does not count as a failure
                onPodConditions:
                  - type: DisruptionTarget
                    status: "True"
              - action: Ignore # a deleted pod (143), and one that has waited too long for the others (75)
                onExitCodes: { operator: In, values: [75, 143] }
              - action: FailJob # the launchers have given up
                onExitCodes: { operator: NotIn, values: [137, 255] } # killed, or lost in a reboot
          template:
            metadata:
              labels:
                outrider.dev/job: llm
            spec:
              restartPolicy: Never
              containers:
                - name: train
                  image: registry.example/llm:1
                  command: ["bash", "-c"]
                  args:
                    - >-
                      exec outrider run --nnodes=16 --nproc-per-node=8
                      --rdzv-endpoint=llm-workers-0-0.llm:29400 train.py
                  resources:
                    limits:
                      nvidia.com/gpu: "8" # all of a node's, so that it has one pod
                      # Add the RDMA devices here, as check-nodes.yaml describes.
                  env:
                    - name: OUTRIDER_JOB
                      value: llm
                    # Tells this JobSet from an earlier one of the same name.
                    - name: OUTRIDER_LAUNCH
                      valueFrom:
                        fieldRef: { fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-uid']" }
                    - name: JOBSET_NAME
                      valueFrom:
                        fieldRef: { fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']" }
                    - name: OUTRIDER_ATTEMPT
                      valueFrom:
                        configMapKeyRef: { name: outrider-ranks-llm, key: OUTRIDER_ATTEMPT, optional: true }
                    - name: OUTRIDER_FENCE
                      valueFrom:
                        configMapKeyRef: { name: outrider-ranks-llm, key: OUTRIDER_FENCE, optional: true }
                    # The agent's socket ([agent] run_dir), over which ranks get their memory.
                    - name: NODE_NAME
                      valueFrom:
                        fieldRef: { fieldPath: spec.nodeName }
                    - name: OUTRIDER_AGENT
                      value: /run/outrider/$(NODE_NAME)/agent.sock
                    - name: OUTRIDER_SNAPSHOTS
                      value: /snapshots
                  volumeMounts:
                    - name: ranks
                      mountPath: /etc/outrider/ranks
                    - name: agent
                      mountPath: /run/outrider
                      readOnly: true
                    - name: snapshots
                      mountPath: /snapshots
                    - name: shm
                      mountPath: /dev/shm
              volumes:
                - name: ranks
                  configMap:
                    name: outrider-ranks-llm
                    optional: true
                    items:
                      - key: ranks.json
                        path: ranks.json
                - name: shm # the default of 64 MB is too little for NCCL and data loaders
                  emptyDir:
                    medium: Memory
                - name: agent
                  persistentVolumeClaim:
                    claimName: outrider-agent # from the chart; or else hostPath: {path: /run/outrider}
                    readOnly: true
                - name: snapshots
                  persistentVolumeClaim:
                    claimName: snapshots # shared by all nodes, with atomic rename and link
