"""Who printed a line, and when."""

import pytest

from outrider.parsers.text.prefixes import origin, stamp, visible_text, with_year


@pytest.mark.parametrize(
    ("line", "rank", "node"),
    [
        (
            "[rank3]:[E1103 04:13:00.5 ProcessGroupNCCL.cpp:632] [PG ID 0 PG GUID "
            "0(default_pg) Rank 1] text",
            3,
            None,
        ),
        ("[Rank 7] text", 7, None),
        ("[rank5] 2026-11-03 04:04:11 loader", 5, None),
        ("[gn-062][rank27] 2026-04-19 09:41:02,117 text", 27, "gn-062"),
        ("[gn-062 rank 27 INFO] text", 27, "gn-062"),
        ("[rank=5/64] text", 5, None),
        ("12: Traceback", 12, None),
        ("rank 4: text", 4, None),
        ("2026-04-19 09:41:02 rank4: text", 4, None),
        ("[PG ID 2 PG GUID 7(tp_1) Rank 1] text", None, None),
        ("gn-131:7741:7802 [1] transport/net.cc:1 NCCL WARN x", None, "gn-131"),
        ("Nov  3 04:04:11 gn-020 python3[123]: text", None, "gn-020"),
        ("[pod/train-worker-3/pytorch] text", None, "train-worker-3"),
        ("[INFO] text", None, None),
        ("plain text about rank and file", None, None),
    ],
)
def test_finds_the_printer_of_a_line(line: str, rank: int | None, node: str | None) -> None:
    who = origin(line)
    assert (who.rank, who.node) == (rank, node)


def test_reads_the_local_rank_from_torchrun_tee() -> None:
    assert origin("[default3]: iteration 10").local_rank == 3


def test_reads_process_and_gpu_from_an_nccl_prefix() -> None:
    who = origin("[2026-06-11 03:12:40] gn-131:7741:7790 [1] NCCL WARN x")
    assert (who.node, who.pid, who.gpu) == ("gn-131", 7741, 1)


@pytest.mark.parametrize(
    ("line", "seconds", "yearless"),
    [
        ("[2026-06-11 03:12:40] x", 1781147560.0, False),
        ("2026-06-11T03:12:40.250Z x", 1781147560.25, False),
        ("[Thu Jun 11 03:12:40 2026] x", 1781147560.0, False),
        ("CANCELLED AT 2026-06-11T03:12:40 DUE", 1781147560.0, False),
        ("[rank0]:[E611 03:12:40.5 x.cpp:1] x", 960693160.5, True),
        ("[rank0]:[E1103 03:12:40.5 x.cpp:1] x", 973221160.5, True),
        ("Jun 11 03:12:40 host x", 960693160.0, True),
    ],
)
def test_parses_time_stamps_of_common_loggers(line: str, seconds: float, yearless: bool) -> None:
    assert stamp(line) == (seconds, yearless)


@pytest.mark.parametrize(
    "line", ["no stamp", "2026-13-40 25:61:00", "[E9999 99:99:99.1 x]", "1234567890"]
)
def test_invalid_time_stamps_give_none(line: str) -> None:
    assert stamp(line) is None


def test_sets_the_year_of_a_yearless_time_stamp() -> None:
    moment = stamp("[E611 03:12:40.5 x.cpp:1] x")
    assert moment is not None and with_year(moment.seconds, 2026) == 1781147560.5


def test_removes_colours_and_overwritten_text() -> None:
    assert visible_text("\x1b[31mred\x1b[0m") == "red"
    assert visible_text("[1;35mKeyError[0m: [35m'a'[0m") == "KeyError: 'a'"
    assert visible_text("[0m 12s] loss 2.0") == "[0m 12s] loss 2.0"
    assert visible_text("10%\r20%\r30%") == "30%"


@pytest.mark.parametrize(("tag", "node"), [("GPU01", "GPU01"), ("CUDA_ERROR_INVALID_VALUE", None)])
def test_a_constant_in_brackets_is_no_host(tag, node):
    assert origin(f"[{tag}] invalid argument").node == node
