"""Find the tenant of a process, from what the process cannot choose.

Source: the kubelet's names of cgroups (pod<uid>, with dashes or, under systemd, underscores) and of
its folders for logs (<namespace>_<pod>_<uid>, made before a pod's first container); passwd(5).
"""

import os
import re
from functools import lru_cache
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from collectors.runtime.files import list_folder, read_text
from outrider.model.job_keys import (
    ACCOUNT,
    NAMESPACE,
    JobUser,
    Tenant,
    is_account,
    is_pod,
    job_id_of,
    own_id,
)
from outrider.signals import Signal

POD_LOGS = "/var/log/pods"
#: Not the directory service: it may hang, and it gives all hosts the same numbers anyway.
ACCOUNTS_FILE = "/etc/passwd"
#: Root and nobody have their numbers on every host.
_FIXED_USERS: Final = ("0", "65534")
#: The topmost one, outside the slices in which users can create groups of any name.
_POD: Final = re.compile(
    r"^(?:(?!/user\.slice/).)*?pod([0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12})", re.MULTILINE
)


def pod_uid(cgroup: str) -> str:
    """Return the pod's uid in the text of /proc/PID/cgroup; empty if there is none."""
    match = _POD.search(cgroup)
    return match[1].replace("_", "-") if match else ""


def pod_tenant(pid: int, uid: int, proc: Path = Path("/proc")) -> str | None:
    """Return the tenant of a process in a pod; empty: it is in none; None: its pod has no logs.

    The agent's own pod is a host to it. Slurm may run in pods too, with the jobs of many users.
    """
    cgroup = read_text(f"{proc}/{pid}/cgroup") or ""
    if not (pod := pod_uid(cgroup)) or pod == pod_uid(read_text(f"{proc}/self/cgroup") or ""):
        return ""
    user = f":{uid}" if "slurmstepd.scope/" in cgroup else ""
    folders = (name for name in list_folder(POD_LOGS) if name.endswith(f"_{pod}"))
    return next((f"{NAMESPACE}{name.partition('_')[0]}{user}" for name in folders), None)


def for_site(signal: Signal) -> Signal:
    """Return a signal with its tenant as all nodes name it, and with the true namespace."""
    data = signal.data
    tenant = data.get("tenant")
    if isinstance(tenant, int) and (account := _accounts().get(tenant)):
        launch = data.get("launch")
        own = {"launch": own_id("", account)} if launch and not job_id_of(launch) else {}
        return replace(signal, data=data | own | {"tenant": account})
    if signal.kind == "job" and is_pod(tenant):
        owner = (data.get("owner") or {}) | {"namespace": str(tenant).split(":")[1]}
        return replace(signal, data=data | {"owner": owner})
    return signal


def site_tenant(tenant: Tenant) -> Tenant:
    """Return a tenant of this node as all nodes name it."""
    return _accounts().get(tenant, tenant) if isinstance(tenant, int) else tenant


def node_tenant(user: JobUser) -> Tenant:
    """Return the tenant on this node that shares its jobs with a user of any node."""
    if not is_account(user.tenant):
        return user.key
    accounts = _accounts()
    unnamed = user.key if user.uid is None or user.uid in accounts else user.uid
    return next((uid for uid, account in accounts.items() if account == user.tenant), unnamed)


def _accounts() -> dict[int, str]:
    try:
        return _read_accounts(ACCOUNTS_FILE, os.stat(ACCOUNTS_FILE).st_mtime_ns)
    except OSError:
        return {}


@lru_cache(maxsize=1)
def _read_accounts(path: str, _changed_ns: int) -> dict[int, str]:
    text = Path(path).read_text(errors="replace")
    entries = reversed(re.findall(r"^([\w.$-]{1,64}):[^:\n]*:(\d{1,10}):", text, re.MULTILINE))
    return {int(uid): ACCOUNT + name for name, uid in entries if uid not in _FIXED_USERS}
