"""Replay a trace with a site file, and return the orders and the receivers that are reached.

This also runs on the code of earlier releases, to record what they did:

    PYTHONPATH=CHECKOUT python tests/releases/site_behaviour.py > tests/releases/VERSION.json
"""

import inspect
import json
import re
from pathlib import Path

import msgspec
from released_traces import TRACES

from alerts import page_text
from alerts.redact import Redactor
from alerts.rules.alertmanager_config import configuration
from detectors.replay.runner import Replay
from detectors.replay.trace import read_header, read_signals
from outrider.config.alerts import AlertsConfig
from outrider.config.loader import ConfigError
from outrider.config.site import read_config, site_policy

try:
    from detectors.witness.leading import ledger_writes
except ImportError:  # up to 0.3
    from detectors.witness import ledger_writes

SITES = {path.stem: path for path in sorted((Path(__file__).parent / "sites").glob("*.toml"))}
_OF_COUNCIL = ("IncidentChange", "Action", "Progress", "OutageChange", "NodeChange")


class _Site(Replay):
    """A replay whose decisions become the rows of the outbox, as a leader's do."""

    def __init__(self, fleet, config):
        policy = site_policy(config)
        super().__init__(fleet, policy)
        self.results = set()
        self._format = [policy.format] if hasattr(policy, "format") else []
        self._settings = config.get(AlertsConfig)
        self._route = configuration(self._settings, *self._format)["route"]
        self._records = {}

    def _handle(self, decisions, now):
        super()._handle(decisions, now)
        state = ledger_writes.LeaderState(fence=0, council=None, verdicts={}, claims={})
        writes = ledger_writes.LedgerWrites(state, self._records, {}, now, now, 1.0, *self._format)
        for decision in decisions:
            if type(decision).__name__ in _OF_COUNCIL:
                writes.add_decision(decision)
        if inspect.signature(writes.notify).parameters:
            council = self.council
            writes.notify(council.state.conditions, lambda name: council.muted_by(name, now))
        else:
            writes.notify()
        self._records = writes.records
        for row in writes.outbox:
            if row.type.endswith(".requested"):
                data = json.loads(row.body)["data"]
                self.results.add(
                    f"{row.action} {data['job' if row.type.startswith('job.') else 'node']}"
                )
            elif row.type == "incident.confirmed":
                for labels in self._alerts(self._records[row.incident]):
                    self.results.update(f"notify {name}" for name in receivers(self._route, labels))

    def _alerts(self, record):
        view = msgspec.json.decode(msgspec.json.encode(record), type=page_text.IncidentView)
        if not hasattr(page_text, "incident_pages"):
            return [page_text.alert_labels(view, "site", self._settings)]
        pages = page_text.incident_pages(view, self._settings, "site", Redactor(()))
        return [page.labels for page in pages]


def receivers(root, labels):
    """Return where Alertmanager sends an alert, for a route with one level of children."""
    found = set()
    for route in root["routes"]:
        matchers = (re.split("=~?", matcher, maxsplit=1) for matcher in route["matchers"])
        if all(re.fullmatch(json.loads(value), labels.get(name, "")) for name, value in matchers):
            found.add(route["receiver"])
            if not route.get("continue"):
                break
    return (found or {root["receiver"]}) - {"nobody"}


def behaviour(site, trace):
    """Return results such as `restart llm` and `notify oncall`."""
    head, *lines = (json.dumps(line).encode() for line in TRACES[trace])
    fleet = read_header(head, trace)
    replay = _Site(fleet, read_config(SITES[site]))
    list(replay.run(read_signals(lines, fleet, trace)))
    return replay.results


if __name__ == "__main__":
    recorded = {}
    for site in SITES:
        try:
            recorded[site] = {trace: ", ".join(sorted(behaviour(site, trace))) for trace in TRACES}
        except ConfigError:
            continue  # it has keys of a later release
    print(json.dumps(recorded, indent=1))
