"""Catalogue entries as JSON and text for `outrider explain`, and as runbooks in Markdown."""

from collections.abc import Mapping
from typing import Any, Final, NotRequired, TypedDict, cast

from outrider.catalogue.codes import Code, CodeBook
from outrider.catalogue.faults import (
    FAULTS,
    MACHINE_CULPRITS,
    FaultClass,
    Repair,
    Response,
    fault,
    response_name,
)
from outrider.catalogue.message_book import KnownMessage
from outrider.catalogue.nccl import LibraryError
from outrider.model.node_conditions import REPAIRS
from outrider.signals import Subject

#: What Outrider does for each response.
DOES: Final[dict[str, str]] = {
    "ignore": "counts it only",
    "watch": "records it and shows it in the console",
    "page": "notifies operators; does not touch any job",
    "drain": "gives the faulty part no new work; the running job leaves it when it next stops",
    "restart": "saves the job's state, takes the faulty node out of service, and restarts the job"
    " on a spare",
}
_RESTARTED: Final = (
    "If a restart can cure the error, the job is restarted on the same nodes, within its limit of "
    "restarts."
)
_NOT_RESTARTED: Final = (
    "If the error would happen again, no restart is ordered. `outrider run` tries once more, and "
    "ends the job if the same exception returns within an hour."
)
_RESTARTS_IN_PLACE: Final = (
    "saves the job's state and restarts the job, on the same nodes unless the evidence names a "
    "broken one"
)
_ROLES: Final[dict[str, str]] = {
    "root": "the cause of a fault",
    "app": "an error in the program, unless the same GPU reports it with different programs",
    "secondary": "a consequence of another error",
    "verdict": "the driver's conclusion about another error",
    "severity": "depends on the severity in the message",
    "info": "not a fault by itself",
    "injected": "an injected test error",
}
_BLAMES: Final[dict[str, str]] = {
    "self": "the rank or node that reports it",
    "peer": "the peer named in the message",
    "path": "both ends, and the link between them",
    "none": "another error: this one is a consequence",
    "code": "the program or its settings",
}


class Explanation(TypedDict):
    """An entry of the catalogue, as `outrider explain` shows it. Empty parts are left out.

    Attributes:
        what: what was asked for, such as `xid 79`.
        look_at: what an error of a library blames.
        rules: how it is judged, and what to do.
        witnesses: kind of signal -> how strong it is as evidence.
    """

    what: str
    name: str
    meaning: str
    fault: str
    decisive: bool
    response: Response
    repair: Repair
    proof: NotRequired[str]
    other_responses: NotRequired[str]
    role: NotRequired[str]
    scope: NotRequired[str]
    layer: NotRequired[str]
    culprit: NotRequired[str]
    look_at: NotRequired[str]
    vendor_action: NotRequired[str]
    rules: NotRequired[list[str]]
    severity: NotRequired[str | dict[str, str]]
    witnesses: NotRequired[dict[str, str]]
    guide: NotRequired[str]
    overridden: NotRequired[str]
    first_commands: NotRequired[list[str]]
    false_alarms: NotRequired[list[str]]
    undo: NotRequired[str]
    source: NotRequired[str]


def _without_empty(shown: Explanation) -> Explanation:
    return cast(
        Explanation, {key: value for key, value in shown.items() if value not in ("", [], {})}
    )


def explain_code(kind: str, number: int, codes: CodeBook) -> Explanation:
    """Return the entry of an Xid or SXid; `kind` is `xid` or `sxid`."""
    code: Code = codes.xid(number) if kind == "xid" else codes.sxid(number)
    entry = FAULTS[code.fault]
    shown: Explanation = {
        "what": f"{kind} {code.code}",
        "name": code.name,
        "meaning": code.meaning,
        "role": _ROLES[code.role],
        "scope": code.scope,
        "fault": code.fault,
        "decisive": code.decisive,
        "response": code.response,
        "repair": code.repair,
        "vendor_action": code.action,
        "rules": list(code.context),
        "severity": dict(code.severity),
        "guide": code.guide,
        "overridden": code.overridden,
        "first_commands": list(entry.first_commands),
        "source": code.source,
    }
    return _without_empty(shown)


