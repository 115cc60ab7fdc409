"""Configuration sections that agents and witnesses share: validation, and secrets."""

from pathlib import Path
from typing import get_type_hints

import pytest

from outrider.base.errors import InputError
from outrider.config.agent import AgentSection
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.loader import ConfigError, load_sections
from outrider.config.policy import PolicySection
from outrider.config.security import SecuritySection, write_secret
from outrider.config.site import SiteSection, read_config, site_policy

SECTIONS = {
    "site": SiteSection,
    "fleet": FleetSection,
    "agent": AgentSection,
    "security": SecuritySection,
    "policy": PolicySection,
}


def load(tmp_path: Path, text: str) -> dict:
    path = tmp_path / "outrider.toml"
    path.write_text(text)
    return load_sections(path, SECTIONS)


def test_reads_a_fleet(tmp_path: Path) -> None:
    loaded = load(
        tmp_path,
        """
[fleet]
spares = ["n2"]
[[fleet.nodes]]
node = "n1"
address = "10.0.0.1"
gpus = 8
nics = {mlx5_0 = "leaf1"}
[[fleet.nodes]]
node = "n2"
""",
    )
    fleet = loaded["fleet"].fleet(("w1",))
    assert [node.node for node in fleet.nodes] == ["n1", "n2"]
    assert fleet.nodes[0].nics == {"mlx5_0": "leaf1"}
    assert fleet.spares == ("n2",)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[fleet]\nspares = ["n9"]', "spares that are not in nodes: n9"),
        ('[[fleet.nodes]]\nnode = "a"\n[[fleet.nodes]]\nnode = "a"', "nodes named twice: a"),
        ('[[fleet.nodes]]\nnode = "a"\nadress = "x"', "adress"),
        ("[agent]\nheartbeat_seconds = 0.0", "allowed: 0.05 to 60 seconds"),
        ("[agent]\nudp_port = 70000", "allowed: 0 to 65535"),
        ('[site]\nmode = "kill"', "site.mode"),
        *(
            (f"[[fleet.nodes]]\nnode = {name!r}", "invalid node names")
            for name in ("", "-x", "a b", "../x", "a/b")
        ),
    ],
)
def test_reports_an_invalid_value(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(tmp_path, text)


@pytest.mark.parametrize("value", ["-1", "nan", "inf", "-inf"])
@pytest.mark.parametrize(
    "key", [name for name, kind in get_type_hints(PolicySection).items() if kind in (int, float)]
)
def test_refuses_a_policy_limit_that_would_never_apply(
    tmp_path: Path, key: str, value: str
) -> None:
    with pytest.raises(ConfigError, match=key):
        load(tmp_path, f"[policy]\n{key} = {value}")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[policy.faults."gpu.termal"]\nmode = "observe"', r"'gpu.termal' \(nearest: gpu.thermal"),
        (
            '[policy.groups.lab]\nmode = "observe"',
            "groups.lab: a group needs nodes and a mode",
        ),
        ('[policy.groups.lab]\nnodes = ["n1"]', "groups.lab: a group needs nodes and a mode"),
        (
            '[policy.groups.lab]\nnodes = ["n1"]\nmode = "observe"\nhung_after_seconds = 9.0',
            "groups.lab.hung_after_seconds",
        ),
        ('[policy.jobs.llm]\nmode = "observe"\nnodes = ["n1"]', "jobs.llm.nodes"),
    ],
)
def test_reports_a_policy_rule_that_matches_nothing(
    tmp_path: Path, text: str, message: str
) -> None:
    """Without the error, operators would believe that the rule applies."""
    with pytest.raises(ConfigError, match=message):
        load(tmp_path, text)


@pytest.mark.parametrize("section", ["detection", "policy"])
def test_detection_has_its_own_section_and_the_earlier_place_still_works(
    tmp_path: Path, section: str
) -> None:
    path = tmp_path / "outrider.toml"
    path.write_text(f'[site]\nmode = "advise"\n[{section}]\nhard_limit_seconds = 50.0\n')
    policy = site_policy(read_config(path))
    assert (policy.hard_limit_seconds, policy.mode) == (50.0, "advise")


def test_refuses_two_values_of_one_detection_key(tmp_path: Path) -> None:
    path = tmp_path / "outrider.toml"
    path.write_text("[detection]\nhang_steps = 5\n[policy]\nhang_steps = 6\n")
    with pytest.raises(InputError, match=r"detection\.hang_steps"):
        site_policy(read_config(path))


