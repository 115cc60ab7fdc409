"""`outrider release` says when a node stays out of service in its scheduler."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from detectors.ledger import views
from outrider.cli.operators import commands, node_lists
from outrider.model.node_conditions import DRAINED_BY_OTHERS, ServiceState


@pytest.mark.parametrize(
    ("reason", "is_noted"), [(f"{DRAINED_BY_OTHERS}: rebooted", True), ("failed its check", False)]
)
def test_a_drain_by_someone_else_is_named(monkeypatch, reason, is_noted):
    row = views.NodeStatus(ServiceState.NO_NEW_JOBS, reason)
    sent = []
    monkeypatch.setattr(commands, "_client", lambda config: SimpleNamespace(get=lambda path: b""))
    monkeypatch.setattr(commands, "read_config", lambda config: None)
    monkeypatch.setattr(views, "read_view", lambda *_: SimpleNamespace(node_states={"n2": row}))
    monkeypatch.setattr(node_lists, "chosen_nodes", lambda config, node, is_rack: [node])
    monkeypatch.setattr(node_lists, "send_for_each", lambda *words: sent.append(words[1:3]))
    result = CliRunner().invoke(commands.release, ["n2"])
    assert (result.exit_code, sent) == (0, [("release", ["n2"])])
    assert ("rebooted. Outrider did not do that" in result.output) is is_noted
