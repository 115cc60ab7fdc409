"""A file as people save or type it gives the result of the clean one, or a line with the cause."""

import json
import re
import socket
import textwrap
import tomllib
from datetime import datetime

import pytest

from alerts.secret_files import read_lines
from detectors.inspect.history.accounting import Accounting
from outrider.base.errors import InputError
from outrider.base.host_names import HostNames
from outrider.base.time_spans import moment
from outrider.base.user_text import log_encoding
from outrider.cli.shell import main
from outrider.cli.topology.sources import read_source
from outrider.parsers.training.loss_history import read_histories

XID = "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus."
SAVED = {
    "mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "gb18030": lambda text: text.encode("gb18030"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
}


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    """Write files and run a command; return its status, output and errors."""
    monkeypatch.chdir(tmp_path)

    def outrider(command, **files):
        for name, content in files.items():
            (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        with pytest.raises(SystemExit) as ended:
            main(command.split())
        return (ended.value.code, *capsys.readouterr())

    return outrider


def nodes_with_faults(run, **files):
    _, out, _ = run(f"inspect --json {' '.join(files)}", **files)
    return sorted(json.loads(line)["subject"].get("node") for line in out.splitlines())


def journal(month="Jan"):
    lines = [f"{month} 05 10:00:0{at} gpu0{at} kernel: {XID}\n" for at in (1, 2)]
    return f"{month} 05 10:00:00 gpu01 systemd[1]: 已启动 Session 1.\n" + "".join(lines)


@pytest.mark.parametrize("save", SAVED)
def test_every_encoding_gives_the_same_result(run, save):
    site = '# 实验室\n[site]\nname = "lab"\n'
    assert run("config check --config a", a=SAVED[save](site)) == run(
        "config check --config a", a=site
    )
    switches = "# 机房\nSwitchName=s0 Nodes=n[1-4]\nSwitchName=s1 Nodes=n5\n"
    assert run("topology --from slurm b", b=SAVED[save](switches)) == run(
        "topology --from slurm b", b=switches
    )
    assert nodes_with_faults(run, log=SAVED[save](journal())) == ["gpu01", "gpu02"]


@pytest.mark.parametrize(
    ("name", "encoding"),
    [
        ("Fundação", "cp1252"),
        ("Москва", "cp1251"),
        ("東京", "shift_jis"),
        ("서울", "euc_kr"),
        ("机房", "gb18030"),
    ],
)
@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("config check --config", '[site]\nname = "{}"\n'),
        ("topology --from slurm", "SwitchName={} Nodes=n1\n"),
        ("inspect /dev/null --context", '{{"node": "{}"}}'),
    ],
)
def test_a_name_is_never_read_in_a_guessed_code_page(run, command, text, name, encoding):
    status, out, errors = run(f"{command} a", a=text.format(name).encode(encoding))
    assert (status, out, len(errors.splitlines())) == (2, "", 1) and "is not UTF-8 text" in errors
    assert "iconv -f ENCODING" in errors  # converting from a wrong one often succeeds


