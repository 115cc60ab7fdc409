"""A receiver's report of a job's state reaches each job with that name and id."""

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from detectors.witness.api import job_states
from detectors.witness.api.server import Refusal

KEYS = ("a@7", "a@7.user-1000", "a@70", "a", "a@user-1000", "b@7")


async def report(monkeypatch: pytest.MonkeyPatch, **body: str) -> list[str]:
    """Return the entries that a signed report writes."""
    record = SimpleNamespace(restart=None, attempt=1)
    council = SimpleNamespace(jobs=dict.fromkeys(KEYS, record), standstills={})
    sent = json.dumps(body | {"state": "cancelled"}).encode()
    monkeypatch.setattr(job_states, "read_body", AsyncMock(return_value=sent))
    monkeypatch.setattr(job_states, "_signer", lambda *_: "target")
    monkeypatch.setattr(job_states, "read_leader_state", lambda _: council)
    ledger = AsyncMock(clock=Mock(monotonic=float))
    ledger.control.return_value = None
    routes = Mock(ledger=ledger)
    job_states.add_route(routes, ())
    await routes.add.call_args.args[2](Mock())
    return [call.args[0].key for call in ledger.put_control.call_args_list]


async def test_a_job_whose_id_another_user_has_taken_gets_its_state(monkeypatch) -> None:
    assert await report(monkeypatch, job="a", launch="7") == ["job/a@7", "job/a@7.user-1000"]


async def test_an_unknown_id_is_refused(monkeypatch) -> None:
    with pytest.raises(Refusal):
        await report(monkeypatch, job="a", launch="8")