def explain_fault(key: str) -> Explanation:
    """Return the entry of a fault class.

    Raises:
        InputError: there is no such class.
    """
    entry = fault(key)
    shown: Explanation = {
        "what": entry.key,
        "name": entry.summary,
        "meaning": entry.meaning,
        "layer": entry.layer,
        "culprit": entry.culprit,
        "fault": entry.key,
        "decisive": entry.decisive,
        "response": entry.response,
        "repair": entry.repair,
        "severity": entry.severity,
        "proof": entry.proof,
        "other_responses": entry.other_responses,
        "witnesses": dict(entry.witnesses),
        "rules": list(entry.advice),
        "first_commands": list(entry.first_commands),
        "false_alarms": list(entry.false_alarms),
        "undo": entry.undo,
        "source": entry.source,
    }
    return _without_empty(shown)


def explain_message(message: KnownMessage) -> Explanation:
    """Return the entry of a message."""
    is_cause = message.role == "cause"
    entry = FAULTS[message.fault or "job.planned_stop"]
    rules = list(message.advice_for(Subject()))
    if is_cause and message.log == "job":
        rules.append(_RESTARTED if message.is_restarted else _NOT_RESTARTED)
    shown: Explanation = {
        "what": message.name,
        "name": message.name,
        "meaning": message.meaning,
        "role": message.role,
        "fault": entry.key,
        "culprit": message.culprit or entry.culprit,
        "decisive": entry.decisive,
        "response": message.asks_for if is_cause else "ignore",
        "repair": (message.repair or entry.repair) if is_cause else "none",
        "rules": rules,
        "source": message.source,
    }
    return shown


def explain_library(entry: LibraryError) -> Explanation:
    """Return the entry of an NCCL error."""
    return {
        "what": f"nccl {entry.name}",
        "name": entry.name,
        "meaning": entry.meaning,
        "look_at": _BLAMES[entry.blames],
        "fault": entry.fault,
        "decisive": entry.decisive,
        "response": entry.response,
        "repair": entry.repair,
        "rules": list(entry.advice),
        "first_commands": list(FAULTS[entry.fault].first_commands),
        "source": entry.source,
    }


def _response_text(typed_dict: Explanation) -> str:
    """Return what Outrider does. A job's own message acts only by the exit of its rank."""
    rules = typed_dict.get("rules", ())
    response = typed_dict["response"]
    if _RESTARTED not in rules and _NOT_RESTARTED not in rules:
        return DOES[response]
    if response in ("drain", "restart"):
        effect = "restarts the job" if _RESTARTED in rules else "notifies operators"
        return f"{effect} once its rank has ended; a job's own message takes no node out of service"
    unless = ", unless its rank has ended (see below)" if _RESTARTED in rules else ""
    return DOES[response] + unless


def entry_text(typed_dict: Explanation) -> list[str]:
    """Return an entry as lines for a terminal."""
    title = (
        typed_dict["what"]
        if typed_dict["what"].endswith(typed_dict["name"])
        else f"{typed_dict['what']}  {typed_dict['name']}"
    )
    lines = [title, f"  means      {typed_dict['meaning']}"]
    parts: Mapping[str, Any] = typed_dict
    for key, label in (
        ("role", "role"),
        ("scope", "scope"),
        ("look_at", "check"),
        ("overridden", "override"),
    ):
        if parts.get(key):
            lines.append(f"  {label:10} {parts[key]}")
    if typed_dict["what"] != typed_dict["fault"]:
        lines.append(f"  {'fault':10} {typed_dict['fault']}")
    proof = typed_dict.get("proof") or (
        "this signal alone confirms the fault"
        if typed_dict["decisive"]
        else "needs a second, independent signal"
    )
    lines.append(f"  {'evidence':10} {proof}")
    lines.append(
        f"  {'Outrider':10} {response_name(typed_dict['response'])}: {_response_text(typed_dict)}"
    )
    if typed_dict.get("other_responses"):
        lines.append(f"  {'':10} {typed_dict['other_responses']}")
    lines.append(f"  {'repair':10} {typed_dict['repair']}: {REPAIRS[typed_dict['repair']]}")
    if typed_dict.get("vendor_action"):
        lines.append(f"  {'vendor':10} {typed_dict['vendor_action']}")
    severity = typed_dict.get("severity")
    if isinstance(severity, dict):
        lines.append(
            f"  {'severity':10} " + ", ".join(f"{name}: {word}" for name, word in severity.items())
        )
    if typed_dict.get("witnesses"):
        signals = (f"{kind} ({strength})" for kind, strength in typed_dict["witnesses"].items())
        lines.append(f"  {'signals':10} {', '.join(signals)}")
    for key, label in (
        ("rules", "advice"),
        ("first_commands", "commands"),
        ("false_alarms", "not if"),
    ):
        for number, text in enumerate(parts.get(key, ())):
            prompt = "$ " if key == "first_commands" else ""
            lines.append(f"  {label if number == 0 else '':10} {prompt}{text}")
    lines.append(f"  {'source':10} {typed_dict['source']}")
    return lines


