"""`outrider plan --history`: spares from how many nodes were really out at once."""

import gzip
import json

import pytest
from click.testing import CliRunner

from outrider.base.errors import InputError
from outrider.cli.plan.command import plan

#: In 100 days, ten nodes are out together for five days, and one has two faults that overlap.
BURST = [
    (0, "a", "fault_start"),
    (0.5, "a", "fault_start"),
    (1, "a", "fault_end"),
    (2, "a", "fault_end"),
    *((50, f"n{at}", "fault_start") for at in range(10)),
    *((55, f"n{at}", "fault_end") for at in range(10)),
    (100, "b", "fault_start"),
]


def planned(path, *options):
    arguments = ["--history", str(path), "--json", *options]
    return json.loads(CliRunner().invoke(plan, arguments, catch_exceptions=False).output)


def table(separator=","):
    rows = [("Day", "Node", "Event"), *BURST]
    return "\r\n".join(separator.join(map(str, row)) for row in rows)


@pytest.mark.parametrize(("separator", "encoding"), [(",", "utf-8-sig"), (";", "utf-16")])
def test_a_burst_needs_more_spares_than_its_rate_suggests(tmp_path, separator, encoding):
    path = tmp_path / "faults.csv"
    path.write_text(table(separator), encoding=encoding)
    found = planned(path, "--history-nodes", "100")
    assert (found["spares"], found["rate_source"]) == (10, "history")
    assert found["standby_p99"] < 5
    assert found["failures_per_1000_node_days"] == pytest.approx(1.2)
    assert planned(path, "--history-nodes", "100", "--spare-target", "0.9")["spares"] == 0
    assert planned(path, "--history-nodes", "100", "--gpus", "1600")["spares"] == 20


def test_says_that_a_file_is_compressed(tmp_path):
    (tmp_path / "h.gz").write_bytes(gzip.compress(table().encode()))
    with pytest.raises(InputError, match="unpack it first"):
        planned(tmp_path / "h.gz")


def test_reads_a_report_from_its_first_record(tmp_path):
    day = 86_400
    outages = [{"node": "a", "begin": 92 * day, "end": 94 * day}, {"node": "b", "begin": 93 * day}]
    report = {"since": 0, "until": 100 * day, "recorded_since": 90 * day, "nodes": 50}
    (tmp_path / "report.json").write_text(json.dumps({**report, "outages": outages}))
    found = planned(tmp_path / "report.json")
    assert (found["spares"], found["failures_per_1000_node_days"]) == (2, pytest.approx(4.0))


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        (table(), (), "--history-nodes: give the size"),
        (table(), ("--history-nodes", "3"), "names 12 nodes"),
        (table(), ("--history-nodes", "100", "--afr", "0.1"), "leave out --afr"),
        (
            "day,node,event\n1,a,down\nlater,a,up",
            ("--history-nodes", "9"),
            "h:3: day: 'later'",
        ),
        ("day,node,event\n", ("--history-nodes", "9"), "has no failure"),
        ("", (), "is neither"),
        ('{"outages": 3}', (), "is neither"),
    ],
)
def test_names_what_is_wrong(tmp_path, text, options, message):
    (tmp_path / "h").write_text(text)
    with pytest.raises(InputError, match=message):
        planned(tmp_path / "h", *options)