@pytest.mark.parametrize("encoding", ["utf-8", "gb18030", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("cut_bytes", range(4))
def test_a_logs_encoding_is_found_wherever_its_beginning_ends(encoding, cut_bytes):
    text = ("\ufeff" if "16" in encoding else "") + journal() * 9 + "Jan 05 已启动"
    start = text.encode(encoding)[: -cut_bytes or None]
    assert journal() in start.decode(log_encoding(start), "replace")


def test_a_stray_byte_does_not_change_a_logs_encoding():
    assert log_encoding("│ épisode ━━\n".encode() + b"\xff\xfe\n") == "utf-8"


@pytest.mark.parametrize("month", [" 1月", "12月", " 3월", "déc.", "janv.", "Mär", "окт", "tammi"])
def test_a_journal_of_any_locale_keeps_its_hosts(run, month):
    assert nodes_with_faults(run, log=journal(month)) == ["gpu01", "gpu02"]


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("before", ["", "kernel: ", "[  12.5] "])
def test_a_table_keeps_its_hosts(run, separator, before):
    rows = [("Timestamp", "Host", "Message")]
    rows += [(f"2026-01-05 10:00:0{at}", f"gpu0{at}", f'"{before}{XID}"') for at in (1, 2)]
    table = "".join(separator.join(row) + "\n" for row in rows)
    assert nodes_with_faults(run, table=table) == ["gpu01", "gpu02"]


def test_a_node_has_one_name_in_all_inputs(run):
    page = 'DCGM_FI_DEV_XID_ERRORS{gpu="1",Hostname="GPU01.lab.example"} 48\n'
    assert set(nodes_with_faults(run, log=journal(), page=page)) == {"gpu01", "gpu02"}


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("N1", "n1"),
        ("n1.lab.org", "n1"),
        ("n2", None),
        ("n2.A.org", "n2.a.org"),
        ("10.0.0.2", None),
    ],
)
def test_hosts_are_one_only_if_no_other_could_be_meant(name, found):
    assert HostNames(["n1", "n2.a.org", "n2.b.org", "10.0.0.1"]).find(name) == found


@pytest.mark.parametrize(
    ("text", "gpus"),
    [
        ("NodeName=DEFAULT Gres=gpu:8\nNodeName=n1\nNodeName=n2 Gres=gpu:4", [8, 4]),
        ('Include more.conf\nNodeName=n[1-2] Gres="gpu:h100:8"', [8, 8]),
        ("SwitchName=s Nodes=n1, n2,  n3, LinkSpeed=4", [0, 0, 0]),
        (
            "- topology: a\n  flat: true\n- topology: b\n  cluster_default: true\n  tree:\n"
            "    switches:\n      - switch: top\n        children: s1\n"
            "      - nodes: 'n[1-2]'\n        switch: s1\n",
            [0, 0],
        ),
    ],
)
def test_reads_slurms_files_as_slurm_does(tmp_path, text, gpus):
    (path := tmp_path / "conf").write_text(text)
    assert [node.gpus for node in read_source("slurm", path).nodes.values()] == gpus


NODE = '[[fleet.nodes]]\nnode = "{}"\naddress = "10.0.0.1"\n'
HEAD = '{"kind": "fleet", "nodes": [{"node": "n1"}], "witnesses": ["w1", "w2", "w3"]}\n'
BEAT = '{{"t": {}, "kind": "heartbeat", "node": "n1"}}\n'


@pytest.mark.parametrize(
    ("command", "content", "status", "text"),
    [
        ("config check --config", NODE.format("n[1-4]"), 2, "is a list of hosts"),
        ("config check --config", "a = " + "[" * 2000 + "]" * 2000, 2, "too deeply nested"),
        (
            "config check --config",
            "[site]\nformat = 3\n"
            + NODE.format("n1")
            + '[policy.groups.lab]\nnodes = ["N*"]\nmode = "observe"\n',
            0,
            "'N*' matches no node",
        ),
        ("topology --from slurm", "NodeName=n1，n2", 2, "in place of a comma"),
        ("topology --from slurm", "NodeName=" + "n[1]" * 2000, 2, "brackets"),
        ("replay", HEAD + BEAT.format(1.8e9) + BEAT.format(1.8e12), 2, "times are in seconds"),
    ],
    ids=["range", "nested", "pattern", "comma", "brackets", "milliseconds"],
)
def test_a_mistake_gets_one_line(run, command, content, status, text):
    code, _, errors = run(f"{command} file", file=content)
    assert code == status and text in errors and len(errors.splitlines()) == 1


def test_an_endless_file_is_refused(run):
    code, _, errors = run("config check --config /dev/zero")
    assert code == 2 and "larger than" in errors