@pytest.mark.parametrize("backend", ["etcd", "sqlite"])
@pytest.mark.parametrize("prefix", ["", "/", "//", " / "])
def test_refuses_an_empty_etcd_prefix(prefix: str, backend: str, tmp_path: Path) -> None:
    """It would show an empty ledger, or another program's keys. SQLite has no prefix."""
    path = tmp_path / "site.toml"
    path.write_text(f'[ledger]\nbackend = "{backend}"\nprefix = "{prefix}"\n')
    if backend == "sqlite":
        assert read_config(path).get(LedgerSection).backend == "sqlite"
        return
    with pytest.raises(ConfigError) as error:
        read_config(path)
    assert str(error.value).startswith(f"{path}:3: ledger.prefix: must be ")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[agent]\nusers = []\nudp_port = 70000", ":3: agent.udp_port: is 70000; allowed"),
        (
            '[[alerts.targets]]\nname = "a"\nurl = "ftp://x"',
            ":3: alerts.targets[0].url: must start with",
        ),
        ('[ledger]\nbackend = "etcd"\nendpoints = []', ":3: ledger.endpoints: etcd needs"),
        (
            '[[witness.members]]\nname = "w"\nheartbeat_port = 1\nhttp_port = 0',
            ":4: witness.members[0].http_port: must be 1..",
        ),
        ('[fleet]\nspares = ["n9"]', ":1: fleet: spares that are not in nodes: n9"),
    ],
)
def test_reports_an_invalid_value_with_its_key_and_line(
    text: str, message: str, tmp_path: Path
) -> None:
    path = tmp_path / "site.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as error:
        read_config(path)
    assert str(error.value).startswith(f"{path}{message}")


def test_a_new_secret_is_a_valid_key_and_token(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    write_secret(path)
    before = path.read_text()
    write_secret(path)
    assert path.read_text() == before
    section = SecuritySection(heartbeat_key_file=str(path), agent_token_file=str(path))
    assert len(section.heartbeat_keys()[0]) == 32
    assert section.agent_tokens() == (before.strip(),)


@pytest.mark.parametrize(
    ("text", "mode", "message"),
    [
        ("ab" * 32, 0o644, "open to everybody"),
        ("xyz", 0o600, "not hexadecimal"),
        ("abcd", 0o600, "16 to 32 bytes"),
        ("\n", 0o600, "holds no secret"),
    ],
)
def test_refuses_an_invalid_secret_without_showing_it(
    tmp_path: Path, text: str, mode: int, message: str
) -> None:
    path = tmp_path / "secret"
    path.write_text(text)
    path.chmod(mode)
    with pytest.raises(InputError, match=message) as caught:
        SecuritySection(heartbeat_key_file=str(path)).heartbeat_keys()
    assert text == "\n" or text not in str(caught.value)


def test_reports_a_missing_secret_by_its_key() -> None:
    with pytest.raises(InputError, match=r"security\.agent_token_file: is not set"):
        SecuritySection().agent_tokens()


def test_reports_the_index_of_an_error_in_a_list(tmp_path: Path) -> None:
    problem = r"fleet\.nodes\[0\]\.gpus: Expected `int`, got `str` \(is 'eight'\)$"
    with pytest.raises(ConfigError, match=rf"outrider\.toml:3: {problem}"):
        load(tmp_path, '[fleet]\nspares = []\nnodes = [{node = "n1", gpus = "eight"}]\n')


def test_lists_the_choices_for_an_unknown_value(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="may be 'observe', 'advise', 'act'"):
        load(tmp_path, '[site]\nmode = "fight"\n')


def test_reports_the_line_of_an_error_in_a_list_of_tables(tmp_path: Path) -> None:
    path = tmp_path / "site.toml"
    path.write_text(
        '[fleet]\nspares = []\n\n[[fleet.nodes]]\nnode = "a"\n\n'
        '[[fleet.nodes]] # the second\nnode = "b"\nrak = "r1"\n'
        "[[fleet.nodes]]\nrack = 3\n"
        '[[collectors.mounts]]\npath = "/a"\n[[collectors.mounts]]\npaht = "/b"\n'
    )
    with pytest.raises(ConfigError) as caught:
        read_config(path)
    assert [(problem.line, problem.key) for problem in caught.value.problems] == [
        (9, "fleet.nodes[1].rak"),
        (10, "fleet.nodes[2].node"),
        (11, "fleet.nodes[2].rack"),
        (14, "collectors.mounts[1].path"),
        (15, "collectors.mounts[1].paht"),
    ]


def test_does_not_show_a_secret_of_the_wrong_type(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Expected") as caught:
        load(tmp_path, "[security]\nheartbeat_key_file = 424242\nagent_token_file = 424242\n")
    assert "424242" not in str(caught.value)


@pytest.mark.parametrize("number", [1, 3])
@pytest.mark.parametrize(("key", "needs_spare"), [("", False), ("drain_needs_spare = true", True)])
def test_a_drain_needs_a_spare_only_if_that_is_set(tmp_path, number, key, needs_spare):
    path = tmp_path / "site.toml"
    path.write_text(f"[site]\nformat = {number}\n[policy]\n{key}\n")
    assert site_policy(read_config(path)).drain_needs_spare is needs_spare