def runbook(entry: FaultClass, codes: CodeBook) -> str:
    """Return the document `docs/runbooks/<fault>.md`."""
    if entry.proof:
        proof = entry.proof
    elif entry.decisive:
        proof = "One decisive signal confirms it."
    else:
        proof = "Signals of two independent layers confirm it."
    witnesses = "\n".join(f"- `{kind}`: {strength}" for kind, strength in entry.witnesses.items())
    commands = "\n".join(entry.first_commands)
    xids = _xids(entry.key, codes)
    exits = _exits(entry.key, codes)
    is_restarted = _RESTARTED in exits and entry.response != "restart"
    unless = ", unless a rank has ended (see below)" if is_restarted else ""
    is_in_place = entry.response == "restart" and entry.culprit not in MACHINE_CULPRITS
    effect = _RESTARTS_IN_PLACE if is_in_place else DOES[entry.response]
    others = f"\n{entry.other_responses}" if entry.other_responses else ""
    return f"""# {entry.key}

{entry.summary} Culprit: {entry.culprit}.

<!-- Generated by `outrider generate runbooks DIR` from outrider/catalogue/faults.toml. -->

## What it means
{entry.meaning}

## Evidence
{proof} Signals, with their weight as evidence:

{witnesses}
{xids}
The log lines and counters of an incident: `outrider incidents INCIDENT`.

## What Outrider does
Response `{response_name(entry.response)}`: {effect}{unless}.{others}
In mode `observe` it takes no action; in mode `advise` all actions but a page need approval.
{exits}
Repair: `{entry.repair}` ({REPAIRS[entry.repair]}).

## First commands
```
{commands}
```

## What to do
{_list(entry.advice)}

## Possible false alarms
{_list(entry.false_alarms)}

## Undo
{entry.undo}

## Source
{entry.source}
"""


def _list(texts: tuple[str, ...]) -> str:
    return "\n".join(f"- {text}" for text in texts)


def _exits(key: str, codes: CodeBook) -> str:
    """Return a paragraph about ranks that end with a message of this fault; empty if none does."""
    messages = [
        entry for entry in codes.messages.of("job") if entry.fault == key and entry.role == "cause"
    ]
    if not messages:
        return ""
    lines = ["", "A rank's own message can name this fault. That takes no node out of service."]
    for text, is_restarted in ((_RESTARTED, True), (_NOT_RESTARTED, False)):
        if any(entry.is_restarted == is_restarted for entry in messages):
            lines.append(text)
    return "\n".join([*lines, "`outrider inspect LOG` explains the message in a job's log.", ""])


def _xids(key: str, codes: CodeBook) -> str:
    """Return a paragraph with the Xids that cause this fault; empty if there are none."""
    numbers = [
        str(code.code)
        for code in codes.xids()
        if code.fault == key and code.role in ("root", "app")
    ]
    if not numbers:
        return ""
    return f"\nXids that cause it: {', '.join(numbers)}. Meaning: `outrider explain xid N`.\n"
