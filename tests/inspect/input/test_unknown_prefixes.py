"""Machines are not merged silently behind dates and headers in a language that is not known."""

import pytest
from click.testing import CliRunner
from test_abstaining import ask

from detectors.inspect.command import inspect

XID = "NVRM: Xid (PCI:0000:4a:00): 79, GPU has fallen off the bus."


@pytest.mark.parametrize("month", ["ธ.ค.".encode(), "Mär".encode("latin-1"), b"marraskuu"])
def test_the_host_follows_a_date_in_any_language(month):
    lines = (month + f" 28 10:00:00 {host} kernel: {XID}\n".encode() for host in ("a1", "a2"))
    _, found, _ = ask(b"".join(lines))
    assert [finding["subject"].get("node") for finding in found] == ["a1", "a2"]


@pytest.mark.parametrize("separator", [";", "\t", "|"])
@pytest.mark.parametrize(("second", "is_said"), [("a2", True), ("a1", False)])
def test_an_unknown_column_with_several_names_is_pointed_out(separator, second, is_said):
    rows = [("Zeit", "Rechner", "Meldung"), ("10:00:00", "a1", XID), ("10:00:01", second, XID)]
    text = "".join(separator.join(row) + "\n" for row in rows)
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    assert (done.return_value, "taken for one machine's" in done.stderr) == (1, is_said)
