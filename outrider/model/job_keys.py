"""The key of a job: its scheduler's id, qualified by its name. Standard library only.

The id is Slurm's job id, a Kubernetes uid, one that `outrider run` makes, or `user-TENANT`;
messages call it `launch`. Ids are only compared for equality. The name is part of the key because
one id can have several trainings, and because logs and site files give no id. Tables in a witness
use keys. What leaves it, such as a webhook or an order, has the name and the id as two fields.

Users choose names and ids, so a job is also one tenant's. An agent's keys always have the tenant
(`own_id`). A witness adds it only to a job whose name and id another tenant's job already has.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from outrider.base.rank_environment import is_user_id

#: Who has a job, its quotas, its copies and its secrets: the namespace of a pod, or else a user ID.
#: Between hosts, whose numbers may differ, a local account has its name in place of its ID.
type Tenant = int | str
NAMESPACE: Final = "ns:"
ACCOUNT: Final = "name:"

_TENANT_CHARS_MAX: Final = 80
_SPARE_OF: Final = "outrider-spare-of="
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class JobUser(NamedTuple):
    """Who runs a job on one node. None: unknown; agents of 0.5.0 report no tenant."""

    uid: int | None = None
    tenant: Tenant | None = None

    @classmethod
    def of(cls, data: Mapping[str, Any]) -> JobUser | None:
        """Return the one in a signal's data; None: it names nobody."""
        uid = data.get("user")
        uid = uid if isinstance(uid, int) else None
        tenant = data.get("tenant")
        is_name = isinstance(tenant, str) and len(tenant) <= _TENANT_CHARS_MAX
        tenant = tenant if isinstance(tenant, int) or is_name else None
        return None if uid is None and tenant is None else cls(uid, tenant)

    def data(self) -> dict[str, Any]:
        """Return it as keys of a signal's data."""
        return {"user": self.uid, "tenant": self.tenant}

    @property
    def key(self) -> Tenant:
        """Its tenant, or else its user ID."""
        return self.tenant or self.uid or 0

    def shares_job(self, other: JobUser, launch: str) -> bool:
        """Return whether what the two run under one name and this id is one job."""
        if self.key == other.key:
            return True
        tenants = (self.tenant, other.tenant)
        if None not in tenants and any(map(is_pod, tenants)):
            return False
        return is_unguessable(launch) or (
            self.uid == other.uid and not all(map(is_account, tenants))
        )


def is_account(tenant: object) -> bool:
    """Return whether a tenant is the name of a local account."""
    return isinstance(tenant, str) and tenant.startswith(ACCOUNT)


def is_pod(tenant: object) -> bool:
    """Return whether a tenant is a Kubernetes namespace."""
    return isinstance(tenant, str) and tenant.startswith(NAMESPACE)


def job_key(name: str, job_id: object = None) -> str:
    """Return `llm@4711`, or `llm` for a job without an id."""
    if not job_id and "@" not in name:
        return name
    return f"{name}@{str(job_id or '').replace('%', '%25').replace('@', '%40')}"


def name_of(key: str) -> str:
    """Return the name of a job."""
    return key.rpartition("@")[0] if "@" in key else key


def id_of(key: str) -> str:
    """Return the id of a job; empty: it has none."""
    return key.rpartition("@")[2].replace("%40", "@").replace("%25", "%") if "@" in key else ""


def id_for_user(launch: str, tenant: Tenant) -> str:
    """Return the id of a process's job. A missing one, or another user's, becomes its user's."""
    return given_id(launch) if job_id_of(launch) else f"user-{tenant}"


def own_id(launch: str, tenant: Tenant) -> str:
    """Return an id that no other user's job can have: `4711.user-1000`, or `user-1000`."""
    return f"{given_id(launch)}.user-{tenant}" if job_id_of(launch) else f"user-{tenant}"


def is_unguessable(launch: str) -> bool:
    """Return whether an id is a UUID. On hosts that is one job, whatever its users."""
    return _UUID.fullmatch(launch) is not None


def given_id(launch: str) -> str:
    """Return an id without the user that `own_id` has added."""
    while (parts := launch.rpartition(".user-"))[1] and is_user_id(f"user-{parts[2]}"):
        launch = parts[0]
    return launch


def job_id_of(launch: str) -> str:
    """Return the id that a scheduler lists; empty: none does.

    The example scripts add `.taskN` within an array.
    """
    launch = given_id(launch)
    return "" if is_user_id(launch) else launch.partition(".task")[0]


def sweep_name(name: str, job_id: str, scheduler_name: str) -> str:
    """Return the name that the jobs of an array or a sweep share.

    `slurm-ID` is Outrider's own name for a job, and the example scripts call a task `NAME-INDEX`.
    """
    if name == f"slurm-{job_id_of(job_id)}":
        return scheduler_name or "slurm-*"
    stem, _, index = name.rpartition("-")
    return stem if stem and stem == scheduler_name and index.isdecimal() else name


def spare_comment(launch: str) -> str:
    """Return the Slurm comment of a spare that a job requests; empty: its id is not Slurm's."""
    number = job_id_of(launch)
    return f"{_SPARE_OF}{number}" if number.isdecimal() else ""


def spare_of(comment: str) -> str:
    """Return the id of the job that has requested a spare with this comment; empty: none has."""
    number = comment.removeprefix(_SPARE_OF)
    return number if comment.startswith(_SPARE_OF) and number.isdecimal() else ""


def may_be_same(key: str, other: str) -> bool:
    """Return whether two keys can mean one job: without an id, any of that name is meant."""
    return key == other or (name_of(key) == name_of(other) and not (id_of(key) and id_of(other)))


def addresses(key: str, own_key: str) -> bool:
    """Return whether an order's key means an agent's job: without a user, any user's is meant."""
    return may_be_same(key, own_key) or key == job_key(name_of(own_key), given_id(id_of(own_key)))


def short_forms(keys: Iterable[str]) -> dict[str, str]:
    """Return key -> the job's name if no other of these jobs has it, and else the key.

    An incident's `standstills` have this form, and so do other tables that 0.5.0 has stored.
    """
    names = {key: name_of(key) for key in keys}
    counts = Counter(names.values())
    return {
        key: name if counts[name] == 1 and "@" not in name else key for key, name in names.items()
    }


def from_short_form(form: str, job_id: str) -> str:
    """Return the key of the job with this id that a stored table lists as `form`."""
    return form if "@" in form and id_of(form) == job_id else job_key(form, job_id)


def by_key[Row](table: Mapping[str, Row], id_in: Callable[[Row], str]) -> dict[str, Row]:
    """Return a stored table of jobs with their keys."""
    return {from_short_form(form, id_in(row)): row for form, row in table.items()}


def by_name[Row](table: Mapping[str, Row]) -> dict[str, Row]:
    """Return a table of jobs as it is stored; see `short_forms`."""
    return {form: table[key] for key, form in short_forms(table).items()}
