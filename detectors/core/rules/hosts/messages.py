"""Detect faults from kernel messages that match `catalogue/messages/kernel.toml`.

Such a message is one layer of evidence, so in live monitoring it pages an operator. A rank that
fails on that node soon afterwards is the second layer, and its job is restarted without the node.
"""

from collections.abc import Mapping
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import ExitCause, Handler, Rule, RuleContext
from outrider.catalogue import FAULTS, RESPONSES, Response
from outrider.catalogue.codes import CodeBook
from outrider.catalogue.message_book import KnownMessage
from outrider.incidents import Evidence, Verdict, confirmation
from outrider.signals import KernelPayload, Signal, Subject

#: Suspicions end after this unless they are renewed.
LASTS_SECONDS: Final = 600.0
#: A message explains the exit of a rank this long: a collective's time-out may lie between.
EXIT_SECONDS: Final = 600.0
#: A general message, such as a reset, follows from a GPU's fault that came so shortly before.
FOLLOWS_SECONDS: Final = 60.0


def reason_of(message: KnownMessage, subject: Subject) -> str:
    """Return what a message means, with its first advice."""
    return " ".join((message.meaning, *message.advice_for(subject)[:1]))


class KernelMessageRule(Rule):
    """Judges the kernel event `message`, which names its entry.

    Args:
        codes: the catalogue with the site's entries.
    """

    def __init__(self, context: RuleContext, codes: CodeBook) -> None:
        super().__init__(context)
        self._messages = codes.messages
        #: node -> its newest message of a fault that ends jobs: when, its entry, and the part.
        self._last_severe: dict[str, tuple[float, KnownMessage, Subject]] = {}
        #: node -> when a message last named a fault of a GPU that needs an operator.
        self._named_t: dict[str, float] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"kernel": self._kernel}

    def _kernel(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        node = signal.node
        if payload.event != "message" or node is None or node not in self.cluster.row:
            return
        message = self._messages.named(str(payload.name))
        if message is None or message.role != "cause" or message.log == "job":
            self.cluster.count("unknown message")
            return
        subject = Subject(node=node, gpu=signal.gpu, pci=signal.pci, nic=signal.nic)
        response = message.asks_for
        if message.is_general:
            if node in self._named_t and now - self._named_t[node] <= FOLLOWS_SECONDS:
                return
        elif response not in ("ignore", "watch") and message.fault.startswith("gpu."):
            self._named_t[node] = now
        if response == "restart":
            self._last_severe[node] = (now, message, subject)
        if response in ("drain", "restart"):
            drains = self.thresholds.sees_jobs
            response = "drain" if drains else self.thresholds.response_for_single_layer(response)
        piece = confirmation(now, "kernel", subject, signal.text or message.headline)
        if response != "ignore":
            self._suspect(message, subject, piece, response, now)

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        """Take the failure of a rank as the second layer for a grave message of its node."""
        severe = self._last_severe.get(state.slots[rank][0])
        if severe is None or severe[0] < max(state.attempt_start_t, now - EXIT_SECONDS):
            return False
        piece = confirmation(now, "process_exit", Subject(job=state.key, rank=rank), text)
        self._suspect(severe[1], severe[2], piece, "restart", now)
        return True

    def node_booted(self, node: str, boot: str | int | None, again: bool, now: float) -> None:
        if again:
            self._last_severe.pop(node, None)

    def node_repaired(self, node: str, now: float) -> None:
        self._last_severe.pop(node, None)

    def _suspect(
        self,
        message: KnownMessage,
        subject: Subject,
        piece: Evidence,
        response: Response,
        now: float,
    ) -> None:
        known = self.suspicions.find(message.fault, subject)
        stronger = RESPONSES[RESPONSES.index(response) + 1 :]
        if known is not None and known.verdict is Verdict.FAULTY and known.response in stronger:
            return
        is_acted_on = response in ("drain", "restart") and self.thresholds.needs_second_layer
        self.suspicions.suspect(
            message.fault,
            subject,
            now=now,
            evidence=(piece,),
            reason=reason_of(message, subject),
            reason_code=message.name,
            response=response,
            culprit=message.culprit,
            repair=message.repair,
            decisive=is_acted_on or (FAULTS[message.fault].decisive and not message.is_state),
            lasts=LASTS_SECONDS,
        )
