# The same job as in jobset.yaml for Kubeflow Trainer 2: a runtime that has what Outrider needs, and a TrainJob of it.
# Trainer gives each pod PET_NNODES, PET_NPROC_PER_NODE, PET_NODE_RANK and PET_MASTER_ADDR.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: llm
  namespace: training
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 16
    torch: {}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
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
                    - name: node
                      image: registry.example/llm:1
                      command: ["bash", "-c"]
                      args:
                        - >-
                          exec outrider run --nnodes=$PET_NNODES --nproc-per-node=8 --node-rank=$PET_NODE_RANK
                          --rdzv-endpoint=$PET_MASTER_ADDR:29400 train.py
                      resources:
                        limits:
                          nvidia.com/gpu: "8"
                          # Add the RDMA devices here, as check-nodes.yaml describes.
                      env:
                        - name: OUTRIDER_JOB
                          value: llm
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
                        - name: NODE_NAME
                          valueFrom:
                            fieldRef: { fieldPath: spec.nodeName }
                        - name: OUTRIDER_AGENT
                          value: /run/outrider/$(NODE_NAME)/agent.sock
                        - name: OUTRIDER_SNAPSHOTS
                          value: /snapshots
                      volumeMounts:
                        - { name: agent, mountPath: /run/outrider, readOnly: true }
                        - { name: snapshots, mountPath: /snapshots }
                        - { name: shm, mountPath: /dev/shm }
                  volumes:
                    - name: agent
                      persistentVolumeClaim: { claimName: outrider-agent, readOnly: true }
                    - name: snapshots
                      persistentVolumeClaim: { claimName: snapshots }
                    - name: shm
                      emptyDir: { medium: Memory }
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: llm
  namespace: training
spec:
  runtimeRef:
    kind: TrainingRuntime
    name: llm
  trainer: # without this section, Trainer sets none of the PET_ variables
    numNodes: 16
