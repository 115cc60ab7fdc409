"""Remove Outrider's taints before its Helm chart is deleted.

Quarantined nodes stay cordoned, so they get no work. Afterwards `kubectl uncordon` is enough to
return one to service; it would not remove a taint.
"""

import asyncio
import sys
from typing import Final

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kubernetes import KubernetesScheduler
from outrider.base.errors import InputError
from outrider.config.targets import KubernetesTarget

CA_FILE: Final = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"


async def _remove_taints() -> list[str]:
    scheduler = KubernetesScheduler(KubernetesTarget(name="kubernetes", ca_file=CA_FILE))
    await scheduler.open()
    try:
        return await scheduler.remove_taints()
    finally:
        await scheduler.close()


def main() -> int:
    """Run in a pod with the chart's service account, and return the exit status."""
    try:
        nodes = asyncio.run(_remove_taints())
    except (SchedulerError, InputError) as error:
        print(f"outrider: cannot remove the taints: {error}", file=sys.stderr)
        return 1
    for node in nodes:
        print(f"{node} stays cordoned; `kubectl uncordon` returns it to service")
    return 0


if __name__ == "__main__":
    sys.exit(main())
