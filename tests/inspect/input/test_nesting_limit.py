"""A file that is nested too deeply is refused with the limit, whatever reads it."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.system.nesting import (
    NESTING_MAX,
    TOO_DEEP,
    TooDeepError,
    check_depth,
)


def lists(levels: int) -> str:
    return "[" * levels + "]" * levels


DEEP = "@DEEP@"
INDENTED = "".join(f"{' ' * level}Part\n" for level in range(1, 200))
FILES = {
    "xml": ("", f"<nvidia_smi_log><gpu>{'<a>' * 200}1{'</a>' * 200}</gpu></nvidia_smi_log>"),
    "query": ("", f"====NVSMI LOG====\nGPU 00000000:3B:00.0\n{INDENTED}"),
    "dcgm": ("", f'{{"DCGM Diagnostic": {DEEP}}}'),
    "flight record": ("", f'{{"pg_status": {DEEP}}}'),
    "ras": ("", f'{{"communicators_count": 1, "communicators": {DEEP}}}'),
    "loss history": ("", f'{{"log_history": [{DEEP}]}}'),
    "trace": ("", f'{{"kind": "fleet", "nodes": {DEEP}}}\n'),
    "context": ("--context", f'{{"node": {DEEP}}}'),
    "configuration": ("--config", f"a = {DEEP}"),
}


@pytest.mark.parametrize(
    "levels", [NESTING_MAX + 1, 200_000], ids=["decodable", "beyond the stack"]
)
@pytest.mark.parametrize("kind", FILES)
def test_refusal_names_the_file_and_the_limit(kind: str, levels: int, tmp_path: Path) -> None:
    option, text = FILES[kind]
    path = tmp_path / "deep"
    path.write_text(text.replace(DEEP, lists(levels)))
    arguments = [option, str(path), "-"] if option else [str(path)]
    done = CliRunner().invoke(inspect, arguments, input="step 1 loss 2.0", standalone_mode=False)
    assert TOO_DEEP in str(done.exception) and str(path) in str(done.exception)


def test_the_limit_itself_is_allowed() -> None:
    data: list[object] = []
    for _ in range(NESTING_MAX - 1):
        data = [data]
    check_depth(data)
    with pytest.raises(TooDeepError):
        check_depth({"a": data})
