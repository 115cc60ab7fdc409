"""Incidents of a ledger as JSON: to write them, and to read what a ledger has."""

from typing import Any

import msgspec

from detectors.ledger.protocol import IncidentWrite, Ledger, StoredIncident


def encoded(value: Any) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(value))


def incident_write(record: dict[str, Any], line: dict[str, Any], state: str = "") -> IncidentWrite:
    """Return the write of a record. `state`: the record's own if empty."""
    return IncidentWrite(
        incident=record["incident"],
        state=state or record["state"],
        record=encoded(record),
        line=encoded(line),
    )


async def read_incidents(ledger: Ledger, limit: int = 200) -> Any:
    """Return the incidents of a ledger as JSON objects, last changed first."""
    return [msgspec.json.decode(incident.json) for incident in await ledger.incidents(limit)]


async def read_incident(ledger: Ledger, name: str) -> Any:
    """Return an incident with its history as a JSON object; None if there is none."""
    found: StoredIncident | None = await ledger.incident(name)
    return None if found is None else msgspec.json.decode(found.json)