def test_a_trace_may_spell_a_node_otherwise(run):
    xid = '{"t": 1, "kind": "xid", "node": "N1.lab.org", "gpu": 0, "value": 79}\n'
    assert "gpu.fallen_off_bus node=n1" in run("replay t", t=(HEAD + xid).encode("utf-8-sig"))[1]


def test_a_slurm_file_whose_nodes_are_all_included_names_the_other_file(tmp_path):
    (tmp_path / "slurm.conf").write_text("NodeName=DEFAULT Gres=gpu:8\nInclude nodes.conf\n")
    with pytest.raises(InputError, match=r"names no node; .*`Include nodes\.conf` is left out"):
        read_source("slurm", tmp_path / "slurm.conf")


@pytest.mark.parametrize(
    ("steps", "losses", "expected"),
    [
        ("990 1,200", "3.990 2.500", [(990, 3.99), (1200, 2.5)]),
        ("990 1.200", "3,990 2,500", [(990, 3.99), (1200, 2.5)]),
        ("1.000 2.000", "3,990 2,500", [(1000, 3.99), (2000, 2.5)]),
        ("1.000 2.000", "3.990 2.500", [(1, 3.99), (2, 2.5)]),
        ("0.000 1.000", "3.9 2.5", [(0, 3.9), (1, 2.5)]),
        ("1\u202f200 1'200'000", "1,234.5 1,200", [(1200, 1234.5), (1_200_000, 1200)]),
        ("1 2", "1.200 −0,5", [(1, 1200), (2, -0.5)]),
    ],
)
def test_a_column_decides_what_its_marks_mean(steps, losses, expected):
    rows = zip(steps.split(" "), losses.split(" "), strict=True)
    table = "step,loss\n" + "".join(f'"{step}","{loss}"\n' for step, loss in rows)
    [points] = read_histories(table.encode(), "f").values()
    assert [(point.step, point.loss) for point in points] == expected


def test_a_number_with_two_readings_is_refused():
    with pytest.raises(InputError, match="f:3: '1,200' may be 1200 or a fraction"):
        read_histories(b"step;loss\n1;987\n2;1,200\n", "f")


def test_a_divergence_is_found_whatever_separates_thousands(run):
    def table(form):
        losses = (4 - n / 100 + n % 3 / 100 if n < 120 else n / 4 - 27 for n in range(1, 161))
        return "step,loss\n" + "".join(
            f'"{10 * n:{form}}",{loss:.3f}\n' for n, loss in enumerate(losses, 1)
        )

    plain = run("inspect a.csv", **{"a.csv": table("")})
    assert plain[0] == 1 and run("inspect a.csv", **{"a.csv": table(",")}) == plain


FAULTS = """node,event,time,note
n1,down,2026-03-01 04:10,fan
n1,up,2026-03-02 09:00,
n7,down,2026-03-25 16:30,link
n7,up,2026-04-06 16:00,
"""
PLAN = "plan --history-nodes 64 --json --history h"


def with_dates(form, text=FAULTS):
    return re.sub(r"2026[^,]+", lambda date: f'"{datetime.fromisoformat(date[0]):{form}}"', text)


HISTORIES = {
    "code page": FAULTS.replace("fan", "Lüfter").encode("cp1252"),
    "empty rows": FAULTS.replace("n7,down", "  \n,,,\nn7,down"),
    "titles": "Faults, by node\n\nExported today\n" + FAULTS,
    "sep": "sep=;\n" + FAULTS.replace(",", ";").replace("note", "note, if any"),
    "header again": FAULTS.replace("n7,down", "node,event,time,note\nn7,down"),
    "domain": FAULTS.replace("n1,up", "N1.example.org,up"),
    "month first": with_dates("%m/%d/%Y %I:%M %p"),
    "day first": with_dates("%d/%m/%y %H:%M"),
    "dots": with_dates("%d.%m.%Y %H:%M"),
    "year first": with_dates("%Y/%m/%d %H:%M"),
    "words": with_dates("%b %d, %Y %H:%M"),
}


