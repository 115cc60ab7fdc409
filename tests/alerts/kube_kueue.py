"""A fake of Kueue: admits jobs, evicts them by `spec.active` or preemption, frees quota."""

from typing import Any

#: The times of conditions increase by a second with each change.
START = "2026-01-01T01:00:{:02d}Z"


class FakeKueue:
    """Manages one Workload.

    Attributes:
        suspended: the job's controller does not start pods.
        slow: steps before the quota is free.
    """

    def __init__(self, workload: dict[str, Any]) -> None:
        self.workload = workload
        self.suspended = False
        self.slow = 0
        self.changes = 0
        #: Changes of `spec.active`, with the number of pods at that time.
        self.story: list[tuple[bool, int]] = []
        self.validate()

    def set(self, kind: str, on: bool, reason: str) -> None:
        conditions = {
            condition["type"]: condition for condition in self.workload["status"]["conditions"]
        }
        self.changes += 1
        conditions[kind] = {
            "type": kind,
            "status": "True" if on else "False",
            "reason": reason,
            "message": reason,
            "lastTransitionTime": START.format(self.changes % 60),
        }
        self.workload["status"]["conditions"] = list(conditions.values())

    def says(self, kind: str) -> str:
        return next(
            (
                condition["status"]
                for condition in self.workload["status"]["conditions"]
                if condition["type"] == kind
            ),
            "",
        )

    def validate(self) -> None:
        self.set("QuotaReserved", True, "QuotaReserved")
        self.set("Admitted", True, "Admitted")
        self.set("PodsReady", True, "Started")
        self.set("Evicted", False, "QuotaReserved")
        self.set("Preempted", False, "QuotaReserved")
        self.set("Requeued", False, "QuotaReserved")
        self.suspended = False

    def evict(self, reason: str) -> None:
        """Suspend the job; its controller ends the pods."""
        self.set("Evicted", True, reason)
        if reason == "Preempted":
            self.set("Preempted", True, "InClusterQueue")
        self.set("PodsReady", False, "WaitForStart")
        self.suspended = True

    def look(self, pods: int) -> bool:
        """Run one step. Return whether the job is admitted again, so that its pods restart."""
        active = self.workload["spec"].get("active", True)
        if not active and self.says("Evicted") != "True":
            self.evict("Deactivated")
        if self.suspended and not pods and self.says("QuotaReserved") == "True":
            self.slow -= 1
            if self.slow < 0:
                self.set("QuotaReserved", False, "Pending")
                self.set("Admitted", False, "NoReservation")
        if (
            active
            and self.suspended
            and self.says("QuotaReserved") == "False"
            and self.says("Requeued") == "True"
        ):
            self.validate()
            return True
        return False

    def activity(self, before: bool, pods: int) -> None:
        """React to a change of `spec.active`."""
        now = self.workload["spec"].get("active", True)
        if now is not before:
            self.story.append((now, pods))
            if now:
                self.set("Requeued", True, "Reactivated")
