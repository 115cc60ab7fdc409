# What Outrider's deliverer may do in Kubernetes, and no more. Put the job's namespaces in place of `training`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: outrider
  namespace: outrider
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: outrider-nodes
rules:
  - apiGroups: [""]
    resources: ["nodes"]
    verbs: ["get", "list", "patch"]
  - apiGroups: [""]
    resources: ["nodes/status"]
    verbs: ["patch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: outrider-nodes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: outrider-nodes
subjects:
  - kind: ServiceAccount
    name: outrider
    namespace: outrider
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: outrider-jobs
  namespace: training
rules:
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["list", "watch", "delete"]
  - apiGroups: [""]
    resources: ["pods/eviction"]
    verbs: ["create"]
  # A Job replaces a pod on a lost node only when its status says that it has ended.
  - apiGroups: [""]
    resources: ["pods/status"]
    verbs: ["patch"]
  # Only its events show why a Job cannot create pods, and which Job has had a uid.
  - apiGroups: [""]
    resources: ["events"]
    verbs: ["list", "create"]
  - apiGroups: ["batch"]
    resources: ["jobs"]
    verbs: ["get", "list", "patch"]
  - apiGroups: ["jobset.x-k8s.io"]
    resources: ["jobsets"]
    verbs: ["get", "list", "patch"]
  - apiGroups: ["trainer.kubeflow.org"]
    resources: ["trainjobs"]
    verbs: ["get", "list", "patch"]
  - apiGroups: ["kubeflow.org"]
    resources: ["pytorchjobs"]
    verbs: ["get", "list", "patch"]
  - apiGroups: ["batch.volcano.sh"]
    resources: ["jobs"]
    verbs: ["get", "patch"]
  - apiGroups: ["bus.volcano.sh"]
    resources: ["commands"]
    verbs: ["create"]
  # Kueue: hold a job's Workload and let it go (spec.active); read why it was evicted.
  - apiGroups: ["kueue.x-k8s.io"]
    resources: ["workloads"]
    verbs: ["get", "list", "patch"]
  # The rank map of a job (rank_map = false does without).
  - apiGroups: [""]
    resources: ["configmaps"]
    verbs: ["create", "patch"]
  # A ReplicaSet names the Deployment that its pods belong to.
  - apiGroups: ["apps"]
    resources: ["replicasets"]
    verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: outrider-jobs
  namespace: training
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: outrider-jobs
subjects:
  - kind: ServiceAccount
    name: outrider
    namespace: outrider
---
# Events of nodes, such as NVSentinel's warnings, are in the namespace `default`.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: outrider-events
  namespace: default
rules:
  - apiGroups: [""]
    resources: ["events"]
    verbs: ["list", "create"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: outrider-events
  namespace: default
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: outrider-events
subjects:
  - kind: ServiceAccount
    name: outrider
    namespace: outrider