@pytest.mark.parametrize("form", HISTORIES)
def test_every_form_of_a_history_gives_the_same_plan(run, form):
    clean = run(PLAN, h=FAULTS)
    assert clean[0] == 0 and run(PLAN, h=HISTORIES[form]) == clean


@pytest.mark.parametrize(
    ("history", "message"),
    [
        (with_dates("%d/%m/%Y", FAULTS.replace("25", "05")), "h:2: time: '01/03/2026' may begin"),
        (with_dates("%d %B"), "h:2: time: '01 March' is not a date"),
        (with_dates("%F %R XYZT"), "h:2: time: '2026-03-01 04:10 XYZT' is not a date"),
        (FAULTS.replace("n7,up", "n7,back"), "h:5: event: 'back' is not one of"),
        (FAULTS.replace("fan", '"fan'), "h:5: is not CSV"),
        (FAULTS.replace("n7,up", ",up"), "h:5: node: is empty"),
        (
            FAULTS.replace("n7,down", "n1.a.org,down").replace("n7", "n1.b.org"),
            "h:2: node: 'n1' may be one of several",
        ),
    ],
    ids=["order", "year", "zone", "event", "quote", "node", "domains"],
)
def test_a_bad_cell_of_a_history_is_named(run, history, message):
    status, _, errors = run(PLAN, h=history)
    assert status == 2 and message in errors and len(errors.splitlines()) == 1


def test_an_offset_after_utc_is_ahead_of_it():
    assert moment("1 March 2026 12:00 UTC+2", 0) == moment("2026-03-01T10:00Z", 0)


TREE = """- topology: fabric
  cluster_default: true
  tree:
    switches:
      - switch: 010
        nodes: n[1-2],n5
"""
OTHER_TREE = TREE.replace("true", "false").replace("fabric", "old").replace("010", "s9")
FLAT = "- topology: plain\n  cluster_default: true\n  flat: true\n"
TOPOLOGIES = {
    "wrapped": TREE.replace(",n5", ",\n          n5"),
    "folded": TREE.replace("nodes: ", "nodes: >-\n          "),
    "list": TREE.replace("n[1-2],n5", "['n[1-2]', n5]"),
    "indented": "---\n" + textwrap.indent(TREE, "  "),
    "default": OTHER_TREE + TREE.replace("true", "True"),
    "flat default": FLAT + TREE.replace("true", "false"),
}


def read_yaml(folder, text):
    (path := folder / "topology.yaml").write_text(text)
    return read_source("slurm", path)


@pytest.mark.parametrize("form", TOPOLOGIES)
def test_every_form_of_yaml_gives_the_same_nodes(tmp_path, form):
    nodes = read_yaml(tmp_path, TOPOLOGIES[form]).nodes
    assert {name: node.switch for name, node in nodes.items()} == dict.fromkeys(
        ["n1", "n2", "n5"], "010"
    )


def test_a_tree_and_blocks_are_both_read_and_other_topologies_are_named(tmp_path):
    blocks = "- topology: racks\n  block:\n    blocks:\n      - {block: r1, nodes: n1}\n"
    site = read_yaml(tmp_path, blocks + OTHER_TREE + TREE)
    assert (site.nodes["n1"].switch, site.nodes["n1"].rack) == ("010", "r1")
    [note] = site.notes
    assert "'old' is left out" in note


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TREE.replace("  tree", "\ttree"), ":3: is not YAML"),
        (TREE + "        nodes: n9\n", ":5: has a key twice"),
        (TREE.replace("switch: ", "name: "), ":5: an entry needs `switch`"),
        (TREE.replace("n[1-2],n5", "{a: b}"), "is not a list of topologies: .*nodes"),
        ("- topology: " + "[" * 900, "too deeply nested"),
        (TREE + "  unused: " + "[" * 101 + "]" * 101, "too deeply nested"),
    ],
    ids=["tab", "twice", "unnamed", "type", "nested", "just-too-deep"],
)
def test_bad_yaml_is_named(tmp_path, text, message):
    with pytest.raises(InputError, match=message):
        read_yaml(tmp_path, text)


