"""The type of decoded JSON."""

from typing import Any

#: A JSON object whose form another program or a user's file decides: Grafana, Prometheus, Slurm,
#: Kubernetes, etcd. Only for the module that writes or reads that form; between our own modules,
#: pass a typed record.
JsonObject = dict[str, Any]
