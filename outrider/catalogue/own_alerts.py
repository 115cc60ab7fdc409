"""The alerts about Outrider itself, and their runbooks. `alerts.rules` has their conditions."""

from dataclasses import dataclass
from typing import Final

from outrider.catalogue.faults import Severity


@dataclass(frozen=True, slots=True)
class OwnAlert:
    """One alert. `steps`: what to do, in this order."""

    name: str
    severity: Severity
    summary: str
    steps: tuple[str, ...]

    def runbook(self) -> str:
        """Return the document `docs/runbooks/<name>.md`."""
        head = f"# {self.name}\n\n{self.summary} Severity: {self.severity}.\n\n## What to do\n\n"
        return head + "".join(f"{number}. {step}\n" for number, step in enumerate(self.steps, 1))


_ALERTS: Final = (
    OwnAlert(
        "OutriderAbsent",
        "critical",
        "No witness answers Prometheus: faults in the cluster are not detected.",
        (
            "Run `outrider status`. If no witness answers, start the witnesses and read their "
            "logs.",
            "If they answer, look at Prometheus's targets: the address, the token or a "
            "certificate is wrong.",
        ),
    ),
    OwnAlert(
        "OutriderNoLeader",
        "critical",
        "Witnesses run, but none is the leader: no incident is confirmed and no action is taken.",
        (
            "Run `outrider status`, and look for `ledger_unreachable` or `cannot_lead` in the "
            "witnesses' logs.",
            "Repair the ledger: its disk, or the etcd cluster. After a rollback, restore the "
            "backup from before the upgrade.",
        ),
    ),
    OwnAlert(
        "OutriderNoQuorum",
        "critical",
        "Half of the witnesses or more are down: no fault is confirmed.",
        (
            "`outrider status` names the witnesses that are down. Start them.",
            "If they run, look for `ledger_unreachable` in their logs.",
        ),
    ),
    OwnAlert(
        "OutriderNoVotes",
        "critical",
        "The ledger takes no votes of half of the witnesses or more: no fault is decided.",
        (
            "`outrider status` shows the ledger's answer.",
            "Repair the ledger: its disk, or the etcd cluster. If etcd's space is exceeded, "
            "compact and defragment it, and run `etcdctl alarm disarm`.",
        ),
    ),
    OwnAlert(
        "OutriderWriteSetAside",
        "warning",
        "The ledger can never take a vote, an order or a job, so a fault may be missed.",
        (
            "`write_set_aside` in the witness's log names it. Look at that node or job.",
            "If etcd has refused it, check that `--max-request-bytes` is not below its default.",
        ),
    ),
    OwnAlert(
        "OutriderTwoLeaders",
        "critical",
        "More than one witness reports itself as leader.",
        (
            "Check that all witnesses have the same `[ledger]`. Stop one that has another.",
            "If several sites share this Prometheus, give each its own `[site] name`, and "
            "generate rules and targets again.",
        ),
    ),
    OwnAlert(
        "OutriderDelivererDown",
        "critical",
        "No deliverer runs: no order reaches a scheduler, and Prometheus's rules send the alerts.",
        (
            "Restart the deliverer, and read its log. `outrider doctor` shows a setting with "
            "which it cannot start.",
            "Waiting orders are sent when it is back. `outrider outbox --state dead` lists those "
            "that have failed.",
        ),
    ),
    OwnAlert(
        "OutriderPagerDown",
        "critical",
        "A pager does not accept the deliverer's alerts.",
        (
            "`outrider status` names the pager and its answer. Try it with `outrider test TARGET`.",
            "If its address or secret is wrong, correct that and restart the deliverer.",
        ),
    ),
    OwnAlert(
        "OutriderConfigurationChanged",
        "warning",
        "A service runs with other settings than those in its file.",
        (
            "`outrider status` names the sections and the services.",
            "Run `outrider config check`, and restart those services one at a time.",
        ),
    ),
    OwnAlert(
        "OutriderWitnessStalls",
        "warning",
        "A witness stalls repeatedly and abstains from votes meanwhile. Give it more CPU time.",
        (
            "Look for other load and for swapping on its machine, or for a CPU limit of its pod.",
            "`outrider doctor` there shows how late processes wake up.",
        ),
    ),
    OwnAlert(
        "OutriderBrake",
        "critical",
        "Nodes keep failing without a common cause, so all actions are on hold.",
        (
            "Look at `outrider incidents` for a cause that the nodes share, such as power, "
            "cooling or an update.",
            "The hold ends by itself when the failures do. `outrider resume --reset-brake` ends "
            "it now.",
        ),
    ),
    OwnAlert(
        "OutriderPaused",
        "warning",
        "All actions have been paused for two hours.",
        (
            "`outrider status` shows who has paused, and why.",
            "If that work is over, run `outrider resume`. Outrider then acts on the faults that "
            "are still open.",
        ),
    ),
    OwnAlert(
        "OutriderDeadLetters",
        "warning",
        "Messages could not be delivered and were given up: `outrider outbox --state dead`. "
        "Send them again: `outrider outbox retry`.",
        (
            "`outrider outbox --state dead` shows each message and why it has failed.",
            "Correct that, and run `outrider outbox retry ROW` for those that are still needed.",
            "If the scheduler has no node of that name, the broken node may still get jobs under "
            "another one. Drain it there, and correct its name in `[fleet]`. If it was "
            "deleted, run `outrider release NODE`.",
        ),
    ),
    OwnAlert(
        "OutriderTargetDown",
        "warning",
        "A target accepts no messages. Answers: `outrider test TARGET`.",
        (
            "Try it with `outrider test TARGET`. Its messages wait, and are sent when it answers.",
            "If it has answered 410, enable it with `outrider outbox enable TARGET`.",
        ),
    ),
    OwnAlert(
        "OutriderOutboxGrows",
        "warning",
        "More than 1,000 messages are waiting for delivery.",
        (
            "`outrider outbox` shows for which target they wait.",
            "Repair that target, or give it fewer `types`.",
        ),
    ),
    OwnAlert(
        "OutriderBlindNodes",
        "warning",
        "A kind of signal is not seen on nodes that should have it, so faults there go "
        "unnoticed. `outrider status` shows where, since when and why.",
        (
            "`outrider status` names the nodes, and what is not seen there.",
            "Run `outrider doctor` on one of them, and apply the fix that it prints.",
        ),
    ),
    OwnAlert(
        "OutriderCollectorFails",
        "warning",
        "A collector on a node fails: the state of what it reads is unknown.",
        (
            "Run `outrider agent --once` on the node to see the error.",
            "Repair the source. If the node has none, switch the collector off in `[agent] "
            "collectors`.",
        ),
    ),
    OwnAlert(
        "OutriderCollectorOld",
        "warning",
        "A collector's last good reading is more than ten minutes old.",
        (
            "Run `outrider agent --once` on the node. A reading that does not return points to a "
            "driver or a mount that hangs.",
        ),
    ),
    OwnAlert(
        "OutriderNoSpares",
        "warning",
        "No spare node is free: after the next node loss, the job waits for a repair.",
        (
            "`outrider status` lists the broken nodes. Repair them, and run `outrider release "
            "NODES`.",
            "Add nodes to `[fleet] spares`, or set `[policy] refill_spares`.",
        ),
    ),
    OwnAlert(
        "OutriderCertificateEndsSoon",
        "warning",
        "A TLS certificate expires within 14 days (a short-lived one: in the last quarter of "
        "its validity). Replace its files; no restart is needed. Dates: `outrider doctor`.",
        (
            "`outrider doctor` shows each certificate's dates.",
            "Find out why it was not renewed, and replace its files.",
        ),
    ),
    OwnAlert(
        "OutriderCertificateEnds",
        "critical",
        "A TLS certificate has expired or expires within two days (a short-lived one: in the "
        "last tenth of its validity). Agents, commands and Prometheus then refuse the "
        "connection. Replace its files; no restart is needed.",
        (
            "Replace the certificate and its key now.",
            "Run `outrider doctor` to see that the listener presents the new one.",
        ),
    ),
)
OWN_ALERTS: Final = {alert.name: alert for alert in _ALERTS}
