"""The site of a campaign in pods: its addresses, and the files that its pods mount."""

from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from typing import Final

from drills.harness.network import SUBNET
from drills.harness.training.campaign_site import CampaignSite

#: The node of the witnesses' pod. It has the hub's address, and is not watched.
CONTROL_NODE: Final = "control"
#: Like the nodes' addresses, those of pods and services are never routed (RFC 5737).
POD_RANGE: Final = "203.0.113.0/24"
SERVICE_RANGE: Final = f"{SUBNET}.128/25"
API_SERVICE: Final = f"{SUBNET}.129"
#: Each of up to eight nodes has addresses for 29 pods.
_NODE_PREFIX_BITS: Final = 27
API_PORT: Final = 6443
#: The label by which the chart selects nodes, with its default values.
GPU_LABEL: Final = "nvidia.com/gpu.present"


@dataclass
class PodSite(CampaignSite):
    """A campaign's site whose agents and witnesses are installed by the Helm chart."""

    #: A folder with images that were built earlier; None: the campaign builds its own.
    built_images: Path | None = None

    def cluster_folder(self) -> Path:
        """Return the folder of the cluster's own state, which ends with the cluster."""
        return self.folder / "kubernetes"

    def kubeconfig(self) -> Path:
        """Return the file with the address of the API server, and an administrator's token."""
        return self.cluster_folder() / "kubeconfig"

    def images(self) -> Path:
        """Return the folder of the images' archives."""
        return self.built_images or self.folder.parent / "images"

    def witness_volume(self) -> Path:
        """Return the folder that is the witnesses' persistent volume."""
        return self.folder / "witness"

    def power_folder(self) -> Path:
        return self.witness_volume() / "power"  # the witnesses' pod sees no other folder

    def address(self, node: str) -> str:
        return self.network.hub_address() if node == CONTROL_NODE else super().address(node)

    def pod_range(self, node: str) -> str:
        """Return the addresses of a node's pods."""
        ranges = list(ip_network(POD_RANGE).subnets(new_prefix=_NODE_PREFIX_BITS))
        return str(ranges[(CONTROL_NODE, *self.nodes).index(node)])
