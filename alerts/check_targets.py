"""`python -m alerts.check_targets CONFIG`: make the deliverer's senders, and send nothing.

`outrider doctor` runs it, because its package may not import this one. It prints the names of the
targets, or on standard error why the deliverer would not start.
"""

import asyncio
import sys

from alerts.registry import make_senders
from detectors.ledger import make_ledger
from outrider.base.errors import OutriderError
from outrider.config.alerts import AlertsConfig
from outrider.config.ledger import LedgerSection
from outrider.config.site import SiteSection, read_config


async def target_names(config_path: str) -> list[str]:
    """Return the names of all targets. Raises OutriderError if one cannot be used."""
    config = read_config(config_path)
    unopened = make_ledger(LedgerSection())
    senders = make_senders(config.get(AlertsConfig), unopened, config.get(SiteSection).name)
    for sender in senders:
        await sender.close()
    return [sender.name for sender in senders]


if __name__ == "__main__":
    try:
        print(", ".join(asyncio.run(target_names(sys.argv[1]))))
    except OutriderError as error:
        sys.exit(str(error))
