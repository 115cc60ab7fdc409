"""Notices from a cloud provider that it will take the node: spot reclaim, maintenance, reboots.

Off unless the configuration names the provider. Faults: `node.reclaim`. Cost: two small requests
every 5 s. Privileges: access to the metadata service. Source: the documentation of each provider's
instance metadata service: AWS (`spot/instance-action`, `events/maintenance/scheduled`; a token
first), Google Cloud (`instance/preempted`, `instance/maintenance-event`), Azure (`scheduledevents`,
API 2020-07-01, and `instance/compute/name`).
"""

import calendar
import time
from email.utils import parsedate_to_datetime
from typing import ClassVar, NamedTuple

from collectors.runtime.http_fetcher import HttpFetcher
from collectors.runtime.types import (
    CallTracker,
    ChangeFilter,
    Collector,
    CollectorContext,
    CollectorError,
    NotSupported,
    Outcome,
    Readings,
)
from outrider.base.json_types import JsonObject
from outrider.base.system.nesting import (
    load_json,
)
from outrider.config.collectors import CollectorsSection

POLL_SECONDS = 5.0
FETCH_SECONDS = 4.0
ADDRESSES = {
    "aws": "http://169.254.169.254",
    "gcp": "http://metadata.google.internal",
    "azure": "http://169.254.169.254",
}
#: Time from notice to end if the notice has none, by the providers' documentation.
NOTICE_SECONDS = {"aws": 120.0, "gcp": 30.0, "azure": 30.0}
#: Google announces the maintenance of a VM with GPUs an hour ahead.
MAINTENANCE_SECONDS = 3600.0
_AWS_EVENTS = ("instance-reboot", "system-reboot", "instance-stop", "instance-retirement")
_AZURE_EVENTS = ("Preempt", "Terminate", "Redeploy", "Reboot")


class Notice(NamedTuple):
    """An announced event. `at`: when it happens, seconds since 1970; None: not announced.

    `seconds`: how long before it such a notice comes; None: as for a reclaim.
    """

    event: str
    at: float | None = None
    seconds: float | None = None


class Provider(Collector):
    """Collector `provider`."""

    name: ClassVar[str] = "provider"
    group: ClassVar[str] = "services"
    interval_seconds: ClassVar[float] = POLL_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._provider = context.section.provider
        self._base = context.section.provider_url or ADDRESSES.get(self._provider, "")
        self._fetcher = HttpFetcher(FETCH_SECONDS)
        self._changes = ChangeFilter(refresh_seconds=30.0)
        self._token = ""
        self._token_until = 0.0
        self._vm_name = ""

    @classmethod
    def configured(cls, section: CollectorsSection) -> NotSupported | None:
        return None if section.provider else NotSupported("[collectors] provider is not set")

    @classmethod
    def preload(cls) -> None:
        import requests  # noqa: F401

    def close(self) -> None:
        self._fetcher.close()

    def read(self, now: float) -> Outcome:
        self.track_call("metadata service")
        match self._provider:
            case "aws":
                notice = self._read_aws(now)
            case "gcp":
                notice = self._read_gcp()
            case _:
                notice = self._read_azure()
        if notice is None or not self._changes.is_due("notice", notice.event, now):
            return Readings()
        seconds_left = notice.seconds or NOTICE_SECONDS[self._provider]
        if notice.at is not None:
            seconds_left = max(0.0, notice.at - time.time())
        data = {"event": notice.event, "provider": self._provider}
        return Readings(signals=[self.signal(now, "reclaim", round(seconds_left, 1), data=data)])

    def _get(self, path: str, headers: dict[str, str]) -> str | None:
        return self._fetcher.get(self._base + path, headers, missing_ok=True)

    def _read_aws(self, now: float) -> Notice | None:
        if now >= self._token_until:
            headers = {"X-aws-ec2-metadata-token-ttl-seconds": "600"}
            self._token = self._fetcher.put(self._base + "/latest/api/token", headers)
            self._token_until = now + 300.0
        headers = {"X-aws-ec2-metadata-token": self._token}
        text = self._get("/latest/meta-data/spot/instance-action", headers)
        if text is None:
            return self._read_aws_maintenance(headers)
        action = _parse_object(text, "spot/instance-action")
        event = f"spot {action.get('action', 'interruption')}"
        return Notice(event, _parse_time(action.get("time")))

    def _read_aws_maintenance(self, headers: dict[str, str]) -> Notice | None:
        """Return a scheduled event that is near. AWS announces them days ahead."""
        text = self._get("/latest/meta-data/events/maintenance/scheduled", headers) or "[]"
        events = _parse_object(f'{{"events": {text}}}', "events/maintenance/scheduled")["events"]
        for event in events if isinstance(events, list) else ():
            if isinstance(event, dict) and event.get("State") == "active":
                at = _parse_time(event.get("NotBefore"))
                is_near = at is not None and at - time.time() <= MAINTENANCE_SECONDS
                if is_near and event.get("Code") in _AWS_EVENTS:
                    return Notice(str(event["Code"]), at)
        return None

    def _read_gcp(self) -> Notice | None:
        headers = {"Metadata-Flavor": "Google"}
        preempted = self._get("/computeMetadata/v1/instance/preempted", headers) or ""
        if preempted.strip().upper() == "TRUE":
            return Notice("preempted")
        event = self._get("/computeMetadata/v1/instance/maintenance-event", headers) or "NONE"
        if event.strip() in ("NONE", "MIGRATE_ON_HOST_MAINTENANCE"):  # the VM runs on
            return None
        return Notice(event.strip().lower()[:60], seconds=MAINTENANCE_SECONDS)

    def _read_azure(self) -> Notice | None:
        path = "/metadata/scheduledevents?api-version=2020-07-01"
        text = self._get(path, {"Metadata": "true"})
        for event in _parse_object(text or "{}", "scheduledevents").get("Events") or []:
            is_notice = isinstance(event, dict) and event.get("EventType") in _AZURE_EVENTS
            if is_notice and self._names_this_vm(event.get("Resources")):
                return Notice(str(event["EventType"]).lower(), _parse_time(event.get("NotBefore")))
        return None

    def _names_this_vm(self, resources: object) -> bool:
        """Return whether an event's `Resources` have this VM's name, which is not its host name.

        Azure sends an event to all VMs of an availability set or of a scale set's placement group.
        """
        if not isinstance(resources, list):
            raise CollectorError("scheduledevents: an event has no list of Resources")
        if not self._vm_name:
            path = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
            self._vm_name = (self._get(path, {"Metadata": "true"}) or "").strip().casefold()
        if not self._vm_name:
            raise CollectorError("instance/compute/name: the name of this VM is unknown")
        return any(str(name).casefold() == self._vm_name for name in resources)


def _parse_object(text: str, name: str) -> JsonObject:
    try:
        found = load_json(text)
    except ValueError:
        raise CollectorError(f"{name}: the answer is not JSON") from None
    if not isinstance(found, dict):
        raise CollectorError(f"{name}: the answer is not an object")
    return found


def _parse_time(text: object) -> float | None:
    """Parse ISO 8601 in UTC or an HTTP date to seconds since 1970; None if it is neither."""
    if not isinstance(text, str) or not text:
        return None
    try:
        return float(calendar.timegm(time.strptime(text, "%Y-%m-%dT%H:%M:%SZ")))
    except ValueError:
        pass
    try:
        return parsedate_to_datetime(text).timestamp()
    except ValueError:
        return None