@pytest.fixture
def init(tmp_path, capsys, monkeypatch):
    """Run `config init` for a list of nodes; return its status, and the nodes or the errors."""

    def resolve(name, *_, **__):
        name.encode("idna")  # as the resolver does
        raise socket.gaierror

    def outrider(nodes):
        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        path = tmp_path / "site.toml"
        options = ["--for", "hosts", "--gpus", "8", "--out", str(path), "--nodes", nodes]
        with pytest.raises(SystemExit) as ended:
            main(["config", "init", *options])
        if ended.value.code:
            return ended.value.code, capsys.readouterr().err
        return 0, [node["node"] for node in tomllib.loads(path.read_text())["fleet"]["nodes"]]

    return outrider


@pytest.mark.parametrize("nodes", ["n1\nn2\r\nn3\n", "n1 n2  n3", "n[1, 2], n3"])
def test_names_of_nodes_may_have_blanks_or_lines_between_them(init, nodes):
    assert init(nodes) == (0, ["n1", "n2", "n3"])


def test_a_range_of_the_shell_gets_the_form_of_a_host_list(init):
    status, errors = init("tray-{01..03}")
    assert status == 2 and "gpu[01-03]" in errors and len(errors.splitlines()) == 1


JOBS = """JobID|State|Start|End|NodeList|JobName
1|FAILED|2026-03-01T04:10:00|2026-03-25T09:00:00|n1|a
2|RUNNING|2026-03-02T04:10:00|Unknown|n2|b
"""


def accounting(text):
    found = Accounting()
    found.add(text, "f")
    return found


@pytest.mark.parametrize(
    "text",
    [
        "sep=;\n" + JOBS.replace("|", ";"),
        re.sub(r"[^|\n]+", r'"\g<0>"', JOBS).replace("|", ","),
        re.sub(r"2026-03-(\d\d)T", r"\1/03/2026 ", JOBS),
    ],
    ids=["semicolons", "quotes", "dates"],
)
def test_jobs_that_a_spreadsheet_has_saved_are_the_same(text):
    assert len(accounting(JOBS).runs) == 2 and accounting(text) == accounting(JOBS)


def test_jobs_with_dates_of_two_readings_are_reported_as_unread():
    [note] = accounting(re.sub(r"2026-03-\d\dT", "02/03/2026 ", JOBS)).unread
    assert note.startswith("2 of the rows of f, first line 2 ('02/03/2026 04:10:00' may begin")


def test_a_quote_in_a_jobs_name_hides_no_other_job():
    assert accounting(JOBS.replace("|a", '|"a')).runs.keys() == accounting(JOBS).runs.keys()


@pytest.mark.parametrize("end", ["\r\n", "  \n"])
def test_a_scrape_is_recognized_whatever_ends_its_lines(run, end):
    line = 'DCGM_FI_DEV_XID_ERRORS{{gpu="{}",Hostname="gpu01"}} {}' + end
    page = line.format(0, 48) + line.format(1, 0) + end * 3
    assert nodes_with_faults(run, page=page) == ["gpu01"]


def test_items_that_are_no_nodes_are_named(tmp_path):
    items = [{"kind": kind, "metadata": {"name": kind}} for kind in ("Node", "Pod")]
    (path := tmp_path / "nodes.json").write_text(json.dumps({"items": items}))
    [note] = read_source("kubernetes", path).notes
    assert "'Pod' are left out" in note


@pytest.mark.parametrize("save", ["mark", "utf-16", "crlf"])
def test_a_secret_has_nothing_of_its_files_encoding(tmp_path, save):
    (path := tmp_path / "token").write_bytes(SAVED[save]("secret\n"))
    path.chmod(0o600)
    assert read_lines(str(path)) == ("secret",)
