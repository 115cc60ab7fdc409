"""Section `[snapshots]`: where training jobs store their snapshots."""

from msgspec import Struct

from outrider.config.paths import SitePath


class SnapshotsSection(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where training jobs store their snapshots."""

    #: The folder on shared storage that jobs name in `OUTRIDER_SNAPSHOTS`. `outrider doctor` checks
    #: it; only that variable decides whether and where a job is saved.
    root: SitePath = ""
