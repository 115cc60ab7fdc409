# Values of the chart; docs/how-to/kubernetes.md explains the choices.

site:
  # Name of the cluster, shown in alerts.
  name: cluster
  # observe: record faults; advise: act after an approval; act: restart jobs within the limits.
  mode: observe
  # Whether alerts are sent in mode observe too, and owners in `jobs.namespaces` get an Event when
  # their job is stalled.
  notify: true

images:
  agent: outrider-agent:0.5.0
  witness: outrider-witness:0.5.0
  pullPolicy: IfNotPresent
  pullSecrets: []

nodes:
  # Labels of the nodes to watch. The default is set by NVIDIA's GPU operator; "" is every node.
  selector: nvidia.com/gpu.present=true
  # Witnesses watch for new and removed nodes, and list all of them again this often. 0: neither.
  refreshMinutes: 10

ledger:
  # sqlite: one pod runs three witnesses, which fail together with its node.
  # etcd: three pods in different zones, with an etcd of your own (not that of Kubernetes).
  backend: sqlite
  etcd:
    endpoints: []
    prefix: /outrider/

witness:
  resources:
    requests: {cpu: 200m, memory: 400Mi}
    limits: {memory: 2Gi}
  storage:
    size: 10Gi
    # Empty: the cluster's default class.
    className: ""
  # Labels of nodes for witnesses: not the GPU nodes that they watch.
  nodeSelector: {}
  tolerations: []

agent:
  resources:
    requests: {cpu: 50m, memory: 80Mi}
    # No memory limit: the copies of the ranks' state that the agent keeps for them count as its own.
  # Memory for those copies on each node; `outrider plan` gives a job's need. The agent keeps within it,
  # and requests it plus 80 MiB in place of the memory above. 0: the agent keeps no copies.
  copiesGiB: 0
  # Needed for the kernel log, devices and other users' processes. Without it, `outrider agent --once`
  # shows which collectors cannot work.
  privileged: true
  # Runtime that gives the agent NVIDIA's library; "" where it is the default runtime.
  runtimeClassName: ""
  nodeSelector: {}
  tolerations:
    - operator: Exists
  # Users whose jobs may use the agent, by number; "@NUMBER" is a group. Root always may.
  # Empty: all users.
  users: []
  # Folders on every node that are probed for hanging storage, such as /mnt/checkpoints.
  mounts: []
  # The kubelet's `podLogsDir`, from which the agent reads the namespace of each pod.
  podLogs: /var/log/pods

# Namespaces with training jobs. Outrider reads pods only there, and restarts jobs only there.
# Each gets the claim `outrider-agent`, by which its pods reach their node's agent.
jobs:
  namespaces: []
  # Read the pods and jobs of all other namespaces too, for their names, owners and ends. That right
  # includes the variables of all pods.
  readAllNamespaces: false
  # More owners of pods that Outrider may read and patch, as {group: kubeflow.org, resource: mpijobs}.
  otherKinds: []

# Keys of [[alerts.kubernetes]], such as {no_execute: true, kueue: pods}.
scheduler: {}

# The rights that [alerts.repair] needs: to see the pods of a node, and to ask NVSentinel.
repairs:
  enabled: false

# More of outrider.toml: [policy], [[alerts.alertmanagers]], [[alerts.targets]] and so on. Keys under
# [ledger], [agent] or another table that the chart writes are added to that table.
config: ""

# Secrets of your own with the files that `config` names, such as an etcd's password and certificates.
# The keys of each are in /etc/outrider-own/NAME/ in the pods of witnesses and deliverers.
ownSecrets: []

tls:
  # Whether witnesses and all metrics use TLS, with certificates that the chart generates. auto: yes,
  # unless the release was installed without it.
  enabled: auto
  # Raise it to renew the certificates. No pod is restarted.
  serial: 1

monitoring:
  # The following need the Prometheus operator.
  serviceMonitor: false
  prometheusRule: false
  # Labels by which your Prometheus selects both, such as {release: kube-prometheus-stack}.
  labels: {}
  # ConfigMaps with the Grafana dashboards, for Grafana's sidecar.
  dashboards: false
  dashboardLabels: {grafana_dashboard: "1"}

networkPolicy:
  enabled: true
