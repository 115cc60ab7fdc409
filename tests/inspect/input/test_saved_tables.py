"""Tables and exports as spreadsheets and log stores save them."""

import json

import pytest
from test_abstaining import ask

XID = "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus."
EXPORTS = {
    "title": ("Report;\n;\nhost;message\n", f"HOST;{XID}"),
    "blanks": ("Node Name, message\n", f'HOST, " {XID} "'),
    "dates": ("host;message\n", f"HOST;[Mon Mar  3 10:00:00 2025] {XID}"),
    "ansible": ("", f"HOST | CHANGED | rc=0 >>\n[9.000000] {XID}"),
    "clush": ("", f"{'-' * 15}\nHOST\n{'-' * 15}\n[9.000000] {XID}"),
    "tag": ("", f"[HOST] [9.000000] {XID}"),
    "json": ("", json.dumps({"host": "HOST", "message": XID})),
    "nested": ("", json.dumps({"_source": {"host": {"name": "HOST"}, "message": f"[9.0] {XID}"}})),
}


@pytest.mark.parametrize(("head", "row"), EXPORTS.values(), ids=EXPORTS.keys())
def test_machines_of_an_export_are_not_merged(head: str, row: str) -> None:
    found = ask(head + "".join(row.replace("HOST", host) + "\n" for host in ("n1", "n2")))[1]
    assert [finding["subject"].get("node") for finding in found] == ["n1", "n2"]


@pytest.mark.parametrize(
    "text",
    [
        '"JobID","JobName","State","ExitCode"\n"8","a,b","NODE_FAIL","1:0"\n',
        "JobID,State,ExitCode,\n8,NODE_FAIL,1:0,\n",
    ],
)
def test_accounting_may_have_quotes_and_a_last_separator(text: str) -> None:
    assert [finding["fault"] for finding in ask(text)[1]] == ["node.lost"]


@pytest.mark.parametrize(
    "text",
    [
        "JobID\tJobName\tState\tExitCode\n8\tmy run\tNODE_FAIL\t1:0\n",
        '"JobID"|"State"|"ExitCode"\n"8"|"NODE_FAIL"|"1:0"\n',
        "JobID| State| ExitCode\n8| NODE_FAIL| 1:0\n",
        "Job Id|Job Name|State|Exit Code\n8|fit|NODE_FAIL|1:0\n",
    ],
)
def test_accounting_keeps_its_job_in_any_spelling(text: str) -> None:
    (found,) = ask(text)[1]
    assert (found["fault"], found["subject"]["job"]) == ("node.lost", "8")


@pytest.mark.parametrize("around", ["# run 7\n{}", "```json\n{}\n```\n"])
def test_trainer_state_may_have_a_comment_or_a_fence(around: str) -> None:
    history = [{"step": n, "loss": 3 - n / 200 if n < 200 else 6 + n % 3} for n in range(1, 300)]
    state = json.dumps({"log_history": history}, indent=1)
    assert [found["fault"] for found in ask(around.format(state))[1]] == ["job.loss_spike"]


def test_pretty_journal_keeps_its_node() -> None:
    record = {"_TRANSPORT": "kernel", "_HOSTNAME": "n7", "MESSAGE": XID}
    (found,) = ask(json.dumps(record, indent="\t", separators=(",", " : ")) + "\n")[1]
    assert found["subject"]["node"] == "n7"


def test_losses_may_have_a_title_but_a_log_with_a_table_stays_a_log() -> None:
    table = "sep=;\n\nstep;loss\n1;2.0\n2;1.9\n"
    assert ask(table + "3;nan\n4;nan\n5;nan\n")[1][0]["fault"] == "job.loss_nan"
    assert ask(table + "KeyError: 'a'\n")[1][0]["fault"] == "job.app_error"


@pytest.mark.parametrize("title", ["", "My run\n"])
@pytest.mark.parametrize("units", ["count,nats", ",[nats]", "-,-"])
def test_row_of_units_is_passed_over(title: str, units: str) -> None:
    rows = "".join(f"{n},{2 / n if n < 30 else 'nan'}\n" for n in range(1, 50))
    status, found, _ = ask(f"{title}step,loss\n{units}\n{rows}")
    assert (status, found[0]["fault"]) == (1, "job.loss_nan")
