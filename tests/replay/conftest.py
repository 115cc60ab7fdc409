"""Every scenario that a test replays through `traces.run` is compared with its recording."""

import pytest
import traces
from support import recordings


@pytest.fixture(autouse=True)
def recorded_decisions(request):
    traces.decisions.clear()
    yield
    if traces.decisions and not request.node.get_closest_marker("hypothesis"):
        lines = [recordings.decision_line(decision) for decision in traces.decisions]
        recordings.check("replay", f"{request.path.stem}::{request.node.name}", lines)
