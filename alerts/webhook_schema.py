"""The published bodies of webhooks, typed: the source of `docs/reference/webhooks.schema.json`.

Receivers must ignore unknown fields; fields are only ever added.
"""

from typing import Annotated, Final, Literal

import msgspec

from outrider.base.json_types import JsonObject
from outrider.incidents import Replace, Resume
from outrider.model.job_keys import given_id
from outrider.protocol.wire import Placement
from outrider.signals import Subject

WebhookType = Literal[
    "incident.confirmed",
    "incident.resolved",
    "job.snapshot.requested",
    "node.drain.requested",
    "node.quarantine.requested",
    "node.release.requested",
    "node.repair.requested",
    "job.restart.requested",
    "agent.restart.requested",
    "test",
]


class Data(msgspec.Struct, frozen=True, kw_only=True):
    """The subject of a webhook.

    - `incident`, `fault`, `culprit`, `subject`, `response`, `repair`, `explanation`: a summary of
      the incident.
    - `node`, `job`: what to act on. `attempt`: the attempt of the job to end. `launch`: the
      submission that it belongs to, such as Slurm's job ID, if it is known. Attempts count from 1
      in each, so an order for another submission must not be carried out.
    - `job_keys`: of a drain or quarantine, the jobs that its incident has hit, as `NAME@ID`.
    - `unstarted`: of a drain or quarantine, the jobs whose pods on `node` have started no rank and
      are to be replaced, as `NAMESPACE/NAME`. A drain spares pods that run, but for `idle` jobs.
    - `user`: number of the user that the job runs as, if it is known. Users choose `job` and
      `launch` themselves, so do not restart a job that belongs to someone else.
    - `namespace`: of a job in Kubernetes, if it is known.
    - `replace`: slots that move to another node; ranks keep their slots.
    - `slots`: the node of each slot in the next attempt, in rank order. Null: the scheduler
      chooses. Empty: unknown.
    - `environment`: of a restart, the variables to set for all processes of the next attempt.
    - `placement`: its `avoided` and `suspects` are nodes that the job leaves although they are not
      quarantined. The rest is for the launchers of `outrider run`.
    - `checked`: spares of a restart that the site tests while they wait, so that they need no check
      now. `needs_check`: a repaired node must pass that test before its release.
    - `only_if_running`: do not restart the job if it has ended: a successor may have started.
    - `outside_pods`: the job's `user` is an ordinary one of a host, who can claim any `namespace`.
    - `end_first`: no fence stops the job's ranks. Start it only when you know that all have ended.
    - `fence`: only grows. Drop a message with a lower fence than the highest one seen for the
      same job or node.
    - `dry_run`: if true, change nothing.
    """

    fence: Annotated[int, msgspec.Meta(ge=0)]
    dry_run: bool = False
    incident: str | None = None
    fault: str | None = None
    culprit: str | None = None
    subject: Subject = Subject()
    response: str | None = None
    repair: str | None = None
    explanation: str | None = None
    reason: str | None = None
    node: str | None = None
    job: str | None = None
    attempt: int | None = None
    launch: str | None = None
    job_keys: tuple[str, ...] = ()
    unstarted: tuple[str, ...] = ()
    idle: tuple[str, ...] = ()
    user: int | None = None
    namespace: str | None = None
    ranks: tuple[int, ...] | None = None
    replace: tuple[Replace, ...] = ()
    slots: tuple[str | None, ...] = ()
    environment: dict[str, str] = {}
    resume: Resume | None = None
    placement: Placement | None = None
    checked: tuple[str, ...] = ()
    needs_check: bool = False
    only_if_running: bool = False
    end_first: bool = False
    outside_pods: bool = False

    def suspects(self) -> set[str]:
        """Return the nodes that the job should run on only if it gets no others."""
        return set(self.placement.suspects) if self.placement is not None else set()

    def faulty_nodes(self) -> set[str]:
        """Return the nodes that the job leaves because they are broken."""
        placement = self.placement or Placement()
        left = {move.from_ for move in self.replace}
        return left.difference(placement.avoided, placement.suspects)


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """One webhook. `timestamp` is the time of the decision (RFC 3339), for display."""

    type: WebhookType
    timestamp: str
    data: Data


_decoder = msgspec.json.Decoder(Message)

#: `$id` of the schema.
SCHEMA_ID: Final = "outrider/webhooks.schema.json"


def read_message(body: str | bytes) -> Message:
    """Decode a body.

    Raises:
        msgspec.MsgspecError: it is not a valid message.
    """
    return _decoder.decode(body)


def for_receiver(body: str) -> str:
    """Return a body with the ids of jobs as the receiver has given them."""
    if ".user-" not in body:
        return body
    message = msgspec.json.decode(body)
    if launch := message["data"].get("launch"):
        message["data"]["launch"] = given_id(launch)
    if keys := message["data"].get("job_keys"):
        message["data"]["job_keys"] = [given_id(key) if "@" in key else key for key in keys]
    return msgspec.json.encode(message).decode()


def schema() -> JsonObject:
    """Return the JSON schema of a body (draft 2020-12)."""
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$id": SCHEMA_ID,
        "title": "Outrider webhook",
        **msgspec.json.schema(Message),
    }


def schema_text() -> str:
    """Return the schema as the published file contains it."""
    encoded = msgspec.json.encode(schema(), order="sorted")
    return msgspec.json.format(encoded, indent=2).decode() + "\n"
