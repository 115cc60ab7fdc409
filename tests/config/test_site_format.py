"""Site files of all formats have one meaning, and a severity that reaches nobody is named."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from outrider.cli.settings.command import config
from outrider.config.site import read_config, site_policy

RELEASED_SITES = sorted(Path(__file__).with_name("released_sites").iterdir())
ONCALL = '[[alerts.receivers]]\nname = "a"\nseverities = ["critical"]\nemail = "a@example.org"\n'
TEAM = '[[alerts.receivers]]\nname = "b"\nemail = "b@example.org"\n'
CHAT = '[[alerts.notify]]\nname = "c"\nurl_file = "url"\n'
OWN_ROUTES = '[[alerts.alertmanagers]]\nname = "d"\nurls = ["http://127.0.0.1:9"]\n'


def checked(folder, text):
    (folder / "site.toml").write_text(text)
    result = CliRunner().invoke(config, ["check", "--config", str(folder / "site.toml")])
    assert "valid" in result.stdout
    return result.stderr


def policy_of(folder, text):
    (folder / "site.toml").write_text(text)
    return site_policy(read_config(folder / "site.toml"))


@pytest.mark.parametrize("number", [-1, 0, 1, 2, 3])
def test_the_format_selects_nothing(tmp_path, number):
    text = f"[site]\nformat = {number}"
    assert policy_of(tmp_path, text) == policy_of(tmp_path, "")
    assert checked(tmp_path, text) == ""


@pytest.mark.parametrize("file", RELEASED_SITES, ids=lambda file: file.stem)
def test_the_site_files_of_earlier_releases_open(file):
    assert "valid" in CliRunner().invoke(config, ["check", "--config", str(file)]).stdout


@pytest.mark.parametrize("section", ["detection", "policy"])
def test_a_key_counts_as_set_also_with_its_default_value(tmp_path, section):
    policy = policy_of(tmp_path, f"[{section}]\ntrain_seconds = 600")
    assert policy.is_set("train_seconds") and not policy.is_set("data_seconds")


@pytest.mark.parametrize(
    ("targets", "unreached"),
    [
        ("", []),
        (ONCALL, ["warning"]),
        (ONCALL + TEAM, []),
        (ONCALL + TEAM + 'owners = ["b"]', ["warning"]),
        (ONCALL + CHAT, []),
        (CHAT + 'severities = ["warning"]', ["critical"]),
        (OWN_ROUTES + CHAT + 'severities = ["warning"]', []),
        ('[[alerts.receivers]]\nname = "a"', ["critical", "warning"]),
    ],
)
def test_check_names_each_severity_that_reaches_nobody(tmp_path, targets, unreached):
    said = checked(tmp_path, targets)
    assert [name for name in ("critical", "warning") if f"{name} reach nobody" in said] == unreached


def test_check_gives_a_lone_pager_the_line_with_which_it_hears_of_broken_nodes(tmp_path):
    line = 'severities = ["warning", "critical"]'
    said = checked(tmp_path, ONCALL)
    assert "broken nodes" in said and line in said
    assert checked(tmp_path, ONCALL.replace('severities = ["critical"]', line)) == ""
