"""Load the campaign in pods, which only a clone of the repository has.

It builds the project's Dockerfile and installs its Helm chart, and a wheel contains neither.
"""

import importlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Protocol

from drills.harness.disk import Disk
from drills.harness.network import Loopback, Namespaces
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.campaign_site import CampaignSite
from drills.job.options import JobOptions
from outrider.base.errors import InputError

_MODULE: Final = "testbed.pods.campaign"


class PodCampaign(Protocol):
    """The parts of a campaign that differ in pods.

    `built` is a folder with images that were built earlier; None: the campaign builds its own.
    """

    @property
    def impossible_faults(self) -> Mapping[str, str]:
        """Kind of fault -> what it needs that pods do not have."""

    def check_machine(self, folder: Path) -> None:
        """Raise InputError unless pods can run here, with their files in `folder`."""

    async def prepare_images(
        self, folder: Path, built: Path | None, log: Callable[[str], None]
    ) -> None:
        """Build the images under `folder`, or check `built`. Raises DrillError or InputError."""

    def site(
        self, folder: Path, network: Namespaces | Loopback, hang_seconds: float, built: Path | None
    ) -> CampaignSite:
        """Return the site's files and addresses."""

    def cluster(
        self, site: CampaignSite, seed: int, job: JobOptions, disk: Disk | None
    ) -> CampaignCluster:
        """Return the cluster, not yet started, of a site that `site` has returned."""


def load_pods() -> PodCampaign:
    """Return the campaign in pods. Raises InputError if Outrider was installed from a wheel."""
    try:
        pods: PodCampaign = importlib.import_module(_MODULE).Pods()
    except ModuleNotFoundError as error:
        if not _MODULE.startswith(str(error.name)):
            raise
        reason = "kubernetes needs a clone of Outrider's repository to run from"
        raise InputError(reason, key="--scheduler") from None
    return pods
