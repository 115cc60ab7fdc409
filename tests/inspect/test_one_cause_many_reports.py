"""Reports that only make sense together: of one chip's unit, one leaf, one NVLink, one rank."""

import json

import pytest
from click.testing import CliRunner
from inspect_cases import nccl_timeout

from detectors.inspect.command import inspect


def findings(text: str, *options: str) -> list[dict]:
    done = CliRunner().invoke(inspect, ["--json", *options, "-"], input=text, standalone_mode=False)
    assert done.exception is None
    return [json.loads(line) for line in done.stdout.splitlines()]


def loud(text: str, *options: str) -> list[dict]:
    return [finding for finding in findings(text, *options) if finding["response"] != "watch"]


@pytest.mark.parametrize(("pending", "responses"), [(0, []), (1, ["drain"])])
def test_remap_that_has_worked_drains_nothing(pending: int, responses: list[str]) -> None:
    scrape = (
        '# t={}\nDCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS{{gpu="0"}} {}\n'
        'DCGM_FI_DEV_ROW_REMAP_PENDING{{gpu="0"}} {}\n'
    )
    page = scrape.format(0, 0, 0) + scrape.format(9000, 1, pending)
    assert [finding["response"] for finding in loud(page)] == responses


@pytest.mark.parametrize(("units", "is_drained"), [((4, 4, 4), True), ((1, 2, 3), False)])
def test_unit_that_fails_on_three_days_is_the_gpu(units: tuple, is_drained: bool) -> None:
    head = "[{}.0] NVRM: Xid (PCI:0000:4e:00): 13, pid='<unknown>', name=<unknown>, Graphics "
    text = "".join(
        f"{head.format(90_000 * day)}SM Warp Exception on (GPC 7, TPC {unit}, SM 0): Illegal\n"
        f"{head.format(90_000 * day)}Exception: ESR 0x57c730=0xc04000b\n"
        for day, unit in enumerate(units, 1)
    )
    assert any(finding["response"] == "drain" for finding in findings(text)) == is_drained


@pytest.mark.parametrize(("losing", "switches"), [(4, ["a"]), (2, []), (8, [])])
def test_losses_on_all_ports_of_one_leaf_are_that_switch(
    tmp_path, losing: int, switches: list[str]
) -> None:
    site = {"topology": {"nics": {f"n{n}": {"mlx5_0": "ab"[n // 4]} for n in range(8)}}}
    (tmp_path / "site.json").write_text(json.dumps(site))
    page = "".join(
        f"# t={t}\n"
        + "".join(
            f'node_infiniband_{name}{{device="mlx5_0",instance="n{n}:9100"}} {value}\n'
            for n in range(8)
            for name, value in (
                ("state_id", 4),
                ("packet_sequence_errors_total", 9 * t * (n < losing)),
            )
        )
        for t in (0, 300)
    )
    found = findings(page, "--context", str(tmp_path / "site.json"))
    assert [finding["subject"].get("switch") for finding in found] == switches


@pytest.mark.parametrize(
    ("root_t", "rack", "nodes"),
    [(10.0, "r", ["n0"]), (10.4, "r", ["n0"]), (10.0, "s", ["n0"])],
)
def test_echoes_of_one_nvlink_in_its_rack_are_one_incident(
    root_t: float, rack: str, nodes: list[str]
) -> None:
    def xid(t: float, node: str, code: int, words: str) -> dict:
        text = f"NVRM: Xid (PCI:0008:01:00): {code}, {words} (0x00a425c6 0x00000010)"
        return {"t": t, "kind": "xid", "node": node, "gpu": 0, "value": code, "text": text}

    fleet = {
        "kind": "fleet",
        "nodes": [{"node": f"n{n}", "rack": ("r", "r", rack)[n], "gpus": 1} for n in range(3)],
        "jobs": [{"job": "j", "slots": [[f"n{n}", 0] for n in range(3)]}],
    }
    reports = [
        xid(root_t, "n0", 149, "NETIR_LINK_DOWN Fatal XC0 i0 Link 09"),
        *(xid(10.2, node, 145, "RLW_RXPIPE Fatal XC0 i0 Link -1") for node in ("n1", "n2")),
        *({"t": 11.0, "kind": "process_exit", "job": "j", "rank": n, "value": 1} for n in range(3)),
    ]
    trace = "\n".join(map(json.dumps, [fleet, *sorted(reports, key=lambda signal: signal["t"])]))
    blamed = [finding["subject"]["node"] for finding in loud(trace) if finding["culprit"] == "link"]
    assert sorted(blamed) == nodes


@pytest.mark.parametrize(("completed", "rank"), [(70, 2), (72, None)])
def test_rank_that_completed_less_is_named(completed: int, rank: int | None) -> None:
    counts = [72, 72, completed, 72]
    text = "".join(nccl_timeout(n, count + 1, 76, count) for n, count in enumerate(counts))
    (found,) = findings(text)
    assert (found["fault"], found["subject"].get("rank")) == ("job.hang", rank)


@pytest.mark.parametrize(("minute", "state"), [(1, "Outcome: failed"), (7, "Outcome: running")])
def test_steps_after_an_exit_are_a_new_attempt_unless_they_are_stamped_before_it(minute, state):
    def steps(first, last, minute):
        return "".join(
            f"2026-10-02 03:0{minute}:{step % 60:02} step {step} loss {3 - step / 400:.4f}\n"
            for step in range(first, last)
        )

    crash = (
        "[rank1]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.\n"
        "E1002 03:05:09.100000 70 torch/distributed/elastic/multiprocessing/api.py:1002] "
        "failed (exitcode: 1) local_rank: 1 (pid: 91) of binary: /usr/bin/python3\n"
    )
    log = steps(1, 50, 0) + crash + steps(50, 300, minute)
    assert state in CliRunner().invoke(inspect, ["-"], input=log, standalone_mode=False).stdout
