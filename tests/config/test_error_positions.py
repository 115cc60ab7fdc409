"""An error that a section's own checks find has the line and the key of the value."""

from pathlib import Path

import pytest

from outrider.config.loader import ConfigError, line_of, load_struct
from outrider.config.policy import PolicySection
from outrider.config.site import read_config


@pytest.mark.parametrize(
    ("text", "position"),
    [
        ("[agent]\nusers = []\nudp_port = 70000", ":3: agent.udp_port: "),
        ('[site]\n[catalogue.xid.79]\nfault = "gpu.x"', ":3: catalogue.xid.79.fault: "),
        ('[fleet]\nlinks = [{ from = "a" }]', ":2: fleet.links[0]: "),
        ('[site]\n[policy.groups.lab]\nmode = "observe"', ":2: policy.groups.lab: "),
        ('[policy.jobs.llm]\nnodes = ["n1"]', ":2: policy.jobs.llm.nodes: "),
        ('[site]\n[policy.faults."gpu.x"]\nmode = "act"', ":2: policy.faults.gpu.x: "),
    ],
)
def test_an_error_has_the_line_and_the_key_of_its_value(
    text: str, position: str, tmp_path: Path
) -> None:
    path = tmp_path / "outrider.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as error:
        read_config(path)
    assert str(error.value).startswith(f"{path}{position}")


def test_an_error_of_a_whole_file_has_no_line() -> None:
    with pytest.raises(ConfigError, match=r"^outrider\.toml: must be a table$"):
        load_struct([], PolicySection, "outrider.toml", "a = 1\n")


def test_the_text_is_searched_once_however_many_keys_are_asked_for() -> None:
    class Counted(str):
        __slots__ = ()
        searches = 0

        def splitlines(self, keepends=False):
            Counted.searches += 1
            return super().splitlines(keepends)

    text = Counted("".join(f'[[fleet.nodes]]\nnode = "n{n}"\n"gpus" = 8\n' for n in range(300)))
    lines = [line_of(text, ("fleet", "nodes", n, "gpus")) for n in range(300)]
    assert lines == list(range(3, 901, 3)) and Counted.searches == 1
    assert line_of(text, ("fleet", "nodes", 2, "rack")) == 7
