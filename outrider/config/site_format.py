"""The formats of the site file: which one a file has, and what the later ones change.

A file keeps its meaning in every later release. A release that behaves differently for the same
keys adds a format here, and the code asks `Policy.format`.
"""

from typing import Final

from outrider.protocol.wire import JsonObject

#: Format -> how it differs from the one before.
CHANGES: Final = {
    2: (
        "a recovered fault and a broken node are warnings; critical means that a person must act",
        "a warning that no receiver lists is not sent to the first receiver",
        "Alertmanager also groups alerts by name and severity, and PagerDuty gets the severity",
        "a job without the SDK or `outrider run` is restarted after its own error only if the "
        "policy names or selects it",
        "the start and the first five steps of an attempt have at least `compile_seconds`, also "
        "where a shorter limit is set",
        "a resume whose first loss is within 20 % of the recorded one is shown, and has no alert",
    ),
    3: (
        "a hung job is restarted before a default limit if its ranks do no work and that costs "
        "little, and after it if they work",
        "a pause that shows work, or that is like an earlier one, is not reported",
        "a job without steps gets a warning if its GPUs show that it hangs",
        "an agent that lacks the NVML library warns, and no longer drains its node",
        "evidence that drains an idle node also drains a busy one, whose jobs run on",
        "an idle node's port that is down warns after 60 s, as a busy node's does",
        "a busy node that is frozen warns after `hard_limit_seconds`, as an idle one does",
        "an NVLink error without further evidence drains its node after 20 s",
        "the PCIe errors of a disk have their own incident, and the reason code `pcie_disk_*`",
        "`drain_needs_spare` is false unless it is set",
        "a port or a GPU that is missing or worse beside the peers of its node gets a warning",
        "alerts about jobs have the labels `namespace`, `user` and `account`",
    ),
}
FORMAT: Final = max(CHANGES)
#: Release 0.4.0 had the behaviour of format 2, but not its number. No earlier one read these keys.
_KEYS_OF_FORMAT_2: Final = (("site", "notify"), ("policy", "notify"), ("policy", "selected_jobs"))


def with_implied_format(table: JsonObject) -> JsonObject:
    """Return a file's content with the defaults of its format.

    That is 2 if it names none and has a key of release 0.4.0.
    """
    site = table.get("site", {})
    policy = table.get("policy", {})
    named = site.get("format") if isinstance(site, dict) else None
    if isinstance(named, int) and named >= 3 and isinstance(policy, dict):
        return {**table, "policy": {"drain_needs_spare": False, **policy}}
    is_implied = any(
        isinstance(table.get(name), dict) and key in table[name] for name, key in _KEYS_OF_FORMAT_2
    )
    if is_implied and isinstance(site, dict):
        return {**table, "site": {"format": 2, **site}}
    return table
