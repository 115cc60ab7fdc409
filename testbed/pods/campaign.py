"""Run `outrider drill --campaign N --scheduler kubernetes` in pods."""

from collections.abc import Callable
from pathlib import Path

from drills.harness.disk import Disk
from drills.harness.network import Loopback, Namespaces
from drills.harness.training.campaign_site import NODES, CampaignSite
from drills.job.options import JobOptions
from testbed.pods import needs
from testbed.pods.cluster import PodCluster
from testbed.pods.images import build_images
from testbed.pods.site import PodSite


class Pods:
    """Implements `drills.drill.campaign.in_pods.PodCampaign`."""

    impossible_faults = needs.NOT_IN_PODS

    def check_machine(self, folder: Path) -> None:
        needs.check_machine(folder)

    async def prepare_images(
        self, folder: Path, built: Path | None, log: Callable[[str], None]
    ) -> None:
        if built is None:
            log("building the images")
            await build_images(folder / "images")
        else:
            needs.check_images(built)

    def site(
        self, folder: Path, network: Namespaces | Loopback, hang_seconds: float, built: Path | None
    ) -> PodSite:
        return PodSite(folder, network, hang_seconds, NODES, built_images=built)

    def cluster(
        self, site: CampaignSite, seed: int, job: JobOptions, disk: Disk | None
    ) -> PodCluster:
        assert isinstance(site, PodSite)
        return PodCluster(site, seed, job, disk)
