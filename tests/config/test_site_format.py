"""A site file's format, and the severities that it sends to nobody."""

import pytest
from click.testing import CliRunner

from alerts.rules.alertmanager_config import configuration
from outrider.config.alerts import AlertsConfig
from outrider.config.site_format import CHANGES
from outrider.settings.command import config

ONCALL = '[[alerts.receivers]]\nname = "a"\nseverities = ["critical"]\nemail = "a@example.org"\n'
TEAM = '[[alerts.receivers]]\nname = "b"\nemail = "b@example.org"\n'
CHAT = '[[alerts.notify]]\nname = "c"\nurl_file = "url"\n'
OWN_ROUTES = '[[alerts.alertmanagers]]\nname = "d"\nurls = ["http://127.0.0.1:9"]\n'


def checked(folder, text):
    (folder / "site.toml").write_text(text)
    result = CliRunner().invoke(config, ["check", "--config", str(folder / "site.toml")])
    assert "valid" in result.stdout
    return result.stderr


@pytest.mark.parametrize(
    ("text", "is_first"),
    [
        ("", True),
        ("[site]\nformat = 2", False),
        ("[site]\nnotify = false", False),
        ("[policy]\nnotify = true", False),
        ("[site]\nformat = 1\nnotify = true", True),
    ],
)
def test_check_lists_what_a_newer_format_would_change(tmp_path, text, is_first):
    said = checked(tmp_path, text)
    assert {change in said for change in CHANGES[2]} == {is_first}
    assert ("In addition, with `[site] format = 3`" in said) == is_first


@pytest.mark.parametrize("number", [0, -1])
def test_a_format_below_the_first_is_read_as_that_with_a_warning(tmp_path, number):
    said = checked(tmp_path, f"[site]\nformat = {number}")
    assert f"there is no format {number}" in said and "It has format 1." in said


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
    said = checked(tmp_path, f"[site]\nformat = 2\n{targets}")
    assert [name for name in ("critical", "warning") if f"{name} reach nobody" in said] == unreached


def test_format_1_keeps_its_groups_so_that_no_open_alert_is_sent_again():
    assert configuration(AlertsConfig(), 1)["route"]["group_by"] == ["cluster", "incident", "fault"]
